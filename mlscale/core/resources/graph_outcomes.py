"""Report whether each step was replayed as a CUDA graph, from the step to the run's result."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class GraphOutcome:
    """The outcome of capturing a step.

    Attributes:
        name: The step, e.g. "PPO update".
        failure: Why it runs eagerly instead, or None if it is replayed.
    """

    name: str
    failure: str | None = None


_listener: ContextVar[Callable[[GraphOutcome], None]] = ContextVar("graph outcome listener")


@contextlib.contextmanager
def receive_graph_outcomes(listener: Callable[[GraphOutcome], None]) -> Iterator[None]:
    """Pass the outcomes that are reported inside the block to a function."""
    token = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(token)


def report_graph_outcome(outcome: GraphOutcome) -> None:
    """Pass an outcome to the running command or job, if there is one."""
    if (listener := _listener.get(None)) is not None:
        listener(outcome)
