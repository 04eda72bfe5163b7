"""Training under torchrun: each process is a stage, and rank 0 logs what all report."""

from __future__ import annotations

import itertools
import math
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.devices import own_device
from mlscale.core.distributed import RankMonitor, join_world
from mlscale.core.distributed.agreement import get_shared_settings
from mlscale.core.errors import UserError
from mlscale.core.shared_run import check_same_data, explain_failures, shared_checkpoints
from mlscale.interlock.training.learner import Learner, make_pipeline, stage_folder
from mlscale.interlock.training.worker import stage_epochs, write_trace

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from contextlib import AbstractContextManager

    from torch import Tensor, nn

    from mlscale.core.distributed import Session
    from mlscale.core.runs import Run
    from mlscale.core.torchrun import World
    from mlscale.interlock.config import TrainConfig
    from mlscale.interlock.training.learner import Pipeline
    from mlscale.interlock.training.run import Observer

WEIGHTS = 1 << 20
"""Tag of weights, beyond those of losses."""
REPORTED = ("loss", "seconds", "busy", "bytes_sent")


def join_stages(config: TrainConfig, world: World) -> AbstractContextManager[Session]:
    """Return the context in which this process is one stage of a torchrun launch."""

    def choose_device() -> str:
        check_world(config, world)
        return choose_own_device(world)

    return join_world(
        world,
        "interlock.train",
        get_shared_settings(config),
        choose_device=choose_device,
        timeout_s=config.silence_limit_s,
    )


def check_world(config: TrainConfig, world: World) -> None:
    """Refuse settings that torchrun decides.

    Raises:
        UserError: Another number of stages is asked for, or one process.
    """
    if config.stages != world.size:
        raise UserError(
            f"--stages {config.stages} is not the {world.size} processes that torchrun has started",
            "leave --stages out: each process is a stage",
        )
    if config.engine == "one":
        raise UserError("--engine one is one process", "leave torchrun or --engine one out")


def choose_own_device(world: World) -> str:
    """Return where this process could compute: on a GPU where its machine has one for each."""
    has_enough = torch.cuda.is_available() and torch.cuda.device_count() >= world.local_size
    return own_device("cuda" if has_enough else "cpu", world)


def agree(
    start: tuple[Pipeline, int] | None, config: TrainConfig, session: Session
) -> tuple[Pipeline, int]:
    """Return the pipeline with rank 0's split points, and the number of finished epochs.

    Args:
        start: The same pair on rank 0, and None on the other ranks.
        config: The settings.
        session: The connection to the other ranks.

    Raises:
        UserError: The ranks have different inputs.
    """
    split_points, first = session.broadcast(start and [start[0].places, start[1]])
    pipeline = start[0] if start else make_pipeline(config, split_points)
    check_same_data(session, pipeline.task.source)
    return pipeline, first


def train_together(
    pipeline: Pipeline, first: int, observer: Observer, *, run: Run, session: Session
) -> None:
    """Train the stage of this process.

    Args:
        pipeline: The task and the split points.
        first: The number of finished epochs.
        observer: Evaluates and logs each epoch, on rank 0.
        run: Has a directory only on rank 0.
        session: The connection to the other ranks.

    Raises:
        UserError: Training resumes, and not every rank sees the checkpoints.
        WorkFailed: A stage has failed, exited or timed out.
    """
    world, trace = session.world, []
    keep_freed_memory()
    with explain_failures(run, session, "stage-"):
        folder = shared_checkpoints(run, session, resumes=first > 0)
        own = None if folder is None else stage_folder(folder, world.rank)
        learner = Learner(pipeline, world.rank, own, run.device)
        if first:
            learner.load(first)
        for epoch, batch, report in stage_epochs(pipeline, learner, first):
            if report is None:
                observer.progress(epoch, batch)
                continue
            learner.save(epoch + 1)
            trace = report["trace"]
            reports = _hand_in(report, learner.stage.body, observer.bodies, world)
            if world.rank == 0:
                observer.take(epoch, reports)
        has_one_clock = world.local_size == world.size and run.device == "cpu"
        if has_one_clock and first < pipeline.config.epochs:
            for rank, rank_trace in enumerate(session.all_gather(trace)):
                write_trace(observer.traces, rank, rank_trace)


def _hand_in(
    report: Mapping[str, Any], body: nn.Module, bodies: list[nn.Module], world: World
) -> list[dict[str, float | None]]:
    """Let rank 0 have the weights of all stages and their reports, which it returns."""
    numbers = [math.nan if report[name] is None else report[name] for name in REPORTED]
    own = torch.tensor(numbers, dtype=torch.float64)
    reports = []
    with RankMonitor(world.rank, world.size).watching(), torch.no_grad():
        if world.rank:
            for values in (own, *_state(body)):
                dist.send(values.cpu().contiguous(), 0, tag=WEIGHTS)
            return []
        for rank, target in enumerate(bodies):
            if rank:
                for values in (own, *_state(target)):
                    dist.recv(values, rank, tag=WEIGHTS)
            else:
                for values, trained in zip(_state(target), _state(body), strict=True):
                    values.copy_(trained)
            known = zip(REPORTED, own.tolist(), strict=True)
            reports.append({name: None if math.isnan(one) else one for name, one in known})
    return reports


def _state(module: nn.Module) -> Iterator[Tensor]:
    return itertools.chain(module.parameters(), module.buffers())
