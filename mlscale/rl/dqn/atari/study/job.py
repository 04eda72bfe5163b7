"""One job of `mlscale atari study`: an `atari train` run in its own directory.

A job yields two kinds of records: learning curve points, which have a `step` field, and a final
summary, which has an `outcome` field.
"""

from __future__ import annotations

import contextvars
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.config.serialization import from_dict
from mlscale.core.engine.jobs import Progress, Record
from mlscale.core.errors import MlscaleError, UserError
from mlscale.core.runs.opening import begin_nested_run
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.system.files import translate_write_errors
from mlscale.rl.dqn.atari.config import FRAME_SKIP, AtariTrainConfig
from mlscale.rl.dqn.atari.returns import make_return_records
from mlscale.rl.dqn.atari.train import make_training_budget, run

PROGRESS_POLL_INTERVAL_S = 1.0
"""Interval between progress checks of the training thread."""
MIN_CURVE_POINTS = 50
"""Minimum number of points in a learning curve; the maximum is twice this."""


class BufferedReporter:
    """Buffers the notes and progress of a training run so that its job can forward them.

    Args:
        total: Number of frames that the run trains for.
    """

    def __init__(self, total: int) -> None:
        self._total = total
        self._frames = 0
        self._has_update = False
        self._notes: deque[str] = deque()

    def note(self, text: str) -> None:
        """Buffer a note from the training run until the next `drain`."""
        self._notes.append(text)

    def progress(self, done: float, total: float | None, text: str) -> None:
        """Record training progress; updates from other tasks count only as a heartbeat."""
        self._has_update = True
        if total == self._total:
            self._frames = int(done)

    def drain(self) -> Iterator[Progress]:
        """Yield the buffered updates. A hung run yields nothing, so that its job times out."""
        while self._notes:
            yield Progress({"frames": self._frames, "note": self._notes.popleft()})
        if self._has_update:
            self._has_update = False
            yield Progress({"frames": self._frames})


def count_training_frames(config: AtariTrainConfig) -> int:
    """Return a run's number of frames, with the budget rounded up to whole vectorized steps."""
    return make_training_budget(config).last_step * FRAME_SKIP


def train_job(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Train one agent on one game with one seed, resuming from its last checkpoint; see `Work`.

    Args:
        payload: `config` (the training settings), `device` and `folder` (the run directory).
        finished: Records logged by earlier attempts.

    Raises:
        UserError: The settings are inconsistent, or the run has already exceeded the budget.
        WorkFailed: The disk is full, or a loss became NaN or infinite.
    """
    settings = {**payload["config"], "device": payload["device"]}
    config = from_dict(AtariTrainConfig, settings, where="job settings")
    job_fields: Record = {"agent": config.agent, "game": config.game, "seed": config.seed}

    # Train in a thread, so that this generator can yield progress.
    reporter = BufferedReporter(count_training_frames(config))
    training_run = Run("atari.train", config, Path(payload["folder"]), reporter)
    with ThreadPoolExecutor(1) as pool:
        # The context carries the outcomes of CUDA graphs to the job.
        training = pool.submit(contextvars.copy_context().run, _train, config, training_run)
        while wait([training], PROGRESS_POLL_INTERVAL_S).not_done:
            yield from reporter.drain()
    yield from reporter.drain()
    divergence = training.result().protocol.get("divergence")

    # Yield the curve points that are not yet logged, then the summary.
    steps = compute_curve_steps(config.steps).tolist()
    *points, summary = make_return_records(training_run.records, steps, config.frames)
    yield from (job_fields | point for point in points if job_fields | point not in finished)
    yield job_fields | summary | ({"warning": divergence} if divergence else {})


def _train(config: AtariTrainConfig, training_run: Run) -> Result:
    """Train in a run directory and write the same files as `mlscale atari train`."""
    assert training_run.path is not None  # noqa: S101 - train_job always passes a directory
    if not training_run.path.parent.is_dir():
        raise UserError(f"study directory not found: {training_run.path.parent}")
    with translate_write_errors(training_run.path):
        training_run.path.mkdir(exist_ok=True)
    begin_nested_run(training_run)
    try:
        result = run(config, training_run, shares_cores=True)
    except UserError:
        training_run.withdraw()
        raise
    except Exception as error:
        partial = error.partial if isinstance(error, MlscaleError) else None
        with suppress(MlscaleError):  # e.g. a full disk; report the original error
            training_run.finish(partial or Result(study=training_run.study, status="failed"))
        raise
    training_run.finish(result)
    return result


def compute_curve_steps(steps: int) -> NDArray[np.int64]:
    """Return the (K,) environment steps at which a learning curve is sampled.

    They are multiples of a power of two, so the points already logged stay valid if the budget
    `steps` is extended.
    """
    spacing = 1 << max(0, (steps // MIN_CURVE_POINTS).bit_length() - 1)
    return np.arange(spacing, steps + 1, spacing)
