"""`--engine processes`: train each replica in its own local process.

Shape letters: N replicas; P parameters; K parameter tensors.
"""

from __future__ import annotations

import tempfile
import time
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.checkpoints import list_checkpoint_steps, load_checkpoint, save_checkpoint
from mlscale.core.config import from_dict, to_dict
from mlscale.core.distributed.local import (
    EpochCollector,
    EpochCounter,
    init_local_process_group,
    launch_local_ranks,
)
from mlscale.core.engine.jobs import Progress
from mlscale.core.errors import DivergenceError
from mlscale.core.safe_text import format_shell_command
from mlscale.decentral.exchange.group import make_mixer
from mlscale.decentral.exchange.processes import ProcessMixer
from mlscale.decentral.training.config import REPLICA_PRELOAD_MODULES, TrainConfig
from mlscale.decentral.training.observer import ReplicaEpochReport
from mlscale.decentral.training.replica import Replica, train_replica_epochs
from mlscale.decentral.training.setup import build_training_setup

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator, Mapping, Sequence

    from numpy.typing import NDArray

    from mlscale.core.engine.jobs import JobFailed, Record
    from mlscale.core.errors import WorkFailed
    from mlscale.core.runs import Run
    from mlscale.decentral.training.observer import EpochEvaluator
    from mlscale.decentral.training.setup import TrainingSetup

HEARTBEAT_INTERVAL_S = 0.5
WORKER_ENTRY_POINT = "mlscale.decentral.training.engines.processes:train_rank"


def train_in_processes(setup: TrainingSetup, run: Run, observer: EpochEvaluator) -> None:
    """Train each replica in its own process, resuming from the last common checkpoint.

    Raises:
        WorkFailed: A replica failed, exited or timed out. The checkpoints are kept.
    """
    config = setup.config
    start_epoch, source_ranks = find_resume_point(run, config)
    run.rewind(start_epoch)
    with tempfile.TemporaryDirectory(prefix="mlscale-") as directory:
        layout, shared_file = observer.mean_model.layout, Path(directory, "parameters")
        shared = SharedParameters(
            shared_file, config.gpus, layout.num_parameters, len(layout.names)
        )
        payloads = [
            {
                "config": to_dict(config),
                "shared_parameters": str(shared_file),
                "device": "cpu" if run.device == "cpu" else f"cuda:{rank}",
                "start_epoch": start_epoch,
                "source_rank": source_rank,
                "checkpoints": None if run.path is None else str(run.path / "checkpoints"),
            }
            for rank, source_rank in enumerate(source_ranks)
        ]
        launch_local_ranks(
            WORKER_ENTRY_POINT,
            payloads,
            ReplicaCollector(setup, run, observer, shared, Path(directory), start_epoch),
            timeout_s=config.silence_limit_s,
            preload=REPLICA_PRELOAD_MODULES,
        )


def find_resume_point(run: Run, config: TrainConfig) -> tuple[int, list[int]]:
    """Return the number of finished epochs, and for each replica the rank whose state it loads.

    A checkpoint is usable if its epoch was logged and all replicas have it. A replica that was
    dropped by `--on-failure continue` has no recent checkpoint, so it resumes as a copy of another.
    """
    ranks = list(range(config.gpus))
    if run.path is None or not run.records:
        return 0, ranks
    directory = run.path / "checkpoints"
    logged = set(range(1, len(run.records) + 1))
    saved = [
        logged.intersection(list_checkpoint_steps(directory / f"rank-{rank}")) for rank in ranks
    ]
    usable = set.intersection(*saved) or set.union(*saved)
    if not usable:
        run.note("restarting from scratch: there is no checkpoint")
        return 0, ranks
    start_epoch = max(usable)
    run.note(f"resuming from the checkpoint of epoch {start_epoch:,}")
    owners = [rank for rank in ranks if start_epoch in saved[rank]]
    for rank in set(ranks).difference(owners):
        run.note(f"rank {rank} was lost and resumes as a copy of rank {owners[0]}")
    return start_epoch, [rank if rank in owners else owners[0] for rank in ranks]


class ReplicaCollector(EpochCollector):
    """Collects the replicas' epoch reports, and implements `--on-failure continue`."""

    def __init__(
        self,
        setup: TrainingSetup,
        run: Run,
        observer: EpochEvaluator,
        shared: SharedParameters,
        directory: Path,
        start_epoch: int,
    ) -> None:
        super().__init__(directory, setup.config.gpus, start_epoch)
        self._setup, self._run, self._observer, self._shared = setup, run, observer, shared

    def show_progress(self, values: Mapping[str, Any]) -> None:
        """Update the progress display with the current training step."""
        epochs_done = values["step"] / self._setup.steps_per_epoch
        self._run.reporter.progress(
            epochs_done, self._setup.config.epochs, f"step {values['step']:,}"
        )

    def log_epoch(self, epoch: int, reports: Mapping[int, dict[str, Any]]) -> None:
        """Evaluate and log an epoch from the surviving replicas' reports and parameters."""
        x_NP, norms_NK = self._shared.read(list(reports))
        rank_reports = [ReplicaEpochReport(**report) for report in reports.values()]
        self._observer.log_epoch(epoch, rank_reports, x_NP, norms_NK)

    def continue_without(self, rank: int, event: JobFailed) -> bool:
        """Return whether training continues without a failed replica, and add a note if so."""
        survivors = self.alive - {rank}
        may_continue = self._setup.config.on_failure == "continue" and not self.starting
        if not may_continue or not survivors or isinstance(event.error, DivergenceError):
            return False
        self._run.note(
            f"rank {rank} failed in epoch {self.logged_epochs.count + 1}: {event.error.message}; "
            f"its neighbors add its mixing weight to their self-weights, and {len(survivors)} "
            "replicas continue"
        )
        return True

    def build_error(self, event: JobFailed) -> WorkFailed:
        """Build the error that ends the run, and add which checkpoint can be resumed."""
        error, num_epochs = super().build_error(event), self.logged_epochs.count
        status = "no epoch was finished"
        if num_epochs and self._run.path is not None:
            status = f"the checkpoint of epoch {num_epochs:,} is kept"
            resume = format_shell_command(["mlscale", "runs", "resume", self._run.path])
            error.hint = error.hint or f"resume with: {resume}"
        error.message += f"; {status}"
        error.args = (error.message,)
        return error


