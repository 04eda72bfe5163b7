"""Pipeline training under torchrun: each process is one stage, and rank 0 logs."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.distributed import RankMonitor
from mlscale.core.distributed.agreement import get_shared_settings
from mlscale.core.distributed.collectives import gather_reports
from mlscale.core.distributed.training import (
    check_same_data,
    check_world_size,
    explain_failures,
    find_shared_checkpoint_dir,
    join_training,
)
from mlscale.core.errors import UserError
from mlscale.interlock.training.learner import (
    STAGE_DIR_PREFIX,
    StageTrainer,
    build_pipeline_setup,
    get_stage_checkpoint_dir,
)
from mlscale.interlock.training.worker import train_stage_epochs, write_trace

if TYPE_CHECKING:
    from collections.abc import Iterator
    from contextlib import AbstractContextManager

    from torch import Tensor, nn

    from mlscale.core.distributed import RankSession
    from mlscale.core.runs import Run
    from mlscale.core.torchrun import TorchrunWorld
    from mlscale.interlock.config import TrainConfig
    from mlscale.interlock.training.learner import PipelineSetup
    from mlscale.interlock.training.observer import PipelineEvaluator

WEIGHTS_MESSAGE_TAG = 1 << 20
"""Message tag for gathering weights. It is larger than any activation or gradient tag."""


def join_stage_process_group(
    config: TrainConfig, world: TorchrunWorld
) -> AbstractContextManager[RankSession]:
    """Return the context in which this process is one stage of a torchrun launch."""
    return join_training(
        world,
        "interlock.train",
        get_shared_settings(config),
        check_config=lambda: check_torchrun_config(config, world),
        timeout_s=config.silence_limit_s,
    )


def check_torchrun_config(config: TrainConfig, world: TorchrunWorld) -> None:
    """Raise `UserError` if an `interlock train` option conflicts with the torchrun launch."""
    check_world_size("--stages", config.stages, world, "pipeline stage")
    if config.engine == "one":
        raise UserError(
            "--engine one runs in a single process and does not support torchrun",
            "run without torchrun, or omit --engine one",
        )


def broadcast_pipeline(
    start: tuple[PipelineSetup, int] | None, config: TrainConfig, session: RankSession
) -> tuple[PipelineSetup, int]:
    """Return the pipeline with rank 0's split points, and the number of finished epochs.

    Args:
        start: The same pair on rank 0, and None on the other ranks.
        config: The settings.
        session: The connection to the other ranks.

    Raises:
        UserError: The ranks have different inputs.
    """
    split_points, start_epoch = session.broadcast(start and [start[0].split_points, start[1]])
    pipeline = start[0] if start else build_pipeline_setup(config, split_points)
    check_same_data(session, pipeline.task.source)
    return pipeline, start_epoch


def train_torchrun_stage(
    pipeline: PipelineSetup,
    start_epoch: int,
    observer: PipelineEvaluator,
    *,
    run: Run,
    session: RankSession,
) -> None:
    """Train this torchrun process's pipeline stage, and log each epoch on rank 0.

    Args:
        pipeline: The task and the split points.
        start_epoch: The number of finished epochs.
        observer: Evaluates and logs each epoch, on rank 0.
        run: Has a directory only on rank 0.
        session: The connection to the other ranks.

    Raises:
        UserError: Training resumes, and not every rank sees the checkpoints.
        WorkFailed: A stage has failed, exited or timed out.
    """
    world, trace = session.world, []
    keep_freed_memory()
    with explain_failures(run, session, STAGE_DIR_PREFIX):
        directory = find_shared_checkpoint_dir(run, session, resumes=start_epoch > 0)
        stage_dir = None if directory is None else get_stage_checkpoint_dir(directory, world.rank)
        learner = StageTrainer(pipeline, world.rank, stage_dir, run.device)
        if start_epoch:
            learner.load_checkpoint(start_epoch)
        for epoch, batch, report in train_stage_epochs(pipeline, learner, start_epoch):
            if report is None:
                observer.show_progress(epoch, batch)
                continue
            learner.save_checkpoint(epoch + 1)
            trace = report.pop("trace")
            reports = gather_reports(report, world)
            _gather_weights(learner.stage.body, observer.bodies, world)
            if world.rank == 0:
                observer.log_epoch(epoch, reports)
        has_shared_clock = world.local_size == world.size and run.device == "cpu"
        if has_shared_clock and start_epoch < pipeline.config.epochs:
            for rank, rank_trace in enumerate(session.all_gather(trace)):
                write_trace(observer.traces, rank, rank_trace)


def _gather_weights(
    body: nn.Module, full_model_bodies: list[nn.Module], world: TorchrunWorld
) -> None:
    """Copy every stage's parameters and buffers into the full model on rank 0."""
    with RankMonitor(world.rank, world.size).watch(), torch.no_grad():
        if world.rank:
            for tensor in _iter_state(body):
                dist.send(tensor.cpu().contiguous(), 0, tag=WEIGHTS_MESSAGE_TAG)
            return
        first_body, *other_bodies = full_model_bodies
        for tensor, trained in zip(_iter_state(first_body), _iter_state(body), strict=True):
            tensor.copy_(trained)
        for rank, target in enumerate(other_bodies, start=1):
            for tensor in _iter_state(target):
                dist.recv(tensor, rank, tag=WEIGHTS_MESSAGE_TAG)


def _iter_state(module: nn.Module) -> Iterator[Tensor]:
    return itertools.chain(module.parameters(), module.buffers())
