"""`--engine processes`: a process on this machine for each replica.

Shape letters: N replicas; P parameters; K parameter tensors.
"""

from __future__ import annotations

import contextlib
import tempfile
import time
from dataclasses import asdict
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import torch.distributed as dist

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.checkpoints import checkpoint_steps, load_checkpoint, save_checkpoint
from mlscale.core.config import from_dict, to_dict
from mlscale.core.distributed import MissingRankError, backend_for
from mlscale.core.engine.jobs import Failed, Job, Progress, Progressed, Recorded
from mlscale.core.engine.local import LocalEngine
from mlscale.core.errors import WorkFailed
from mlscale.core.native_output import discard_native_stdout
from mlscale.core.safe_text import command_line
from mlscale.decentral.exchange.group import make_mixer
from mlscale.decentral.exchange.processes import ProcessMixer
from mlscale.decentral.training.config import REPLICA_MODULES, TrainConfig
from mlscale.decentral.training.observer import RankReport
from mlscale.decentral.training.replica import Replica, replica_epochs
from mlscale.decentral.training.setup import make_setup
from mlscale.decentral.training.trainer import Diverged

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator, Mapping, Sequence

    from numpy.typing import NDArray

    from mlscale.core.engine.jobs import Event, Record
    from mlscale.core.runs import Run
    from mlscale.decentral.training.observer import Observer
    from mlscale.decentral.training.setup import Setup

SIGN_EVERY_S = 0.5
PAUSE_S = 0.01
GIVES_UP_AHEAD_S = 5.0
"""Enough to find out who is late."""
WORK = "mlscale.decentral.training.engines.processes:train_rank"


def train_in_processes(setup: Setup, run: Run, observer: Observer) -> None:
    """Train a process for each replica, from the last checkpoint that all have.

    Raises:
        WorkFailed: A replica failed or is gone; the checkpoints are kept.
    """
    # Resume from the last checkpoint that all replicas have.
    config = setup.config
    first, loads = starting_point(run, config)
    run.rewind(first)
    with tempfile.TemporaryDirectory(prefix="mlscale-") as folder:
        layout = observer.mean_model.layout
        shared = SharedRows(
            Path(folder, "shared"), config.gpus, layout.num_parameters, len(layout.names)
        )
        shared.num_logged = first

        # A job for each replica; the processes meet by a file.
        jobs = [
            Job(
                f"rank-{rank}",
                {
                    "config": to_dict(config),
                    "rank": rank,
                    "meeting": str(Path(folder, "meeting")),
                    "shared": str(Path(folder, "shared")),
                    "device": "cpu" if run.device == "cpu" else f"cuda:{rank}",
                    "first": first,
                    "loads": loads[rank],
                    "checkpoints": None if run.path is None else str(run.path / "checkpoints"),
                },
            )
            for rank in range(config.gpus)
        ]
        engine = LocalEngine(
            num_workers=config.gpus,
            max_attempts=1,
            silence_limit_s=config.silence_limit_s,
            preload=REPLICA_MODULES,
        )

        # Measure and log each epoch that all have reported.
        with contextlib.closing(engine.run(WORK, jobs, {})) as events:
            _Collector(setup, run, observer, shared, first).follow(events)


def starting_point(run: Run, config: TrainConfig) -> tuple[int, list[int]]:
    """Return how many epochs are done, and whose checkpoint each replica resumes from.

    A checkpoint counts when its epoch was logged and all replicas have it. A replica that the run
    had continued without has none so late, and starts again as a copy of another.
    """
    ranks = list(range(config.gpus))
    if run.path is None or not run.records:
        return 0, ranks
    folder = run.path / "checkpoints"
    logged = range(1, len(run.records) + 1)
    kept = [set(logged).intersection(checkpoint_steps(folder / f"rank-{rank}")) for rank in ranks]
    usable = set.intersection(*kept) or set.union(*kept)
    if not usable:
        run.note("starts again: there is no checkpoint")
        return 0, ranks
    first = max(usable)
    run.note(f"resumes from the checkpoint of epoch {first:,}")
    owners = [rank for rank in ranks if first in kept[rank]]
    for rank in set(ranks).difference(owners):
        run.note(f"rank {rank} was lost and resumes as a copy of rank {owners[0]}")
    return first, [rank if rank in owners else owners[0] for rank in ranks]


