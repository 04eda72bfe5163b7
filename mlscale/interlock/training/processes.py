"""`--engine processes`: train each pipeline stage in its own local CPU process, over gloo."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.config import from_dict, to_dict
from mlscale.core.devices import set_torch_threads
from mlscale.core.distributed.local import (
    EpochCollector,
    EpochCounter,
    init_local_process_group,
    launch_local_ranks,
)
from mlscale.core.engine.jobs import Progress
from mlscale.interlock.config import TrainConfig
from mlscale.interlock.training.learner import (
    StageTrainer,
    build_pipeline_setup,
    get_stage_checkpoint_dir,
)
from mlscale.interlock.training.worker import train_stage_epochs, write_trace

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from mlscale.core.engine.jobs import Record
    from mlscale.interlock.training.learner import PipelineSetup
    from mlscale.interlock.training.observer import PipelineEvaluator

WORKER_ENTRY_POINT = "mlscale.interlock.training.processes:train_stage"
PRELOADED_MODULES = ("torch.fx.experimental.symbolic_shapes",)
"""Modules that the first backward pass with an explicit gradient would otherwise import."""


def train_in_processes(
    pipeline: PipelineSetup, start_epoch: int, observer: PipelineEvaluator
) -> None:
    """Train each pipeline stage in its own process.

    Raises:
        WorkFailed: A stage failed, exited or timed out.
    """
    config = pipeline.config
    payload = {
        "config": to_dict(config),
        "split_points": list(pipeline.split_points),
        "start_epoch": start_epoch,
        "checkpoints": str(observer.checkpoints),
        "traces": str(observer.traces),
    }
    with tempfile.TemporaryDirectory(prefix="mlscale-") as directory:
        launch_local_ranks(
            WORKER_ENTRY_POINT,
            [payload] * config.stages,
            StageCollector(observer, Path(directory), config.stages, start_epoch),
            timeout_s=config.silence_limit_s,
            preload=PRELOADED_MODULES,
        )


class StageCollector(EpochCollector):
    """Collects the stages' epoch reports, and evaluates the network from their checkpoints."""

    def __init__(
        self, observer: PipelineEvaluator, directory: Path, num_stages: int, start_epoch: int
    ) -> None:
        super().__init__(directory, num_stages, start_epoch)
        self._observer = observer

    def describe_rank(self, rank: int) -> str:
        """Return the one-based stage name of a rank."""
        return f"stage {rank + 1}"

    def show_progress(self, values: Mapping[str, Any]) -> None:
        """Update the progress display with the first stage's epoch and batch."""
        self._observer.show_progress(values["epoch"], values["batch"])

    def log_epoch(self, epoch: int, reports: Mapping[int, dict[str, Any]]) -> None:
        """Load an epoch's checkpoints, then evaluate and log the epoch."""
        self._observer.load_checkpoints(epoch + 1)
        self._observer.log_epoch(epoch, list(reports.values()))


def train_stage(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress]:
    """Train one pipeline stage in a worker process, yielding epoch reports and heartbeats.

    Raises:
        WorkFailed: The loss is NaN or infinite.
        MissingRankError: Another stage exited or timed out.
    """
    del finished  # the payload's "start_epoch" determines where training resumes
    set_torch_threads()
    keep_freed_memory()
    config = from_dict(TrainConfig, dict(payload["config"]), where="config")
    rank, start_epoch = int(payload["rank"]), int(payload["start_epoch"])
    pipeline = build_pipeline_setup(config, payload["split_points"])
    learner = StageTrainer(
        pipeline, rank, get_stage_checkpoint_dir(Path(payload["checkpoints"]), rank)
    )
    if start_epoch:
        learner.load_checkpoint(start_epoch)
    init_local_process_group(payload, "cpu", config.silence_limit_s)
    logged_epochs = EpochCounter(Path(payload["epoch_counter"]))
    for epoch, batch, report in train_stage_epochs(pipeline, learner, start_epoch):
        if report is None:
            yield Progress({"epoch": epoch, "batch": batch})
            continue
        for _ in logged_epochs.wait_for(epoch):
            yield Progress({"epoch": epoch, "batch": batch - 1})
        learner.save_checkpoint(epoch + 1)
        write_trace(Path(payload["traces"]), rank, report.pop("trace"))
        yield {"epoch": epoch, **report}
    dist.destroy_process_group()
