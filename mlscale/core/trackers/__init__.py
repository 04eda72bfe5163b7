"""Experiment trackers."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from mlscale.core.tensorboard import TensorBoardListener, check_tensorboard

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mlscale.core.runs import Run


def check_trackers(config: Any) -> None:
    """Check that the selected trackers are installed, before the run starts."""
    if getattr(config, "tensorboard", False):
        check_tensorboard()


@contextmanager
def track_run(run: Run) -> Iterator[None]:
    """Send a run's config, records and final metrics to the selected trackers."""
    if getattr(run.config, "tensorboard", False) and run.path is not None:
        run.listeners.append(TensorBoardListener(run.path))
    yield
