"""`--engine processes`: train each replica in its own local process.

The parent process evaluates the mean model of an epoch from the replicas' checkpoints, while they
train the next epoch. With an adapter, it delegates that to a replica, which has the frozen weights.
"""

from __future__ import annotations

import functools
import json
import tempfile
import time
from collections.abc import Generator, Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch

from mlscale.core.config.serialization import from_dict, to_dict
from mlscale.core.engine.jobs import JobFailed, Progress, Record
from mlscale.core.errors import DivergenceError, MlscaleError
from mlscale.core.resources.allocator import keep_freed_memory
from mlscale.core.resources.devices import activate_device, set_torch_threads
from mlscale.core.resources.limits import count_usable_cpus
from mlscale.core.runs.run import Run
from mlscale.core.user_code.trust import format_resume_command
from mlscale.decentral.exchange.group import make_mixer
from mlscale.decentral.exchange.processes import ProcessMixer
from mlscale.decentral.training.checkpoints import (
    INTERRUPT_NOTE,
    ReplicaCheckpoints,
    ResumePoint,
    find_resume_point,
    remove_step_checkpoints,
    rewind_to_resume_point,
)
from mlscale.decentral.training.config import TrainConfig, list_preloaded_modules
from mlscale.decentral.training.engines.delegation import (
    MeanModelDelegate,
    read_export,
    request_evaluation,
)
from mlscale.decentral.training.epochs import EpochLoop, ReplicaEpochReport
from mlscale.decentral.training.factory import build_rank_trainer
from mlscale.decentral.training.mean_model import read_epoch_states
from mlscale.decentral.training.observer import EpochEvaluator
from mlscale.decentral.training.rounds import get_epoch_loop_type
from mlscale.decentral.training.setup import TrainingSetup, build_training_setup
from mlscale.decentral.training.source_checkpoints import choose_initial_checkpoints
from mlscale.supervised.distributed.local import (
    HEARTBEAT_INTERVAL_S,
    EpochCollector,
    EpochCounter,
    call_with_heartbeats,
    init_local_process_group,
    launch_local_ranks,
    make_local_checkpoint_timer,
    wait_until_all_loaded,
    wait_until_all_stop,
)
from mlscale.supervised.distributed.tensor_specs import check_same_tensors
from mlscale.supervised.tasks.base import ModelLoader

WORKER_ENTRY_POINT = "mlscale.decentral.training.engines.processes:train_rank"
SLOW_LOADING_FRACTION = 0.05
"""If the parent needs this fraction of the heartbeat timeout to load the task, all ranks together
might exceed the timeout."""


def train_in_processes(
    setup: TrainingSetup, run: Run, observer: EpochEvaluator, gpus: Sequence[str] = ()
) -> None:
    """Train each replica in its own process, resuming from the last common checkpoint.

    Args:
        setup: The task, data partition and graphs.
        run: Receives the checkpoints, and names the device type.
        observer: Evaluates and logs each epoch.
        gpus: The replicas' GPUs, unless the run uses the CPU. Default: the first ones.

    Raises:
        WorkFailed: A replica failed, exited or timed out. The checkpoints are kept.
        KeyboardInterrupt: Ctrl-C or SIGTERM. The replicas have saved a common step.
    """
    config = setup.config
    resumes = find_resume_point(run, config.gpus, setup.steps_per_epoch).has_checkpoint
    initial_checkpoints = choose_initial_checkpoints(config, resumes=resumes)
    point = rewind_to_resume_point(run, config.gpus, setup.steps_per_epoch)
    gpus = gpus or [f"cuda:{rank}" for rank in range(config.gpus)]
    # Windows cannot delete a checkpoint that the traceback of a failed evaluation keeps mapped.
    with tempfile.TemporaryDirectory(prefix="mlscale-", ignore_cleanup_errors=True) as directory:
        root = (run.path or Path(directory)) / "checkpoints"
        payloads = [
            {
                "config": to_dict(config),
                "device": "cpu" if run.device == "cpu" else gpus[rank],
                "loads_slowly": setup.load_s > SLOW_LOADING_FRACTION * config.timeout,
                "measures_initial_loss": observer.delegates_initial_loss and rank == 0,
                "resume_point": point._asdict(),
                "initial_checkpoints": [str(path.absolute()) for path in initial_checkpoints],
                "parameters": observer.mean_model.parameter_specs,
                "checkpoints": str(root.absolute()),
            }
            for rank in range(config.gpus)
        ]
        launch_local_ranks(
            WORKER_ENTRY_POINT,
            payloads,
            ReplicaCollector(setup, run, observer, root, Path(directory), point.epoch),
            timeout_s=config.timeout,
            preload=list_preloaded_modules(config),
            on_interrupt=functools.partial(run.reporter.note, INTERRUPT_NOTE) if run.path else None,
        )
    remove_step_checkpoints(run, config.gpus)