class _Collector:
    """Takes in what replicas report, and has an epoch measured when all have."""

    def __init__(
        self, setup: Setup, run: Run, observer: Observer, shared: SharedRows, first: int
    ) -> None:
        self._setup, self._run, self._observer, self._shared = setup, run, observer, shared
        self._epoch = first
        self._alive = set(range(setup.config.gpus))
        self._expected = set(self._alive)  # until each has met the others
        self._reports: dict[int, dict[int, RankReport]] = {}
        self._noticed: WorkFailed | None = None

    def follow(self, events: Iterator[Event]) -> None:
        """Take in everything to the end.

        Raises:
            WorkFailed: A replica failed or is gone, and the others do not continue without it.
        """
        for event in events:
            rank = int(event.job.key.removeprefix("rank-"))
            if isinstance(event, Recorded):
                values: dict[str, Any] = dict(event.record)
                epoch = values.pop("epoch")
                self._reports.setdefault(epoch, {})[rank] = RankReport(**values)
                self._measure()
            elif isinstance(event, Progressed):
                self._expected.discard(rank)
                if rank == min(self._alive):
                    self._show(event.values["step"])
            elif isinstance(event, Failed):
                self._lose(rank, event)
        if self._noticed is not None:
            raise self._noticed

    def _show(self, step: Any) -> None:
        done = step / self._setup.steps_per_epoch
        self._run.reporter.progress(done, self._setup.config.epochs, f"step {step:,}")

    def _measure(self) -> None:
        """Have the epochs measured that all replicas left have reported."""
        while self._alive <= self._reports.get(self._epoch, {}).keys():
            reports = self._reports.pop(self._epoch)
            ranks = sorted(self._alive)
            x_NP, norms_NK = self._shared.read(ranks)
            self._observer.take(self._epoch, [reports[rank] for rank in ranks], x_NP, norms_NK)
            self._epoch += 1
            self._shared.num_logged = self._epoch

    def _lose(self, rank: int, event: Failed) -> None:
        """Continue without a replica, or raise why it failed."""
        if isinstance(event.error, MissingRankError):  # the end of the lost one itself says why
            self._noticed = self._noticed or self._failure(rank, event)
            return
        others = self._alive - {rank}
        may_continue = self._setup.config.on_failure == "continue" and not self._expected
        if not may_continue or not others or isinstance(event.error, Diverged):
            raise self._failure(rank, event)
        self._alive = others
        self._run.note(
            f"rank {rank} is gone in epoch {self._epoch + 1}: {event.error.message}; its "
            f"neighbours give its weight to their own, and {len(others)} replicas continue"
        )
        self._measure()

    def _failure(self, rank: int, event: Failed) -> WorkFailed:
        kept, hint = "no epoch was finished", event.error.hint
        if self._epoch and self._run.path is not None:
            kept = f"the checkpoint of epoch {self._epoch:,} is kept"
            resume = command_line(["mlscale", "runs", "resume", self._run.path])
            hint = hint or f"resume with: {resume}"
        who = "" if isinstance(event.error, MissingRankError) else f"rank {rank}: "
        error = WorkFailed(f"{who}{event.error.message}; {kept}", hint)
        error.worker_traceback = event.traceback
        return error