def train_rank(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress]:
    """Train one replica in a worker process, yielding epoch reports and heartbeats.

    Args:
        payload: The arguments from `train_in_processes` and `launch_local_ranks`.
        finished: Unused. The payload's "start_epoch" determines where training resumes.

    Raises:
        DivergenceError: The loss is NaN or infinite.
        MissingRankError: Another replica exited or timed out.
    """
    config = from_dict(TrainConfig, dict(payload["config"]), where="config")
    rank, num_ranks = int(payload["rank"]), config.gpus
    setup = build_training_setup(config)
    keep_freed_memory()
    device = torch.device(payload["device"])
    if device.type == "cuda":
        torch.cuda.set_device(device)

    should_stop = config.on_failure == "stop"
    init_local_process_group(
        payload, device.type, config.silence_limit_s, time_out_early=should_stop
    )
    mixer: ProcessMixer
    if should_stop:
        mixer = make_mixer(device, rank, num_ranks, setup.get_mixing, seed=config.seed)
    else:
        mixer = ProcessMixer(rank, num_ranks, setup.get_mixing, config.seed, tolerate_failures=True)

    last_heartbeat_s = -HEARTBEAT_INTERVAL_S
    for event in _train(setup, mixer, payload):
        if isinstance(event, dict):
            yield event
        elif time.monotonic() >= last_heartbeat_s + HEARTBEAT_INTERVAL_S:
            last_heartbeat_s = time.monotonic()
            yield Progress({"step": event})


def _train(
    setup: TrainingSetup, mixer: ProcessMixer, payload: Mapping[str, Any]
) -> Generator[Record | int]:
    """Train a replica, yielding each epoch's report and, in between, the current step."""
    config, task, rank = setup.config, setup.task, int(payload["rank"])
    device = str(payload["device"])
    replica = Replica(task.make_model(config.seed), task.loss, device)
    trainer = setup.build_trainer(replica, mixer)
    layout = replica.layout
    shared = SharedParameters(
        Path(payload["shared_parameters"]), config.gpus, layout.num_parameters, len(layout.names)
    )
    logged_epochs = EpochCounter(Path(payload["epoch_counter"]))
    directory = Path(payload["checkpoints"]) if payload["checkpoints"] else None
    start_epoch = int(payload["start_epoch"])
    if directory and start_epoch:
        trainer.load_state_dict(
            *load_checkpoint(directory / f"rank-{payload['source_rank']}", start_epoch)
        )
    yield trainer.step_number
    for event in train_replica_epochs(setup, rank, replica, trainer, mixer, start_epoch):
        if isinstance(event, int):
            yield event
            continue
        for _ in logged_epochs.wait_for(event.epoch):
            yield trainer.step_number
        if directory:
            save_checkpoint(directory / f"rank-{rank}", event.epoch + 1, *trainer.state_dict())
        shared.write(rank, replica.x.detach().cpu().numpy(), event.norms_K.cpu().numpy())
        yield {"epoch": event.epoch, **asdict(event.report)}
    # Do not exit while other ranks may still be receiving from this one.
    for _ in logged_epochs.wait_for(config.epochs):
        yield trainer.step_number


class SharedParameters:
    """All replicas' parameters and tensor norms at the end of an epoch, in a memory-mapped file.

    A replica writes an epoch only after the parent has read and logged the previous one. The file
    is created if it does not exist.
    """

    def __init__(self, path: Path, num_ranks: int, num_parameters: int, num_tensors: int) -> None:
        self._num_parameters = num_parameters
        shape = (num_ranks, num_parameters + num_tensors)
        self._rows = np.memmap(path, np.float32, "r+" if path.exists() else "w+", shape=shape)

    def write(self, rank: int, x_P: NDArray[np.float32], norms_K: NDArray[np.float32]) -> None:
        """Write a replica's parameters and tensor norms at the end of an epoch."""
        self._rows[rank, : self._num_parameters] = x_P
        self._rows[rank, self._num_parameters :] = norms_K

    def read(self, ranks: Sequence[int]) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
        """Return the parameters (N, P) and tensor norms (N, K) of the given ranks."""
        rows = np.array(self._rows[list(ranks)])
        return rows[:, : self._num_parameters], rows[:, self._num_parameters :]