class ReplicaCollector(EpochCollector):
    """Collects the replicas' epoch reports, and implements `--on-failure continue`."""

    def __init__(
        self,
        setup: TrainingSetup,
        run: Run,
        observer: EpochEvaluator,
        checkpoint_root: Path,
        directory: Path,
        start_epoch: int,
    ) -> None:
        super().__init__(directory, setup.config.gpus, start_epoch)
        self._setup = setup
        self._run = run
        self._observer = observer
        self._checkpoint_root = checkpoint_root
        self._directory = directory
        self._requested: tuple[int, list[int]] | None = None
        self._notes: set[str] = set()

    def show_progress(self, values: Mapping[str, Any]) -> None:
        """Update the progress display with the current training step."""
        self._observer.initial_loss.read(self._directory)
        epochs_done = values["step"] / self._setup.steps_per_epoch
        is_evaluating = self._requested and self._requested[0] == self.logged_epochs.count
        text = "evaluating" if is_evaluating else f"step {values['step']:,}"
        self._run.reporter.progress(epochs_done, self._setup.config.epochs, text)

    def log_epoch(self, epoch: int, reports: Mapping[int, dict[str, Any]]) -> None:
        """Evaluate and log an epoch from the surviving replicas' reports and parameters."""
        states = read_epoch_states(self._checkpoint_root, reports, epoch)
        mean = json.loads(reports[min(reports)].pop("mean_model", "null"))
        rank_reports = [ReplicaEpochReport(**report) for report in reports.values()]
        norms_NK = torch.stack(states.read("norms")).numpy()
        if mean is not None:
            for note in sorted(set(mean["notes"]) - self._notes):
                self._notes.add(note)
                self._run.note(note)
            self._observer.write_record(
                epoch, rank_reports, mean["metrics"], mean["distance"], norms_NK
            )
            self._observer.final_files = read_export(self._directory, mean["files"])
            return
        set_torch_threads(self._count_evaluation_threads(epoch))
        try:
            self._observer.log_epoch(epoch, rank_reports, states, norms_NK)
        finally:
            set_torch_threads()

    def _log_complete_epochs(self) -> None:
        """With an adapter, first have a replica evaluate the mean model of the survivors."""
        epoch = self.logged_epochs.count
        ranks = sorted(self.alive)
        reports = self._reports.get(epoch, {})
        is_due = self._setup.task.shares_frozen_weights and self.alive <= reports.keys()
        if (
            not is_due
            or json.loads(reports[ranks[0]].get("mean_model", "{}")).get("ranks") == ranks
        ):
            super()._log_complete_epochs()
        elif self._requested != (epoch, ranks):
            self._requested = epoch, ranks
            request_evaluation(
                self._directory, epoch, ranks, is_final=self._observer.is_final(epoch)
            )

    def _count_evaluation_threads(self, epoch: int) -> int:
        """After the last epoch, a custom model is evaluated on the idle replicas' cores."""
        config = self._setup.config
        is_last = epoch + 1 == config.epochs
        return (
            min(config.gpus, count_usable_cpus()) if is_last and self._setup.task.is_custom else 1
        )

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

    def build_error(self, event: JobFailed) -> MlscaleError:
        """Build the error that ends the run, and add which checkpoint can be resumed."""
        error = super().build_error(event)
        config = self._setup.config
        point = find_resume_point(self._run, config.gpus, self._setup.steps_per_epoch)
        status = "no epoch was finished"
        if point.has_checkpoint and self._run.path is not None:
            status = f"the checkpoint of {point.describe()} is kept"
            resume = format_resume_command(self._run.path, to_dict(config))
            error.hint = error.hint or f"resume with: {resume}"
        error.message += f"; {status}"
        error.args = (error.message,)
        return error


