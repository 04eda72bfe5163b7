"""The progress of a command that makes several passes over a model."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from mlscale.core.runs.run import Run

if TYPE_CHECKING:
    from torch import nn


class ProgressCounter:
    """Counts completed steps and reports progress to a run's reporter.

    Attributes:
        total: Expected number of steps. Set it before the first step.
    """

    def __init__(self, run: Run) -> None:
        self._reporter = run.reporter
        self._done = 0
        self.total = 0
        self._fraction = 0.0

    def __call__(self, description: str) -> None:
        """Report one completed step, with a description of it."""
        self._done = self._done + 1
        self._fraction = 0.0
        self.report_status(description)

    def report_status(self, description: str) -> None:
        """Report what the current step is doing."""
        done = self._done + self._fraction
        # The total is an estimate. Steps beyond it have no percentage.
        self._reporter.progress(done, self.total if done < self.total else None, description)

    @contextlib.contextmanager
    def track_blocks(self, model: nn.Module, blocks: Sequence[str]) -> Iterator[None]:
        """Also report each block that runs, since one pass over a large model takes minutes."""

        def report(index: int, *_: object) -> None:
            self._fraction = max(self._fraction, index / len(blocks))
            self.report_status(f"running block {index + 1} of {len(blocks)}")

        with contextlib.ExitStack() as hooks:
            for index, name in enumerate(blocks):
                hook = functools.partial(report, index)
                hooks.enter_context(model.get_submodule(name).register_forward_pre_hook(hook))
            yield
