"""The epoch loop of all engines: load batches, train, checkpoint by time, and evaluate replicas.

Shape letters: N replicas in this process; K parameter tensors; S steps per epoch.
"""

from __future__ import annotations

import time
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from mlscale.core.seeding import derive_seed
from mlscale.decentral.exchange.graph_coordinator import GraphCoordinator
from mlscale.decentral.exchange.group import NcclMixer, is_equal_on_all_ranks
from mlscale.decentral.exchange.processes import ProcessMixer
from mlscale.decentral.graphs.function_schedule import FunctionSchedule
from mlscale.decentral.training.checkpoints import ReplicaCheckpoints, ResumePoint
from mlscale.decentral.training.randomness import seed_model_rngs
from mlscale.decentral.training.setup import TrainingSetup
from mlscale.decentral.training.trainer import Trainer
from mlscale.supervised.distributed.checkpoint_timer import CheckpointTimer
from mlscale.supervised.tasks.batch import Batch
from mlscale.supervised.tasks.evaluation import iter_evaluation
from mlscale.supervised.tasks.loader import BatchLoader


@dataclass(frozen=True, slots=True)
class ReplicaEpochReport:
    """One replica's statistics for an epoch.

    Attributes:
        loss: Mean training loss.
        score: Test accuracy as a fraction, or the test loss if the task has no accuracy. None if
            the replica was not evaluated.
        sent_bytes: Bytes sent during the epoch.
        waited_s: Seconds spent waiting for other ranks. None over NCCL, which does not block the
            process.
        seconds: Duration of the epoch, excluding evaluation.
    """

    rank: int
    loss: float
    score: float | None
    sent_bytes: float
    waited_s: float | None
    seconds: float


class TrainedEpoch(NamedTuple):
    """An epoch that has been trained, but not yet evaluated or saved.

    Attributes:
        epoch: The zero-based epoch.
        losses: Each replica's mean batch loss.
        norms: (K,) or (N, K) tensor norms before the last gossip round.
        seconds: Its duration.
    """

    epoch: int
    losses: list[float]
    norms: Tensor
    seconds: float