def train_rank(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Train one replica in a worker process, yielding epoch reports and heartbeats.

    Args:
        payload: The arguments from `train_in_processes` and `launch_local_ranks`.
        finished: Unused. The payload's "resume_point" determines where training resumes.

    Raises:
        DivergenceError: The loss is NaN or infinite.
        MissingRankError: Another replica exited or timed out.
    """
    config = from_dict(TrainConfig, dict(payload["config"]), where="config")
    if payload["loads_slowly"]:
        setup = yield from call_with_heartbeats(functools.partial(build_training_setup, config))
    else:  # a dataset may hold resources that belong to one thread, such as SQLite connections
        setup = build_training_setup(config)
    logged_epochs = EpochCounter(Path(payload["epoch_counter"]))
    delegate = None
    if (models := setup.task.causal_models) is not None and models.shares_weights:
        device = payload["device"]
        root = Path(payload["checkpoints"])
        yield from call_with_heartbeats(functools.partial(_load_frozen_weights, models, device))
        delegate = MeanModelDelegate(
            setup, payload["rank"], device, logged_epochs.path.parent, root
        )
        if payload["measures_initial_loss"]:
            yield from delegate.evaluate_initial_weights()
    yield from wait_until_all_loaded(payload)
    loop = _start_replica(setup, payload)
    num_reported = logged_epochs.count
    last_heartbeat_s = -config.timeout
    for event in _train(setup, loop, logged_epochs, delegate):
        if isinstance(event, dict):
            num_reported += "mean_model" not in event
            yield event
            continue
        # The parent reads nothing while it evaluates, and a full pipe would block this rank.
        is_parent_busy = delegate is None and logged_epochs.count < num_reported
        interval_s = config.timeout / 4 if is_parent_busy else HEARTBEAT_INTERVAL_S
        if time.monotonic() >= last_heartbeat_s + interval_s:
            last_heartbeat_s = time.monotonic()
            yield Progress({"step": loop.step_number})
    if num_reported < config.epochs:
        yield from wait_until_all_stop()


def _load_frozen_weights(models: ModelLoader, device: str) -> None:
    activate_device(device)  # the current device is a setting of each thread
    models.load_shared_base(device)


def _start_replica(setup: TrainingSetup, payload: Mapping[str, Any]) -> EpochLoop:
    """Join the process group, build the replica, and load its checkpoint."""
    config = setup.config
    rank = int(payload["rank"])
    keep_freed_memory()
    device = torch.device(payload["device"])
    if device.type == "cuda":
        torch.cuda.set_device(device)
    should_stop = config.on_failure == "stop"
    init_local_process_group(payload, str(device), config.timeout, time_out_early=should_stop)
    mixer: ProcessMixer
    if should_stop:
        mixer = make_mixer(device, rank, config.gpus, setup.get_mixing, seed=config.seed)
    else:
        mixer = ProcessMixer(
            rank, config.gpus, setup.get_mixing, config.seed, tolerate_failures=True
        )
    initial_checkpoints = [Path(name) for name in payload["initial_checkpoints"]]
    trainer = build_rank_trainer(setup, rank, mixer, str(device), initial_checkpoints)
    specs = [payload["parameters"], trainer.parameter_specs]
    check_same_tensors(specs, ["the main process", f"rank {rank}"])
    timer = make_local_checkpoint_timer(payload, config.checkpoint_every_s, config.timeout)
    root = Path(payload["checkpoints"])
    point = ResumePoint(**payload["resume_point"])
    loop = get_epoch_loop_type(setup)(setup, trainer, [rank], timer, ReplicaCheckpoints(root, rank))
    loop.resume(ReplicaCheckpoints(root, point.source_ranks[rank]), point)
    return loop


def _train(
    setup: TrainingSetup,
    loop: EpochLoop,
    logged_epochs: EpochCounter,
    delegate: MeanModelDelegate | None,
) -> Generator[Record | None]:
    """Train a replica, yielding each epoch's report and, in between, None as a sign of progress."""
    yield None
    for event in loop.train():
        if isinstance(event, int):
            yield None
            continue
        (report,) = yield from loop.evaluate(event)
        yield from logged_epochs.wait_for(event.epoch)
        loop.save_epoch(event)
        record = {"epoch": event.epoch, **asdict(report)}
        yield record
        if delegate is not None:
            for _ in logged_epochs.wait_for(event.epoch + 1):
                mean = yield from delegate.poll()
                yield None if mean is None else record | {"mean_model": json.dumps(mean)}
        # A rank must not exit while others may still receive from it. Nor may it wait in a gossip
        # round, which has a timeout, for a rank that is evaluated while this one is not.
        is_last = event.epoch + 1 == setup.config.epochs
        if is_last or 0 < len(setup.get_evaluated_ranks(event.epoch)) < setup.config.gpus:
            yield from logged_epochs.wait_for(event.epoch + 1)
