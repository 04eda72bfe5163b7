"""Decentralized training under torchrun: each process is one replica, and rank 0 logs.

Shape letters: N replicas; P parameters; K parameter tensors.
"""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

import torch

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.checkpoints import load_checkpoint, save_checkpoint
from mlscale.core.distributed.agreement import ANY_PATH, get_shared_settings
from mlscale.core.distributed.collectives import barrier, gather_reports, gather_tensors
from mlscale.core.distributed.training import (
    check_same_data,
    check_world_size,
    explain_failures,
    find_shared_checkpoint_dir,
    join_training,
)
from mlscale.core.errors import UserError
from mlscale.decentral.exchange.group import make_mixer
from mlscale.decentral.training.engines.processes import find_resume_point
from mlscale.decentral.training.observer import ReplicaEpochReport
from mlscale.decentral.training.replica import Replica, train_replica_epochs

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from torch import Tensor

    from mlscale.core.distributed import RankSession
    from mlscale.core.runs import Run
    from mlscale.core.torchrun import TorchrunWorld
    from mlscale.decentral.training.config import TrainConfig
    from mlscale.decentral.training.observer import EpochEvaluator
    from mlscale.decentral.training.replica import FinishedEpoch
    from mlscale.decentral.training.setup import TrainingSetup


def join_replica_process_group(
    config: TrainConfig, world: TorchrunWorld
) -> AbstractContextManager[RankSession]:
    """Return the context in which this process is one replica of a torchrun launch."""
    graph = f"file:{ANY_PATH}" if config.graph.startswith("file:") else config.graph
    return join_training(
        world,
        "decentral.train",
        get_shared_settings(config, graph=graph),
        check_config=lambda: check_torchrun_config(config, world),
        device=config.device,
        timeout_s=config.silence_limit_s,
    )


def train_torchrun_replica(
    setup: TrainingSetup, run: Run, observer: EpochEvaluator, *, session: RankSession
) -> None:
    """Train the replica of this process, from the last checkpoint that all ranks have.

    Args:
        setup: The task, data partition and graphs.
        run: Has a directory only on rank 0.
        observer: Evaluates and logs each epoch, on rank 0.
        session: The connection to the other ranks.

    Raises:
        UserError: The ranks have different inputs, or cannot all see the checkpoints.
        WorkFailed: A replica has failed, exited or timed out.
    """
    with explain_failures(run, session, "rank-"):
        _train(setup, run, observer, session)


def check_torchrun_config(config: TrainConfig, world: TorchrunWorld) -> None:
    """Raise `UserError` if a `decentral train` option conflicts with the torchrun launch."""
    check_world_size("--gpus", config.gpus, world, "replica")
    if config.engine == "simulate":
        raise UserError(
            "--engine simulate runs in a single process and does not support torchrun",
            "run without torchrun, or omit --engine simulate",
        )
    if config.on_failure == "continue":
        raise UserError(
            "--on-failure continue is not supported under torchrun, which stops all processes "
            "when one exits",
            "omit --on-failure, and pass --out DIR so that a restart can resume",
        )


def _train(setup: TrainingSetup, run: Run, observer: EpochEvaluator, session: RankSession) -> None:
    config, task, world = setup.config, setup.task, session.world
    rank = world.rank
    keep_freed_memory()
    check_same_data(session, task.source)
    start_epoch, source_ranks = session.broadcast(None if rank else find_resume_point(run, config))
    directory = find_shared_checkpoint_dir(run, session, resumes=start_epoch > 0)
    run.rewind(start_epoch)
    mixer = make_mixer(
        torch.device(run.device), rank, world.size, setup.get_mixing, seed=config.seed
    )
    replica = Replica(task.make_model(config.seed), task.loss, run.device)
    trainer = setup.build_trainer(replica, mixer)
    if directory and start_epoch:
        trainer.load_state_dict(
            *load_checkpoint(directory / f"rank-{source_ranks[rank]}", start_epoch)
        )
    for event in train_replica_epochs(setup, rank, replica, trainer, mixer, start_epoch):
        if isinstance(event, int):
            epochs_done = event / setup.steps_per_epoch
            run.reporter.progress(epochs_done, config.epochs, f"step {event:,}")
            continue
        barrier(world)  # the previous epoch is now logged, so older checkpoints may be pruned
        if directory:
            save_checkpoint(directory / f"rank-{rank}", event.epoch + 1, *trainer.state_dict())
        _gather_and_log_epoch(event, replica.x, observer, world)
    barrier(world)


def _gather_and_log_epoch(
    finished: FinishedEpoch, x: Tensor, observer: EpochEvaluator, world: TorchrunWorld
) -> None:
    """Gather all replicas' parameters and reports on rank 0, which evaluates and logs the epoch."""
    parameters = gather_tensors(x.detach(), world)
    norms = gather_tensors(finished.norms_K, world)
    reports = gather_reports(asdict(finished.report), world)
    if world.rank == 0:
        observer.log_epoch(
            finished.epoch,
            [ReplicaEpochReport(**report | {"rank": rank}) for rank, report in enumerate(reports)],
            torch.stack(parameters).numpy(),
            torch.stack(norms).numpy(),
        )
