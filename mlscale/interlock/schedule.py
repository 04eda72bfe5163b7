"""What a stage does next: the same rules for stages that compute and for those of a simulation.

Weights change once a batch, so a stage begins a batch when it is done with the one before. Of what
is ready, it takes what others wait for before its own weights. In local training nobody waits for a
gradient: there it ends a micro-batch before it begins the next, and keeps no more than one.
"""

from __future__ import annotations

import heapq
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from mlscale.interlock.routing import Route

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence


RANKS = {"forward": 0, "head": 1, "pass": 2, "weights": 3}


class Task(NamedTuple):
    """Something that a stage computes; of what is ready, it takes what sorts first.

    Attributes:
        rank: Of `RANKS`.
        batch: Which.
        part: Micro-batch.
        kind: One of `RANKS`; "weights" is a backward pass that also takes the own gradients.
        loss: Whose gradient it is; -1 of a forward pass.
    """

    rank: int
    batch: int
    part: int
    kind: str
    loss: int


@dataclass(slots=True)
class Worker:
    """A stage: what it could do now, and how far it is."""

    route: Route
    ready: list[Task] = field(default_factory=list)
    waiting: dict[int, list[Task]] = field(default_factory=dict)
    batch: int = 0
    num_ended: int = 0
    num_passed: dict[tuple[int, int], int] = field(default_factory=dict)
    is_busy: bool = False

    def offer(self, task: Task) -> None:
        """Take a task that can be done now, or once the stage has come to its batch."""
        if task.batch > self.batch:
            self.waiting.setdefault(task.batch, []).append(task)
        else:
            heapq.heappush(self.ready, task)

    def may_end(self, task: Task) -> bool:
        """Return whether the own gradients of a micro-batch can be taken, which ends it.

        Messages may overtake one another. What is only passed on must be through before, and
        micro-batches end in their order: the stage before counts on it.
        """
        num = len({*self.route.passes} - {self.route.follows})
        is_next = task.part == self.num_ended
        return is_next and self.num_passed.get((task.batch, task.part), 0) == num

    def note_passed(self, task: Task) -> None:
        """Note that a gradient was passed on."""
        place = (task.batch, task.part)
        self.num_passed[place] = self.num_passed.get(place, 0) + 1

    def end_part(self, num_parts: int) -> None:
        """Note that a micro-batch's own gradients are there; after the last, weights change."""
        self.num_ended += 1
        if self.num_ended == num_parts:
            self.num_ended, self.batch = 0, self.batch + 1
            self.num_passed.clear()
            for task in self.waiting.pop(self.batch, []):
                heapq.heappush(self.ready, task)


def first_task(batch: int, part: int) -> Task:
    """Return the forward pass of a micro-batch, with which each stage begins it."""
    return Task(RANKS["forward"], batch, part, "forward", -1)


def arriving(batch: int, part: int, loss: int, route: Route) -> Task:
    """Return what a stage can do once a neighbor has sent something.

    Args:
        batch: Which.
        part: Micro-batch.
        loss: Whose gradient came; -1 of activations.
        route: Of the stage that it came to.
    """
    return first_task(batch, part) if loss < 0 else _backward(batch, part, loss, route)


def follow_ups(ended: Task, stage: int, table: Sequence[Route]) -> Iterator[tuple[int, Task]]:
    """Yield what can be done after a task, and by which stage."""
    route, batch, part = table[stage], ended.batch, ended.part
    if ended.kind == "forward":
        if route.has_head:
            yield stage, Task(_rank("head", route), batch, part, "head", stage)
        if route.is_last:
            yield stage, _backward(batch, part, stage, route)
        else:
            yield stage + 1, ended
    elif ended.kind == "head":
        yield stage, _backward(batch, part, stage, route)
    elif ended.loss in route.passes:
        yield stage - 1, _backward(batch, part, ended.loss, table[stage - 1])


def _backward(batch: int, part: int, loss: int, route: Route) -> Task:
    """Return the backward pass of a loss through a stage."""
    rank = _rank("pass" if loss in route.passes else "weights", route)
    return Task(rank, batch, part, "weights" if loss == route.follows else "pass", loss)


def _rank(kind: str, route: Route) -> int:
    """Return whose turn comes first; of the same rank, the earlier micro-batch."""
    return RANKS[kind] if route.passes or route.receives else 0
