"""A process for each stage, which talk over gloo; the caller collects what they report."""

from __future__ import annotations

import contextlib
import tempfile
import time
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.config import from_dict, to_dict
from mlscale.core.devices import use_threads
from mlscale.core.distributed import MissingRankError
from mlscale.core.engine.jobs import Failed, Job, Progress, Progressed, Recorded
from mlscale.core.engine.local import LocalEngine
from mlscale.core.errors import WorkFailed
from mlscale.core.native_output import discard_native_stdout
from mlscale.interlock.config import TrainConfig
from mlscale.interlock.training.learner import Learner, make_pipeline, stage_folder
from mlscale.interlock.training.worker import stage_epochs, write_trace

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from mlscale.core.engine.jobs import Event, Record
    from mlscale.interlock.training.learner import Pipeline
    from mlscale.interlock.training.run import Observer

WORK = "mlscale.interlock.training.processes:train_stage"
FIRST_STEP = ("torch.fx.experimental.symbolic_shapes",)
"""What the first backward pass from a given gradient imports."""
GIVES_UP_AHEAD_S = 5.0
"""Who waits for a silent stage gives up before it is itself taken for silent."""
PAUSE_S = 0.05


def train_in_processes(pipeline: Pipeline, first: int, observer: Observer) -> None:
    """Train a process for each stage.

    Raises:
        WorkFailed: A stage failed or is gone.
    """
    config = pipeline.config
    with tempfile.TemporaryDirectory(prefix="mlscale-") as folder:
        jobs = [
            Job(
                f"stage {number + 1}",
                {
                    "config": to_dict(config),
                    "places": list(pipeline.places),
                    "number": number,
                    "first": first,
                    "meeting": str(Path(folder, "meeting")),
                    "checkpoints": str(observer.checkpoints),
                    "traces": str(observer.traces),
                },
            )
            for number in range(config.stages)
        ]
        engine = LocalEngine(
            num_workers=config.stages,
            max_attempts=1,
            silence_limit_s=config.silence_limit_s,
            preload=FIRST_STEP,
        )
        with contextlib.closing(engine.run(WORK, jobs, {})) as events:
            _follow(events, config.stages, observer, Path(folder))


def _follow(events: Iterator[Event], num_stages: int, observer: Observer, logged: Path) -> None:
    """Have each epoch measured that all stages have reported; raise the first failure.

    Stages find in `logged` which epochs are, so that older checkpoints may be removed.
    """
    reports: dict[int, dict[int, dict[str, Any]]] = {}
    missed: Failed | None = None
    for event in events:
        if isinstance(event, Progressed) and event.job.payload["number"] == 0:
            observer.progress(int(event.values["epoch"] or 0), int(event.values["batch"] or 0))
        elif isinstance(event, Recorded):
            report: dict[str, Any] = dict(event.record)
            epoch = int(report.pop("epoch"))
            reports.setdefault(epoch, {})[event.job.payload["number"]] = report
            if len(reports[epoch]) == num_stages:
                observer.load(epoch + 1)
                observer.take(epoch, [report for _, report in sorted(reports.pop(epoch).items())])
                (logged / str(epoch)).touch()
        elif isinstance(event, Failed):
            # Who lost a neighbor fails too; the neighbor's own end says why.
            if not isinstance(event.error, MissingRankError):
                raise _failure(event)
            missed = missed or event
    if missed is not None:
        raise _failure(missed)


def _failure(event: Failed) -> WorkFailed:
    text = event.error.message
    if not isinstance(event.error, MissingRankError):
        text = f"{event.job.key}: {text}"
    error = WorkFailed(text, event.error.hint)
    error.worker_traceback = event.traceback
    return error


def train_stage(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress]:
    """Train one stage, yielding a report for each epoch; see `Work`.

    Raises:
        WorkFailed: A loss is no finite number.
        MissingRankError: Another stage is gone or late.
    """
    del finished  # `first` says where to begin
    use_threads()
    keep_freed_memory()
    config = from_dict(TrainConfig, dict(payload["config"]), where="config")
    number, first = int(payload["number"]), int(payload["first"])
    pipeline = make_pipeline(config, payload["places"])
    learner = Learner(pipeline, number, stage_folder(Path(payload["checkpoints"]), number))
    if first:
        learner.load(first)
    ahead_s = min(GIVES_UP_AHEAD_S, config.silence_limit_s / 2)
    with discard_native_stdout():
        dist.init_process_group(
            "gloo",
            init_method=f"file://{payload['meeting']}",
            rank=number,
            world_size=config.stages,
            timeout=timedelta(seconds=config.silence_limit_s - ahead_s),
        )
    for epoch, batch, report in stage_epochs(pipeline, learner, first):
        if report is None:
            yield Progress({"epoch": epoch, "batch": batch})
        else:
            while epoch > first and not Path(payload["meeting"]).with_name(str(epoch - 1)).exists():
                yield Progress({"epoch": epoch, "batch": batch - 1})
                time.sleep(PAUSE_S)
            learner.save(epoch + 1)
            write_trace(Path(payload["traces"]), number, report.pop("trace"))
            yield {"epoch": epoch, **report}
    dist.destroy_process_group()
