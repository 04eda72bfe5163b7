"""The progress of a command that makes several passes over a model."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence

from torch import nn

from mlscale.core.runs.run import Run
from mlscale.quant.analysis.block_replay import is_replayed


class ProgressCounter:
    """Counts completed steps and reports progress to a run's reporter.

    Attributes:
        total: Expected number of steps, in the current stage if there is one. Set it before the
            first step.
    """

    def __init__(self, run: Run) -> None:
        self._reporter = run.reporter
        self._done = 0
        self.total = 0
        self._fraction = 0.0
        self._stage: tuple[float, float] | None = None
        self._min_total = 1

    def begin_stage(self, share: float, min_total: int = 1) -> None:
        """Finish the current stage, and count new steps that take a share of the whole time.

        Args:
            share: The share, from 0 to 1.
            min_total: The number of steps to expect while `total` is lower.
        """
        start = self._stage[1] if self._stage else 0.0
        self._stage = start, start + share
        self._min_total = max(1, min_total)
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
        if self._stage is not None:
            self.report_part(done, max(self.total, self._min_total), description)
            return
        # The total is an estimate. Steps beyond it have no percentage.
        self._reporter.progress(done, self.total if done < self.total else None, description)

    def report_part(self, done: float, total: float, description: str) -> None:
        """Report the progress of a stage that counts its work by itself."""
        start, end = self._stage or (0.0, 1.0)
        self._reporter.progress(start + (end - start) * min(1.0, done / total), 1.0, description)

    def track_blocks(
        self, model: nn.Module, blocks: Sequence[str]
    ) -> contextlib.AbstractContextManager[None]:
        """Also report each block that runs, since one pass over a large model takes minutes."""

        def advance(index: int) -> None:
            self._fraction = max(self._fraction, index / len(blocks))

        return self._watch_blocks(model, blocks, advance)

    def count_blocks(
        self, model: nn.Module, blocks: Sequence[str], num_batches: int
    ) -> contextlib.AbstractContextManager[None]:
        """Like `track_blocks`, for a stage that is one pass. Each call of a block is a step."""
        self.total += len(blocks) * num_batches + 1

        def advance(_: int) -> None:
            self._done += 1

        return self._watch_blocks(model, blocks, advance)

    @contextlib.contextmanager
    def _watch_blocks(
        self, model: nn.Module, blocks: Sequence[str], advance: Callable[[int], None]
    ) -> Iterator[None]:
        def report(index: int, block: nn.Module, _: object) -> None:
            if not is_replayed(block):
                advance(index)
                self.report_status(f"running block {index + 1} of {len(blocks)}")

        with contextlib.ExitStack() as hooks:
            for index, name in enumerate(blocks):
                hook = functools.partial(report, index)
                hooks.enter_context(model.get_submodule(name).register_forward_pre_hook(hook))
            yield