class EpochLoop:
    """Trains the replicas of this process. The engine evaluates, saves and logs each epoch.

    Args:
        setup: The task, data partition and graphs.
        trainer: Runs the steps.
        ranks: The ranks of the trainer's replicas.
        timer: Decides when to checkpoint within an epoch, and when to stop.
        checkpoints: Where to save, or None to save nothing.
    """

    def __init__(
        self,
        setup: TrainingSetup,
        trainer: Trainer,
        ranks: Sequence[int],
        timer: CheckpointTimer,
        checkpoints: ReplicaCheckpoints | None,
    ) -> None:
        self._setup = setup
        self.trainer = trainer
        self._ranks = ranks
        self._timer = timer
        self._checkpoints = checkpoints
        self._device = str(trainer.replicas.x.device)
        self._graphs: GraphCoordinator | None = None
        if isinstance(setup.topology, FunctionSchedule):
            self._graphs = GraphCoordinator(
                setup.topology,
                trainer.algorithm.mixer,
                self._is_equal_on_all_ranks,
                may_lose_ranks=setup.config.on_failure == "continue",
            )
        # The progress within the current epoch.
        self._losses_SN = torch.zeros(setup.steps_per_epoch, len(ranks), device=self._device)
        self._augment_rngs = [torch.Generator() for _ in ranks]
        self._seconds = 0.0
        self._batches: Iterator[list[Batch]] | None = None

    @property
    def step_number(self) -> int:
        """The number of finished steps."""
        return self.trainer.step_number

    def resume(self, checkpoints: ReplicaCheckpoints, point: ResumePoint) -> None:
        """Load the checkpoint of a resume point, if it has one."""
        if not point.has_checkpoint:
            return
        tensors, state = checkpoints.load(point)
        self.trainer.load_state_dict(tensors, state)
        if self._graphs is not None:
            self._graphs.load_state(state["graph"], self.trainer.step_number)
        if point.step is not None:
            self._load_progress(tensors)
            traffic = self.trainer.algorithm.mixer.traffic
            traffic.sent_bytes = state["sent_bytes"]
            traffic.waited_s = state["waited_s"]
            self._seconds = state["seconds"]

    def train(self) -> Generator[int | TrainedEpoch]:
        """Train until the last epoch or a stop request, yielding each step count and each epoch.

        Raises:
            DivergenceError: A loss is NaN or infinite.
            MissingRankError: Another replica exited or timed out.
        """
        setup = self._setup
        config = self._setup.config
        loader = BatchLoader(setup.task, self._device, config.loader_workers, keep_on_device=True)
        with loader:
            self._batches = None
            for epoch in range(self.step_number // setup.steps_per_epoch, config.epochs):
                trained = yield from self._train_epoch(epoch, loader)
                if trained is None:
                    return
                yield trained

    def evaluate(self, trained: TrainedEpoch) -> Generator[None, None, list[ReplicaEpochReport]]:
        """Evaluate the replicas that are due, yielding after each batch, and report on all."""
        setup = self._setup
        config = self._setup.config
        due = set(setup.get_evaluated_ranks(trained.epoch))
        if setup.mean_model_equals_replicas:
            due.clear()
        indices = [index for index, rank in enumerate(self._ranks) if rank in due]
        needed = {key: value for key, value in setup.task.metrics.items() if key == setup.score_key}
        seed = derive_seed(config.seed, "evaluation")
        with seed_model_rngs(seed, self._device), self.trainer.evaluation():
            metrics = yield from iter_evaluation(
                replace(setup.task, metrics=needed),
                [self.trainer.replicas.get_eval_model(index) for index in indices],
                self._device,
                dtype=config.dtype,
                loader_workers=config.loader_workers,
                is_final=False,  # the mean model decides whether the run has failed
            )
        scores = {k: values[setup.score_key] for k, values in zip(indices, metrics, strict=True)}
        mixer = self.trainer.algorithm.mixer
        waited_s = None if isinstance(mixer, NcclMixer) else mixer.traffic.waited_s
        totals = mixer.traffic.sent_bytes, waited_s, trained.seconds
        return [
            ReplicaEpochReport(rank, trained.losses[index], scores.get(index), *totals)
            for index, rank in enumerate(self._ranks)
        ]

    def save_epoch(self, trained: TrainedEpoch) -> None:
        """Save the checkpoint of an epoch. The previous epoch must have been logged."""
        if self._checkpoints is not None:
            tensors, state = self._collect_state()
            first_step = trained.epoch * self._setup.steps_per_epoch
            self._checkpoints.remove_steps(keep=range(first_step, self.step_number))
            self._checkpoints.save_epoch(
                trained.epoch + 1, {**tensors, "norms": trained.norms}, state
            )
        self._timer.mark_saved()

    def _train_epoch(
        self, epoch: int, loader: BatchLoader
    ) -> Generator[int, None, TrainedEpoch | None]:
        """Train the remaining steps of an epoch. Return None after a stop request."""
        setup = self._setup
        trainer = self.trainer
        num_steps = setup.steps_per_epoch
        first = trainer.step_number - epoch * num_steps
        if self._batches is None:
            self._batches = setup.load_batches(
                loader, self._ranks, trainer.step_number, self._augment_rngs
            )
        if not first:
            self._start_epoch(epoch)
        start_s = time.monotonic() - self._seconds
        for step in range(first, num_steps):
            decision = self._timer.poll(trainer.step_number)
            if decision.save and step > first:
                self._save_step(time.monotonic() - start_s)
            if decision.stop:
                return None
            step_batches = next(self._batches)
            if self._graphs is not None:
                self._graphs.schedule.advance(trainer.step_number)
                self._graphs.check_ranks_agree()
            lr = setup.get_lr(trainer.step_number)
            output = trainer.step(step_batches, lr, compute_norms=step == num_steps - 1)
            self._losses_SN[step] = output.loss
            yield trainer.step_number
        trainer.check_state()
        trainer.algorithm.wait()
        assert output.norms is not None  # noqa: S101 - the last step computes them
        if self._graphs is not None and self._graphs.needs_norms(trainer.step_number - 1):
            self._graphs.share_norms(trainer.step_number - 1, output.norms)
        losses = self._losses_SN.mean(dim=0).tolist()
        return TrainedEpoch(epoch, losses, output.norms, time.monotonic() - start_s)

    def _start_epoch(self, epoch: int) -> None:
        traffic = self.trainer.algorithm.mixer.traffic
        traffic.waited_s = self._seconds = 0.0
        if epoch:  # the first one includes what the algorithm's constructor has sent
            traffic.sent_bytes = 0.0
        for rank, rng in zip(self._ranks, self._augment_rngs, strict=True):
            rng.manual_seed(derive_seed(self._setup.config.seed, "augment", rank, epoch))

    def _save_step(self, seconds: float) -> None:
        if self._checkpoints is not None:
            self.trainer.check_state()
            tensors, state = self._collect_state()
            tensors |= self._collect_progress()
            traffic = self.trainer.algorithm.mixer.traffic
            progress: dict[str, Any] = {
                "sent_bytes": traffic.sent_bytes,
                "waited_s": traffic.waited_s,
                "seconds": seconds,
            }
            self._checkpoints.save_step(self.step_number, tensors, state | progress)
        self._timer.mark_saved()

    def _is_equal_on_all_ranks(self, value: int) -> bool:
        mixer = self.trainer.algorithm.mixer
        if not isinstance(mixer, ProcessMixer):  # simulated replicas share one schedule
            return True
        with mixer.monitor.watch():
            return is_equal_on_all_ranks(value, [mixer.group], self.trainer.replicas.x.device)

    def _collect_state(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the tensors and JSON state that every checkpoint has."""
        tensors, state = self.trainer.state_dict()
        if self._graphs is not None:
            state["graph"] = self._graphs.save_state(self.trainer.step_number)
        return tensors, state

    def _collect_progress(self) -> dict[str, Tensor]:
        """Return the tensors that describe the progress within the epoch."""
        rng_states = torch.stack([rng.get_state() for rng in self._augment_rngs])
        return {"epoch/losses": self._losses_SN, "epoch/augment": rng_states}

    def _load_progress(self, tensors: dict[str, Tensor]) -> None:
        self._losses_SN.copy_(tensors["epoch/losses"])
        for rng, rng_state in zip(self._augment_rngs, tensors["epoch/augment"], strict=True):
            rng.set_state(rng_state.clone())
