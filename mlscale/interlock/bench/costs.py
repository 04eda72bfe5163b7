"""What stages keep for their backward passes and send to one another, measured on a batch.

A batch is played through all stages in this process, in the order of a pipeline with a worker for
each: that of `plan`, and of 1F1B for end-to-end training.
"""

from __future__ import annotations

import itertools
import weakref
from collections import Counter
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.autograd.graph import saved_tensors_hooks
from torch.utils.checkpoint import checkpoint

from mlscale.interlock.config import reach_of
from mlscale.interlock.plan.simulation import pipeline_period, simulate
from mlscale.interlock.schedule import RANKS, Task, first_task
from mlscale.interlock.training.learner import Learner

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from torch import Tensor

    from mlscale.interlock.config import BenchConfig
    from mlscale.interlock.stage import Stage
    from mlscale.interlock.training.learner import Pipeline

    Order = Iterable[tuple[int, Task]]
    """Stages and what they compute."""

CHECKPOINTED = "end-to-end, checkpointed"
RECOMPUTING = 4 / 3
"""Time of a batch with a second forward pass, over that of a forward and a backward pass."""
WARM_UP = 6
"""Batches until stages take up their tasks in a steady order."""


class Kept:
    """Counts what autograd keeps for backward passes: each storage once, and no weights.

    Args:
        modules: Whose parameters and buffers do not count.

    Attributes:
        now: Bytes kept.
        most: At any time so far.
    """

    def __init__(self, *modules: nn.Module | None) -> None:
        self._weights = {
            one.untyped_storage().data_ptr()
            for module in modules
            if module is not None
            for one in itertools.chain(module.parameters(), module.buffers())
        }
        self._users: Counter[int] = Counter()
        self.now = self.most = 0

    def watching(self) -> saved_tensors_hooks:
        """Count what is kept from within the block, until it is let go."""
        return saved_tensors_hooks(self._pack, lambda held: held.values)

    def _pack(self, values: Tensor) -> _Held:
        held, storage = _Held(values.detach()), values.untyped_storage()
        place, size = storage.data_ptr(), storage.nbytes()
        if place not in self._weights:
            self.now += 0 if self._users[place] else size
            self.most = max(self.most, self.now)
            self._users[place] += 1
            weakref.finalize(held, self._let_go, place, size)
        return held

    def _let_go(self, place: int, size: int) -> None:
        self._users[place] -= 1
        self.now -= 0 if self._users[place] else size


class _Held:
    """A tensor, for as long as autograd holds on to this."""

    def __init__(self, values: Tensor) -> None:
        self.values = values


class Recomputed(nn.Module):
    """A layer that keeps its inputs alone, and computes the rest again in the backward pass."""

    def __init__(self, layer: nn.Module) -> None:
        super().__init__()
        self.layer = layer

    def forward(self, x: Tensor) -> Tensor:
        """Return what the layer gives."""
        # Without an input that needs a gradient, torch would take none of the weights either.
        needed = torch.zeros((), requires_grad=True)
        found: Tensor = checkpoint(lambda x, _: self.layer(x), x, needed, use_reentrant=True)
        return found


def costs_of(config: BenchConfig, pipeline: Pipeline) -> list[dict[str, Any]]:
    """Return what each strategy takes, and end-to-end training with activation checkpointing.

    Args:
        config: The benchmark.
        pipeline: Of any of its training runs.

    Returns:
        By strategy the speed over 1F1B and the share of time that stages compute, both predicted,
        the most bytes that each stage keeps at a time, and those that cross each hop for a batch,
        in both directions. Of strategies that change half way both halves are there.
    """
    names = dict.fromkeys(half for name in config.strategies for half in name.split("+"))
    rows = []
    for name in [*names, CHECKPOINTED]:
        strategy = "end-to-end" if name == CHECKPOINTED else name
        reach, num_parts = reach_of(strategy, config.stages), config.micro_batches
        settings = config.training(strategy, config.lrs[0], config.seed, num_parts)
        whole = pipeline._replace(config=settings)
        learners = [Learner(whole, number, None) for number in range(config.stages)]
        stages = [learner.stage for learner in learners]
        period = pipeline_period(config.stages, num_parts)
        busy = 3 / period  # a forward pass, and twice that for the backward one
        if name == CHECKPOINTED:
            period *= RECOMPUTING
            for stage in stages:
                stage.body = nn.Sequential(*map(Recomputed, stage.body.children()))
        order: Order = one_f_one_b(config.stages, num_parts)
        if reach < config.stages:
            timeline = simulate(
                config.stages, reach, num_parts=num_parts, head=config.head, num_batches=WARM_UP + 1
            )
            period, busy = timeline.period, sum(timeline.busy) / config.stages
            order = [(one.stage, one.task) for one in timeline.done if one.task.batch == WARM_UP]
        parts = [learners[0].examples(0, 0, part) for part in range(num_parts)]
        kept, sent = play(stages, order, parts)
        rows.append(
            {
                "strategy": name,
                "speedup": pipeline_period(config.stages, num_parts) / period,
                "busy": busy,
                "activation_bytes": kept,
                "hop_bytes": sent,
            }
        )
    return rows


def one_f_one_b(num_stages: int, num_parts: int) -> Order:
    """Return in which order a 1F1B pipeline computes a batch."""
    last, times = num_stages - 1, []
    for stage, part in itertools.product(range(num_stages), range(num_parts)):
        # In passes since the batch began: first as many forward ones as there are stages left
        begin = stage + part * (1 if part <= last - stage else 2)
        times.append((begin, stage, first_task(0, part)))
        end = 2 * num_stages - 1 - stage + 2 * part
        times.append((end, stage, Task(RANKS["weights"], 0, part, "weights", last)))
    return [(stage, task) for _, stage, task in sorted(times)]


def play(
    stages: Sequence[Stage], order: Order, parts: Sequence[tuple[Tensor, Tensor]]
) -> tuple[list[int], list[int]]:
    """Take a batch through all stages.

    Args:
        stages: Of one network.
        order: Who computes what.
        parts: Inputs and targets of each micro-batch.

    Returns:
        The most bytes that each stage keeps for backward passes, and those sent over each hop.
    """
    kept = [Kept(stage.body, stage.head) for stage in stages]
    sent = [0] * (len(stages) - 1)
    arrived = {(0, part, -1): inputs for part, (inputs, _) in enumerate(parts)}
    for number, task in order:
        stage, part, given = stages[number], task.part, None
        with kept[number].watching():
            if task.kind == "forward":
                given = stage.forward(part, arrived.pop((number, part, -1)))
            elif task.kind != "head":
                given = stage.back(part, task.loss, arrived.pop((number, part, task.loss), None))
            if task.kind == "head" or (task.kind == "forward" and stage.route.is_last):
                stage.learn_head(part, parts[part][1])
                given = None
        if given is not None:
            other = number + (1 if task.kind == "forward" else -1)
            arrived[other, part, task.loss] = given
            sent[min(number, other)] += given.nbytes
    return [one.most for one in kept], sent
