"""The sample counts and written tensors of each replica in a round of local SGD or DiLoCo.

Shape letters: F fragments; K parameter tensors.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.decentral.exchange.flat import FlatModel
from mlscale.decentral.exchange.group import all_reduce_mean
from mlscale.decentral.exchange.processes import ProcessMixer

MIN_SAMPLES = 2.0**-40
"""If no rank has any samples, the ranks have equal weights."""


class RoundTally:
    """Counts a replica's samples, and notes the tensors that its script has written.

    Args:
        flat: The model's parameters.
        mixer: Connects the replicas.
        num_fragments: The parts of the model whose rounds end separately, or 0 to ignore writes.

    Attributes:
        has_samples: Whether the script has passed the number of samples to a step.
    """

    def __init__(self, flat: FlatModel, mixer: ProcessMixer, num_fragments: int) -> None:
        self._flat = flat
        self._mixer = mixer
        ends = [0, *itertools.accumulate(math.prod(shape) for shape in flat.layout.shapes)]
        self._parts = list(itertools.pairwise(ends))
        self._written_FK = flat.x.new_zeros((num_fragments, len(self._parts)), dtype=torch.uint8)
        self._num_samples = 0.0
        self.has_samples = False
        # The ranks agree on this in the first round, so that later ones need no further message.
        self._is_weighted: bool | None = None

    @property
    def tracks_writes(self) -> bool:
        """Whether written tensors skip the outer step."""
        return bool(len(self._written_FK))

    def add_step(self, samples: float | None) -> None:
        """Count the samples of a step, or the step itself if they are not given.

        Raises:
            UserError: The ranks have agreed that they have equal weights.
        """
        if samples is not None and self._is_weighted is False:
            raise UserError(
                "samples was passed to step(), but to no step of the first round",
                "pass it to every step",
            )
        self.has_samples |= samples is not None
        self._num_samples += 1 if samples is None else samples

    def add_writes(self, is_written_K: Tensor) -> None:
        """Note the tensors that the script has written before a step."""
        self._written_FK |= is_written_K

    def take_samples(self) -> tuple[float, float]:
        """Return this replica's samples since the last call, and the mean over all replicas."""
        num_samples, self._num_samples = max(self._num_samples, MIN_SAMPLES), 0.0
        if self._is_weighted is False:
            return 1.0, 1.0
        device = self._flat.x.device
        own = torch.tensor([num_samples, self.has_samples], dtype=torch.float64, device=device)
        with self._mixer.monitor.watch():
            self._flat.sum_over_shards(own)
        mean, has_samples = all_reduce_mean(own, self._mixer.monitor, self._mixer.group).tolist()
        self._is_weighted = bool(has_samples)
        return (float(own[0]), mean) if has_samples else (1.0, 1.0)

    def take_writes(self, fragment: int = 0) -> Tensor:
        """Return whether each tensor (K,) was written in a fragment's round, which then ends."""
        written_K = self._written_FK[fragment].clone()
        self._written_FK[fragment].zero_()
        return written_K

    def list_ranges(self, flags_K: Tensor) -> list[tuple[int, int]]:
        """Return the flat range of each tensor whose flag is not zero."""
        return list(itertools.compress(self._parts, flags_K.tolist()))

    def share_writes(self, fragment: int) -> Callable[[], list[tuple[int, int]]]:
        """Start telling all ranks the tensors that were written in a fragment's round.

        Returns:
            A function that waits, and returns the flat range of each tensor that any rank wrote.
        """
        if not self.tracks_writes:
            return list
        written_K = self.take_writes(fragment)
        with self._mixer.monitor.watch():
            work: Any = dist.all_reduce(
                written_K, dist.ReduceOp.MAX, self._mixer.group, async_op=True
            )

        def wait() -> list[tuple[int, int]]:
            with self._mixer.monitor.watch():
                work.wait()
            return self.list_ranges(written_K)

        return wait

    def state_dict(self) -> dict[str, Any]:
        """Return the counts of the current round."""
        return {
            "samples": self._num_samples,
            "has_samples": self.has_samples,
            "written": self._written_FK,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        self._num_samples, self.has_samples = state["samples"], state["has_samples"]
        if state["written"].shape == self._written_FK.shape:  # the options may have changed
            self._written_FK.copy_(state["written"])