def train_rank(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress]:
    """Train one replica and yield a report for each epoch, and between them how far it is.

    Args:
        payload: config, rank, meeting (the file that processes meet by), shared, device, first
            (the epoch to begin with), loads (whose checkpoint of it) and checkpoints (the run's
            folder of them, or None).
        finished: Not used: `first` says where to begin.

    Raises:
        Diverged: A loss is NaN or infinite.
        MissingRankError: Another replica is gone or late.
    """
    config = from_dict(TrainConfig, dict(payload["config"]), where="config")
    rank, num_ranks = int(payload["rank"]), config.gpus
    setup = make_setup(config)
    keep_freed_memory()
    device = torch.device(payload["device"])
    if device.type == "cuda":
        torch.cuda.set_device(device)

    # Meet the others. Who waits for a silent rank gives up before it is itself taken for silent.
    ahead_s = 0.0
    if config.on_failure == "stop":
        ahead_s = min(GIVES_UP_AHEAD_S, config.silence_limit_s / 2)
    with discard_native_stdout():
        dist.init_process_group(
            backend_for(device.type),
            init_method=f"file://{payload['meeting']}",
            rank=rank,
            world_size=num_ranks,
            timeout=timedelta(seconds=config.silence_limit_s - ahead_s),
        )
    if config.on_failure == "continue":
        mixer = ProcessMixer(rank, num_ranks, setup.round_at, config.seed, goes_on=True)
    else:
        mixer = make_mixer(device, rank, num_ranks, setup.round_at, seed=config.seed)

    # Train, with a report for each epoch and a sign of life now and then.
    said_s = -SIGN_EVERY_S
    for said in _train(setup, mixer, payload):
        if isinstance(said, dict):
            yield said
        elif time.monotonic() >= said_s + SIGN_EVERY_S:
            said_s = time.monotonic()
            yield Progress({"step": said})


def _train(
    setup: Setup, mixer: ProcessMixer, payload: Mapping[str, Any]
) -> Generator[Record | int]:
    """Yield reports, and between them the steps taken so far as often as there is time to."""
    config, task, rank = setup.config, setup.task, int(payload["rank"])
    device = str(payload["device"])
    replica = Replica(task.make_model(config.seed), task.loss, device)
    trainer = setup.trainer(replica, mixer)
    layout = replica.layout
    shared = SharedRows(
        Path(payload["shared"]), config.gpus, layout.num_parameters, len(layout.names)
    )
    folder = Path(payload["checkpoints"]) if payload["checkpoints"] else None
    first = int(payload["first"])
    if folder and first:
        trainer.load(*load_checkpoint(folder / f"rank-{payload['loads']}", first))
    yield trainer.step_number
    for said in replica_epochs(setup, rank, replica, trainer, mixer, first):
        if isinstance(said, int):
            yield said
            continue
        yield from _until_logged(shared, said.epoch, trainer.step_number)
        if folder:
            save_checkpoint(folder / f"rank-{rank}", said.epoch + 1, *trainer.saved())
        shared.write(rank, replica.x.detach().cpu().numpy(), said.norms_K.cpu().numpy())
        yield {"epoch": said.epoch, **asdict(said.report)}
    # Others may still have to read what this one sent.
    yield from _until_logged(shared, config.epochs, trainer.step_number)


def _until_logged(shared: SharedRows, epochs: int, step: int) -> Iterator[int]:
    """Wait until the caller has logged so many epochs, with signs of life."""
    while shared.num_logged < epochs:
        yield step
        time.sleep(PAUSE_S)


class SharedRows:
    """Parameters of all replicas at the end of an epoch, in a file that all processes map.

    A replica writes an epoch when all before it were read and logged, so none is ever more than
    one epoch ahead of the log.

    Args:
        path: Of the file; made when it is not there.
        num_ranks: N.
        num_parameters: P.
        num_tensors: K.
    """

    def __init__(self, path: Path, num_ranks: int, num_parameters: int, num_tensors: int) -> None:
        mode: Any = "r+" if path.exists() else "w+"
        self._num_parameters = num_parameters
        self._logged_1 = np.memmap(path.with_suffix(".logged"), np.int64, mode, shape=(1,))
        shape = (num_ranks, num_parameters + num_tensors)
        self._rows = np.memmap(path, np.float32, mode, shape=shape)

    @property
    def num_logged(self) -> int:
        """Epochs that the caller has read and logged."""
        return int(self._logged_1[0])

    @num_logged.setter
    def num_logged(self, epochs: int) -> None:
        self._logged_1[0] = epochs

    def write(self, rank: int, x_P: NDArray[np.float32], norms_K: NDArray[np.float32]) -> None:
        """Write a replica's parameters and norms at the end of an epoch."""
        self._rows[rank, : self._num_parameters] = x_P
        self._rows[rank, self._num_parameters :] = norms_K

    def read(self, ranks: Sequence[int]) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
        """Return the parameters (N, P) and norms (N, K) that some replicas have written."""
        rows = np.array(self._rows[list(ranks)])
        return rows[:, : self._num_parameters], rows[:, self._num_parameters :]
