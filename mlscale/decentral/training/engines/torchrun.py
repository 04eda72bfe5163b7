"""Training under torchrun: each process is a replica, and rank 0 logs what all report.

Shape letters: N replicas; P parameters; K parameter tensors.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.checkpoints import load_checkpoint, save_checkpoint
from mlscale.core.devices import own_device
from mlscale.core.distributed import RankMonitor, join_world
from mlscale.core.distributed.agreement import ANY_PATH, get_shared_settings
from mlscale.core.errors import UserError
from mlscale.core.shared_run import check_same_data, explain_failures, shared_checkpoints
from mlscale.decentral.exchange.group import make_mixer
from mlscale.decentral.training.engines.processes import starting_point
from mlscale.decentral.training.observer import RankReport
from mlscale.decentral.training.replica import Replica, replica_epochs

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from torch import Tensor

    from mlscale.core.distributed import Session
    from mlscale.core.runs import Run
    from mlscale.core.torchrun import World
    from mlscale.decentral.training.config import TrainConfig
    from mlscale.decentral.training.observer import Observer
    from mlscale.decentral.training.replica import FinishedEpoch
    from mlscale.decentral.training.setup import Setup


def join_replicas(config: TrainConfig, world: World) -> AbstractContextManager[Session]:
    """Return the context in which this process is one replica of a torchrun launch."""

    def choose_device() -> str:
        check_world(config, world)
        return choose_own_device(config, world)

    graph = f"file:{ANY_PATH}" if config.graph.startswith("file:") else config.graph
    return join_world(
        world,
        "decentral.train",
        get_shared_settings(config, graph=graph),
        choose_device=choose_device,
        timeout_s=config.silence_limit_s,
    )


def train_together(setup: Setup, run: Run, observer: Observer, *, session: Session) -> None:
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


def check_world(config: TrainConfig, world: World) -> None:
    """Refuse settings that torchrun decides.

    Raises:
        UserError: Another number of replicas, a simulation or --on-failure continue is asked for.
    """
    if config.gpus != world.size:
        raise UserError(
            f"--gpus {config.gpus} is not the {world.size} processes that torchrun has started",
            "leave --gpus out: each process is a replica",
        )
    if config.engine == "simulate":
        raise UserError("a simulation is one process", "leave torchrun or --engine simulate out")
    if config.on_failure == "continue":
        raise UserError(
            "torchrun ends all processes when one is gone, so none can continue",
            "leave --on-failure out, and give --out DIR for a restart to resume from",
        )


def choose_own_device(config: TrainConfig, world: World) -> str:
    """Return where this process could compute: "cpu" where its machine has no GPU for each.

    Raises:
        UserError: GPUs are asked for by name and are too few, or one of them is named.
    """
    is_short = torch.cuda.is_available() and torch.cuda.device_count() < world.local_size
    device = own_device("cpu" if config.device == "auto" and is_short else config.device, world)
    return device if device.startswith("cuda") else "cpu"


def _train(setup: Setup, run: Run, observer: Observer, session: Session) -> None:
    config, task, world = setup.config, setup.task, session.world
    rank = world.rank
    keep_freed_memory()
    check_same_data(session, task.source)
    first, loads = session.broadcast(None if rank else starting_point(run, config))
    folder = shared_checkpoints(run, session, resumes=first > 0)
    run.rewind(first)
    mixer = make_mixer(torch.device(run.device), rank, world.size, setup.round_at, seed=config.seed)
    replica = Replica(task.make_model(config.seed), task.loss, run.device)
    trainer = setup.trainer(replica, mixer)
    if folder and first:
        trainer.load(*load_checkpoint(folder / f"rank-{loads[rank]}", first))
    for said in replica_epochs(setup, rank, replica, trainer, mixer, first):
        if isinstance(said, int):
            done = said / setup.steps_per_epoch
            run.reporter.progress(done, config.epochs, f"step {said:,}")
            continue
        _all_ready()  # the epoch before is logged, so that its checkpoint may be removed
        if folder:
            save_checkpoint(folder / f"rank-{rank}", said.epoch + 1, *trainer.saved())
        _hand_in(said, replica.x, observer, world)
    _all_ready()


def _hand_in(finished: FinishedEpoch, x: Tensor, observer: Observer, world: World) -> None:
    """Let rank 0 have what all ranks report of an epoch, and measure it there."""
    report = finished.report
    accuracy = math.nan if report.accuracy is None else report.accuracy
    numbers = [report.loss, accuracy, report.sent_bytes, report.waited_s, report.seconds]
    x_NP = _gathered(x.detach(), world)
    norms_NK = _gathered(finished.norms_K, world)
    numbers_N5 = _gathered(torch.tensor(numbers, dtype=torch.float64), world)
    if world.rank == 0:
        reports = [
            RankReport(rank, loss, None if math.isnan(right) else right, sent, waited, seconds)
            for rank, (loss, right, sent, waited, seconds) in enumerate(
                torch.stack(numbers_N5).tolist()
            )
        ]
        observer.take(
            finished.epoch,
            reports,
            torch.stack(x_NP).numpy(),
            torch.stack(norms_NK).numpy(),
        )


def _gathered(values: Tensor, world: World) -> list[Tensor]:
    """Return the values of all ranks on rank 0, over the CPU; nothing elsewhere."""
    values = values.cpu()
    rows = [torch.empty_like(values) for _ in range(world.size)] if world.rank == 0 else None
    _collective(dist.gather, values, rows, dst=0)
    return rows or []


def _all_ready() -> None:
    """Wait for all ranks."""
    _collective(dist.all_reduce, torch.zeros(1))


def _collective(operation: Any, *values: Any, **options: Any) -> None:
    """Run an operation that all ranks take part in.

    Raises:
        MissingRankError: One of them is gone or late.
    """
    with RankMonitor(dist.get_rank(), dist.get_world_size()).watching():
        operation(*values, **options)
