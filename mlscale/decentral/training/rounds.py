"""Training in rounds whose batches are assigned to replicas as training goes: `--round-seconds`."""

from __future__ import annotations

import time
from collections.abc import Generator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from mlscale.core.seeding import derive_seed
from mlscale.core.training.deferred import DeferredValues
from mlscale.decentral.algorithms.outer_sync import OuterSync
from mlscale.decentral.exchange.timed_rounds import gather_values
from mlscale.decentral.training.checkpoints import ReplicaCheckpoints, ResumePoint
from mlscale.decentral.training.epochs import EpochLoop, TrainedEpoch
from mlscale.decentral.training.round_schedule import Assignment, RoundSchedule
from mlscale.decentral.training.setup import TrainingSetup
from mlscale.decentral.training.trainer import Trainer
from mlscale.supervised.distributed.checkpoint_timer import CheckpointTimer
from mlscale.supervised.tasks.loader import BatchLoader, BatchRequest
from mlscale.supervised.training.sampler import EpochSampler


class RoundWork(NamedTuple):
    """The number of batches that a replica processed in a round, their total loss and the time."""

    num_batches: int = 0
    loss_sum: float = 0.0
    seconds: float = 0.0

    def get_speed(self, previous: float) -> float:
        """Return the batches per second, or the previous speed if there was no batch."""
        return self.num_batches / self.seconds if self.num_batches and self.seconds else previous


class RoundTrainer:
    """Trains one replica on its assignments.

    Attributes:
        sync: The trainer's algorithm. The caller ends its intervals.
        schedule: Tracks the processed batches.
    """

    def __init__(self, setup: TrainingSetup, trainer: Trainer) -> None:
        assert isinstance(trainer.algorithm, OuterSync)  # noqa: S101 - the config checks it
        config = setup.config
        self._setup = setup
        self._trainer = trainer
        self.sync = trainer.algorithm
        self.sync.is_automatic = False
        seconds = config.round_seconds and config.round_seconds / self.sync.intervals_per_round
        num_batches = config.gpus * setup.steps_per_epoch
        self.schedule = RoundSchedule(num_batches, setup.period_steps, seconds)
        self._sampler = EpochSampler(len(setup.task.train), derive_seed(config.seed, "rounds"))

    def train(self, assignment: Assignment, loader: BatchLoader) -> Generator[int, None, RoundWork]:
        """Process an assignment, yielding the estimated global step after each batch.

        Raises:
            DivergenceError: A loss or a parameter is NaN or infinite.
        """
        setup = self._setup
        schedule = self.schedule
        start_s = time.monotonic()
        first_index = schedule.epoch * len(schedule.is_done_B)
        num_done = schedule.num_done
        positions = assignment.batches_Q.tolist()
        last_index = first_index + len(schedule.is_done_B)
        losses = DeferredValues()
        batches = loader.iterate(map(self._make_request, positions))
        for position, batch in zip(positions, batches, strict=False):
            # A batch's augmentation and dropout do not depend on the replica that processes it.
            self.sync.step = first_index + position
            seed = derive_seed(setup.config.seed, "augment", self.sync.step)
            batch = setup.task.augment_batch(batch, torch.Generator().manual_seed(seed))
            step = min(num_done + len(losses) / assignment.fraction, last_index - 1)
            step /= setup.config.gpus
            losses.append(self._trainer.step([batch], setup.get_lr(step)).loss)
            yield int(step)
            if assignment.limit_s is not None and time.monotonic() - start_s >= assignment.limit_s:
                break
        self._trainer.check_state()
        loss_sum = float(torch.tensor(losses.tolist()).sum())
        return RoundWork(len(losses), loss_sum, time.monotonic() - start_s)

    def _make_request(self, position: int) -> BatchRequest:
        setup = self._setup
        start = self.schedule.epoch * len(setup.task.train) + position * setup.batch_size
        seed = derive_seed(setup.config.seed, "transforms", start)
        return BatchRequest(self._sampler.take(start, setup.batch_size), seed)


class TimedEpochLoop(EpochLoop):
    """The epoch loop of one replica whose rounds end after a fixed time. See `EpochLoop`."""

    def __init__(
        self,
        setup: TrainingSetup,
        trainer: Trainer,
        ranks: Sequence[int],
        timer: CheckpointTimer,
        checkpoints: ReplicaCheckpoints | None,
    ) -> None:
        super().__init__(setup, trainer, ranks, timer, checkpoints)
        self._rounds = RoundTrainer(setup, trainer)
        self._speeds = [0.0] * setup.config.gpus
        self._loss_sum = 0.0
        self._num_intervals = 0

    @property
    def step_number(self) -> int:
        """The mean number of steps per replica in the finished rounds."""
        return self._rounds.schedule.num_done // self._setup.config.gpus

    def resume(self, checkpoints: ReplicaCheckpoints, point: ResumePoint) -> None:
        """Load the checkpoint of a resume point, if it has one."""
        self._rounds.schedule.epoch = point.epoch
        super().resume(checkpoints, point)

    def _collect_progress(self) -> dict[str, Tensor]:
        return {
            "epoch/done": torch.from_numpy(self._rounds.schedule.is_done_B),
            "epoch/loss_sum": torch.tensor(self._loss_sum, dtype=torch.float64),
        }

    def _load_progress(self, tensors: dict[str, Tensor]) -> None:
        self._rounds.schedule.is_done_B[:] = tensors["epoch/done"].numpy()
        self._loss_sum = float(tensors["epoch/loss_sum"])

    def _train_epoch(
        self, epoch: int, loader: BatchLoader
    ) -> Generator[int, None, TrainedEpoch | None]:
        schedule = self._rounds.schedule
        replicas = self.trainer.replicas
        (rank,) = self._ranks
        if not schedule.is_done_B.any():
            self._start_epoch(epoch)
            self._loss_sum = 0.0
        start_s = time.monotonic() - self._seconds
        saved_step = self.step_number
        while not schedule.is_epoch_complete:
            decision = self._timer.poll(self._num_intervals)
            if decision.save and self.step_number > saved_step:
                saved_step = self.step_number
                self._save_step(time.monotonic() - start_s)
            if decision.stop:
                return None
            assignments = schedule.assign(self._speeds)
            own = yield from self._rounds.train(assignments[rank], loader)
            norms = replicas.layout.compute_norms(replicas.x.detach())
            self._end_interval(assignments, own)
        self._rounds.sync.wait()
        loss = self._loss_sum / len(schedule.is_done_B)
        schedule.start_next_epoch()
        return TrainedEpoch(epoch, [loss], norms, time.monotonic() - start_s)

    def _end_interval(self, assignments: Sequence[Assignment], own: RoundWork) -> None:
        """Exchange the replicas' numbers of batches, and advance the synchronization."""
        rows = gather_values(self._rounds.sync, own)
        work = [RoundWork(int(count), loss_sum, seconds) for count, loss_sum, seconds in rows]
        counts = [item.num_batches for item in work]
        self._rounds.sync.end_interval(own.num_batches, sum(counts))
        self._rounds.schedule.complete(assignments, counts)
        self._speeds = list(map(RoundWork.get_speed, work, self._speeds))
        self._loss_sum += sum(item.loss_sum for item in work)
        self._num_intervals += 1


def get_epoch_loop_type(setup: TrainingSetup) -> type[EpochLoop]:
    """Return the epoch loop for a replica that has its own process."""
    return TimedEpochLoop if setup.config.round_seconds else EpochLoop
