"""Which transitions are learned from: drawn alike or by priority, pictures as they are or changed.

Proportional prioritized replay draws surprising transitions more often and lets them count less.

Source: Schaul et al. 2016, "Prioritized experience replay", section 3.3 and 3.4.

Shape letters: B transitions of a batch, or places asked for together; FHW a stack of frames; F the
64 children of a node of the tree of priorities.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.rl.dqn.replay.augmentation import shift, vary_brightness
from mlscale.rl.dqn.replay.memory import allocation_of

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from torch import Tensor

    from mlscale.rl.dqn.config import LearnerConfig
    from mlscale.rl.dqn.replay.memory import Batch, Memory


LEAST_ERROR = 1e-6  # added to errors, so that none is never drawn again
WIDTH = 64


def make_sampler(memory: Memory, config: LearnerConfig) -> Sampler:
    """Return the sampler that the settings name."""
    sampler = Sampler(memory)
    if config.replay == "prioritised":
        sampler = PrioritisedSampler(
            memory, config.priority_alpha, config.priority_beta, config.priority_beta_steps
        )
    if config.shift_pixels or config.brightness_spread:
        return AugmentingSampler(sampler, config.shift_pixels, config.brightness_spread)
    return sampler


class Sampler:
    """Draws what a learner learns from: here, every transition alike.

    Args:
        memory: The transitions.
    """

    def __init__(self, memory: Memory) -> None:
        self._memory = memory

    def sample(self, size: int, rng: np.random.Generator, step: int) -> Batch:
        """Return transitions.

        Args:
            size: How many.
            rng: Draws them.
            step: Environment steps of the training run so far.

        Raises:
            ValueError: There is nothing to sample.
        """
        return self._memory.sample(size, rng)

    def update(self, batch: Batch, error_B: Tensor) -> None:
        """Take in the temporal-difference errors (B,) of the batch sampled last."""

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return tensors and plain values that `load` needs, for a checkpoint."""
        return {}, {}

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put back what `saved` gave."""


class AugmentingSampler(Sampler):
    """Another sampler, whose pictures are changed at random: a state's and the next one's apart.

    Args:
        sampler: Draws the transitions, whose states are stacks of frames.
        shift_pixels: The furthest that a stack is shifted in each direction.
        brightness_spread: Standard deviation of the factors on a stack's brightness.
    """

    def __init__(self, sampler: Sampler, shift_pixels: int, brightness_spread: float) -> None:
        self._sampler = sampler
        self._shift_pixels, self._brightness_spread = shift_pixels, brightness_spread

    def sample(self, size: int, rng: np.random.Generator, step: int) -> Batch:
        """Return transitions with changed pictures."""
        batch = self._sampler.sample(size, rng, step)
        for frames_BFHW in (batch.s_tm1_BD.numpy(), batch.s_t_BD.numpy()):
            if self._shift_pixels:
                shift(frames_BFHW, self._shift_pixels, rng)
            if self._brightness_spread:
                vary_brightness(frames_BFHW, self._brightness_spread, rng)
        return batch

    def update(self, batch: Batch, error_B: Tensor) -> None:
        """Take in the temporal-difference errors (B,) of the batch sampled last."""
        self._sampler.update(batch, error_B)

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return what the other sampler needs."""
        return self._sampler.saved()

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put back what `saved` gave."""
        self._sampler.load(tensors, state)


def importance_weights(priority_B: NDArray[np.float64], beta: float) -> NDArray[np.float64]:
    """Return (N P)^-beta of transitions drawn with probabilities P, over the batch's largest.

    Neither N, how many transitions there are, nor the sum of priorities matters for the quotient.

    Args:
        priority_B: (B,) what P is proportional to.
        beta: How much of the bias is corrected, from 0, none, to 1, all.
    """
    weight_B: NDArray[np.float64] = (priority_B.min() / priority_B) ** beta
    return weight_B


class PrioritisedSampler(Sampler):
    """Draws transitions with probabilities proportional to (|error| + a little) ** alpha.

    A transition has the largest priority so far, 1 at first, until it is learned from for the
    first time. Every draw comes from its own of `size` equal parts of the priorities' sum.

    Args:
        memory: The transitions.
        alpha: How much errors matter, from 0, not at all.
        beta: How much of the bias importance weights correct at first; all of it at the end.
        beta_steps: Environment steps until all of it is corrected.

    Raises:
        UserError: There is not so much memory.
    """

    def __init__(self, memory: Memory, alpha: float, beta: float, beta_steps: int) -> None:
        super().__init__(memory)
        self._alpha = alpha
        self._beta, self._beta_steps = beta, beta_steps
        num_places = memory.steps.num_rows * memory.steps.num_lanes
        with allocation_of("priorities", num_places, 8):
            self._tree = SumTree(num_places)
        self._seen = range(0)  # rows of transitions that have a priority
        self._largest = 1.0

    def beta_at(self, step: int) -> float:
        """Return how much of the bias is corrected at an environment step."""
        return self._beta + (1.0 - self._beta) * min(1.0, step / self._beta_steps)

    def sample(self, size: int, rng: np.random.Generator, step: int) -> Batch:
        """Return transitions, weighted for the bias of having been drawn by priority."""
        self._catch_up()
        if not self._seen:
            raise ValueError("nothing to sample: the replay is empty")
        mass_B = (np.arange(size) + rng.random(size)) * (self._tree.total / size)
        index_B = self._tree.find(mass_B)
        batch = self._memory.take(index_B)
        weight_B = importance_weights(self._tree.values[index_B], self.beta_at(step))
        batch.weight_B.numpy()[:] = weight_B / size
        return batch

    def _catch_up(self) -> None:
        """Give priorities to new transitions, and take them from those that cannot be drawn."""
        steps, before = self._memory.steps, self._seen
        now = steps.starts
        gone = range(before.start, min(before.stop, now.start))
        new = range(max(before.stop, now.start), now.stop)
        for rows, priority in (gone, 0.0), (new, self._largest):  # a new one may replace an old one
            if rows:
                self._tree.set(steps.flat(rows), priority)
        self._seen = now

    def update(self, batch: Batch, error_B: Tensor) -> None:
        """Set the priorities of the batch sampled last by its errors (B,)."""
        size_B = error_B.abs().cpu().numpy().astype(np.float64)
        priority_B = (size_B + LEAST_ERROR) ** self._alpha
        self._tree.set(batch.index_B.numpy(), priority_B)
        self._largest = max(self._largest, float(priority_B.max()))

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return all priorities and which rows have them."""
        import torch

        tensors = {"priorities": torch.from_numpy(self._tree.values)}
        seen = [self._seen.start, self._seen.stop]
        return tensors, {"seen": seen, "largest": self._largest}

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put back what `saved` gave."""
        priorities = tensors["priorities"].numpy()
        self._tree.set(np.arange(len(priorities)), priorities)
        self._seen = range(*map(int, state["seen"]))
        self._largest = float(state["largest"])


class SumTree:
    """Values by place, all 0 at first.

    Args:
        num_values: How many.
    """

    def __init__(self, num_values: int) -> None:
        self._num_values = num_values
        num_nodes = -(-num_values // WIDTH)
        self._levels = [np.zeros((num_nodes, WIDTH))]  # values first, the root's children last
        while num_nodes > 1:
            num_nodes = -(-num_nodes // WIDTH)
            self._levels.append(np.zeros((num_nodes, WIDTH)))

    @property
    def values(self) -> NDArray[np.float64]:
        """All values in order, as a view to read."""
        return self._levels[0].reshape(-1)[: self._num_values]

    @property
    def total(self) -> float:
        """Their sum."""
        return float(self._levels[-1].sum())

    def set(self, place_B: NDArray[np.int64], value_B: NDArray[np.float64] | float) -> None:
        """Put values at places.

        Args:
            place_B: (B,) places; one that is there twice takes equal values.
            value_B: (B,) values, or one for all; none below 0.
        """
        self._levels[0].reshape(-1)[place_B] = value_B
        node_B = place_B
        for lower, upper in pairwise(self._levels):
            node_B = np.unique(node_B // WIDTH)
            upper.reshape(-1)[node_B] = lower[node_B].sum(axis=1)

    def find(self, mass_B: NDArray[np.float64]) -> NDArray[np.int64]:
        """Return where running sums of the values first exceed given ones.

        A uniform draw from [0, total) finds a place with probability value / total; a value of 0
        is never found, whatever the rounding.

        Args:
            mass_B: (B,) sums in [0, total); the total is above 0.

        Returns:
            (B,) places.
        """
        node_B, rows_B = np.zeros(len(mass_B), np.int64), np.arange(len(mass_B))
        for level in reversed(self._levels):
            upto_BF = level[node_B].cumsum(axis=1)
            # A node and the running sum of its children differ by rounding.
            mass_B = np.minimum(mass_B, np.nextafter(upto_BF[:, -1], 0))
            child_B = (upto_BF <= mass_B[:, None]).sum(axis=1)
            mass_B = mass_B - np.where(child_B > 0, upto_BF[rows_B, child_B - 1], 0)
            node_B = node_B * WIDTH + child_B
        return node_B
