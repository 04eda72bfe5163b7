"""Launch one process per rank on this machine, and collect their per-epoch reports.

The ranks rendezvous through a file. The parent process is not a rank: it evaluates and logs each
epoch, and it reports the root cause when a rank fails.

Over NCCL, a rank that waits for another does not raise an error. It blocks without heartbeats until
torch's watchdog aborts it. Neither silence nor SIGABRT is then evidence against a rank.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch.distributed as dist

from mlscale.core.distributed.launch import get_backend, get_device_id
from mlscale.core.distributed.monitor import MissingRankError
from mlscale.core.distributed.network import use_loopback_interface
from mlscale.core.distributed.store import POLL_INTERVAL_S, TimeoutStore
from mlscale.core.engine.jobs import Job, JobEvent, JobFailed, JobProgressed, JobRecorded, Progress
from mlscale.core.engine.local import LocalEngine
from mlscale.core.engine.process import describe_exit
from mlscale.core.errors import DivergenceError, MlscaleError, UserError, WorkFailed
from mlscale.core.system.interrupts import defer_interrupts
from mlscale.core.system.native_output import discard_native_stdout
from mlscale.core.system.threads import poll_in_thread
from mlscale.supervised.distributed.checkpoint_timer import CheckpointTimer

GROUP_TIMEOUT_MARGIN_S = 5.0
"""The process group times out this long before the heartbeat, to identify the stalled rank."""
EPOCH_POLL_INTERVAL_S = 0.01
HEARTBEAT_INTERVAL_S = 0.5
STOP_REQUEST_FILE = "stop-requested"
STOP_REQUEST_WAIT_S = 3.0
"""How long a rank that received SIGTERM waits to learn whether its parent received it too."""
NCCL_MARKER_FILE = "uses-nccl"
"""Exists once a rank has begun to join an NCCL process group with other ranks."""


def launch_local_ranks(
    entry_point: str,
    payloads: Sequence[Mapping[str, Any]],
    collector: EpochCollector,
    *,
    timeout_s: float,
    preload: tuple[str, ...],
    on_interrupt: Callable[[], None] | None = None,
) -> None:
    """Run one worker process per rank, and pass their events to the collector until all exit.

    Args:
        entry_point: The worker function, as "module:function". It yields one record per epoch,
            with the key "epoch", and `Progress` heartbeats in between.
        payloads: Each rank's JSON arguments. "rank", "world_size", "rendezvous" and
            "epoch_counter" are added.
        collector: Receives the events of all ranks.
        timeout_s: Heartbeat timeout of each worker.
        preload: Modules to import once, before the workers are forked.
        on_interrupt: Makes the first Ctrl-C a stop request to the ranks' checkpoint timers (see
            `make_local_checkpoint_timer`), and is called at that time. Default: Ctrl-C kills them.

    Raises:
        UserError: A rank raised one.
        WorkFailed: A rank failed, exited or timed out.
    """
    counter_file = collector.logged_epochs.path
    common = {
        "world_size": len(payloads),
        "rendezvous": str(counter_file.with_name("rendezvous")),
        "epoch_counter": str(counter_file),
    }
    jobs = [
        Job(collector.describe_rank(rank), {**payload, **common, "rank": rank})
        for rank, payload in enumerate(payloads)
    ]
    engine = LocalEngine(
        num_workers=len(jobs), max_attempts=1, heartbeat_timeout_s=timeout_s, preload=preload
    )
    with contextlib.closing(engine.run(entry_point, jobs, {})) as events:
        if on_interrupt is None:
            collector.collect(events)
        else:
            _collect_until_stopped(events, collector, on_interrupt)


def _collect_until_stopped(
    events: Iterable[JobEvent], collector: EpochCollector, on_interrupt: Callable[[], None]
) -> None:
    """Collect the ranks' events. Once all ranks train, Ctrl-C asks them to save and exit."""
    stop_request = collector.logged_epochs.path.with_name(STOP_REQUEST_FILE)
    interrupts = None
    stopped = set()
    is_reported = False

    def forward_interrupts() -> Iterator[JobEvent]:
        nonlocal interrupts, is_reported
        for event in events:
            if isinstance(event, JobProgressed) and event.values.get("stopped"):
                stopped.add(event.job.payload["rank"])
            else:
                yield event
            if interrupts is None and not collector.starting:
                interrupts = stack.enter_context(defer_interrupts(stop_request.touch))
            if interrupts is not None and interrupts.pending and not is_reported:
                is_reported = True
                on_interrupt()
            if collector.alive <= stopped:
                return

    with contextlib.ExitStack() as stack:
        try:
            collector.collect(forward_interrupts())
        except WorkFailed:
            # A job scheduler signals every process, so this may not be a failure of the rank.
            if interrupts is None or not interrupts.pending:
                raise


def make_local_checkpoint_timer(
    payload: Mapping[str, Any], every_s: float, timeout_s: float
) -> CheckpointTimer:
    """Build the checkpoint timer of a worker of `launch_local_ranks`."""
    rendezvous = Path(payload["rendezvous"])
    store = dist.FileStore(str(rendezvous.with_name("checkpoint-decisions")), payload["world_size"])  # type: ignore[attr-defined]
    stop_request = rendezvous.with_name(STOP_REQUEST_FILE)
    if multiprocessing.parent_process() is not None:
        signal.signal(signal.SIGTERM, lambda *_: _terminate_unless_stopping(stop_request))
    return CheckpointTimer(every_s, TimeoutStore(store, timeout_s).set_default, stop_request.exists)


def _terminate_unless_stopping(stop_request: Path) -> None:
    """Handle SIGTERM in a rank: survive to save a checkpoint if the whole job was signaled."""
    deadline_s = time.monotonic() + STOP_REQUEST_WAIT_S
    while not stop_request.exists():
        if time.monotonic() >= deadline_s:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)
        time.sleep(EPOCH_POLL_INTERVAL_S)


def wait_until_all_stop() -> Iterator[Progress]:
    """After a stop decision, keep this rank's connections open until the parent ends all ranks."""
    while True:
        yield Progress({"stopped": True})
        time.sleep(HEARTBEAT_INTERVAL_S)


def call_with_heartbeats[T](function: Callable[[], T]) -> Generator[None, None, T]:
    """Call a slow function, such as loading a dataset, in a thread while yielding heartbeats."""
    return poll_in_thread(function, HEARTBEAT_INTERVAL_S)


def wait_until_all_loaded(payload: Mapping[str, Any]) -> Iterator[None]:
    """Wait with heartbeats for the other ranks, since the rendezvous that follows has a deadline.

    This needs none: the parent ends all ranks if one of them exits or stops its heartbeats.
    """
    rendezvous = Path(payload["rendezvous"])
    markers = [rendezvous.with_name(f"loaded-{rank}") for rank in range(payload["world_size"])]
    markers[payload["rank"]].touch()
    yield
    while not all(marker.exists() for marker in markers):
        time.sleep(POLL_INTERVAL_S)
        yield


def init_local_process_group(
    payload: Mapping[str, Any], device: str, timeout_s: float, *, time_out_early: bool = True
) -> None:
    """Initialize the default process group in a worker of `launch_local_ranks`.

    Args:
        payload: The worker's arguments.
        device: The device of this rank, which selects the backend.
        timeout_s: The heartbeat timeout.
        time_out_early: Whether the process group times out before the heartbeat does. Otherwise
            a rank that waits for a stalled peer can itself be reported as stalled.
    """
    margin_s = min(GROUP_TIMEOUT_MARGIN_S, timeout_s / 2) if time_out_early else 0.0
    backend = get_backend(device)
    if "nccl" in backend and payload["world_size"] > 1:
        Path(payload["rendezvous"]).with_name(NCCL_MARKER_FILE).touch()
    use_loopback_interface()
    with discard_native_stdout():
        dist.init_process_group(
            backend,
            init_method=f"file://{payload['rendezvous']}",
            rank=payload["rank"],
            world_size=payload["world_size"],
            timeout=timedelta(seconds=timeout_s - margin_s),
            device_id=get_device_id(device),
        )


class EpochCounter:
    """The number of epochs that the parent has logged, which is the size of a shared file.

    A rank saves an epoch only after the previous epoch is logged. Saving prunes old checkpoints,
    so a rank that ran further ahead could delete one that the parent still needs.

    The file is neither kept open nor mapped, because Windows could then not delete it.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        path.touch()

    @property
    def count(self) -> int:
        """The number of logged epochs."""
        return self.path.stat().st_size

    @count.setter
    def count(self, num_epochs: int) -> None:
        os.truncate(self.path, num_epochs)

    def wait_for(self, num_epochs: int) -> Iterator[None]:
        """Wait until `num_epochs` are logged, yielding regularly to allow heartbeats."""
        while self.count < num_epochs:
            yield
            time.sleep(EPOCH_POLL_INTERVAL_S)


class EpochCollector(ABC):
    """Collects the ranks' reports in the parent process, and logs each epoch once it is complete.

    Args:
        directory: A temporary directory for the files that the processes share.
        world_size: The number of ranks.
        start_epoch: The number of epochs that were finished before this launch.

    Attributes:
        logged_epochs: The number of logged epochs, shared with the ranks.
        alive: The ranks that have not failed.
        starting: The ranks that have not sent a heartbeat since the rendezvous.
    """

    def __init__(self, directory: Path, world_size: int, start_epoch: int) -> None:
        self.logged_epochs = EpochCounter(directory / "logged-epochs")
        self.logged_epochs.count = start_epoch
        self.alive = set(range(world_size))
        self.starting = set(range(world_size))
        self._reports: dict[int, dict[int, dict[str, Any]]] = {}

    @abstractmethod
    def show_progress(self, values: Mapping[str, Any]) -> None:
        """Display a heartbeat of the lowest surviving rank."""

    @abstractmethod
    def log_epoch(self, epoch: int, reports: Mapping[int, dict[str, Any]]) -> None:
        """Evaluate and log an epoch, given the surviving ranks' reports in rank order."""

    def describe_rank(self, rank: int) -> str:
        """Return the name of a rank in error messages."""
        return f"rank {rank}"

    def continue_without(self, rank: int, event: JobFailed) -> bool:
        """Return whether training continues without a failed rank. By default it does not."""
        return False

    def build_error(self, event: JobFailed) -> MlscaleError:
        """Build the error that ends the run, with the failed rank's name and traceback."""
        cause = event.error
        if self._may_have_waited_in_nccl(event):
            symptom = "stopped responding" if event.has_timed_out else "was aborted"
            return WorkFailed(
                f"a process {symptom}; over NCCL, that also happens to processes that wait for "
                "another, so the one at fault is unknown",
                "see torch's messages, and set NCCL_DEBUG=INFO for more; if a step is slow, raise "
                "timeout in a --config file",
            )
        if not isinstance(cause, MissingRankError):
            message = f"{event.job.key}: {cause.message}"
        elif cause.rank is None:
            message = cause.message
        else:
            message = cause.describe(self.describe_rank(cause.rank))
        error: MlscaleError
        if isinstance(cause, UserError):
            error = UserError(message, cause.hint)
        elif isinstance(cause, DivergenceError):
            error = DivergenceError(message, cause.hint)
        else:
            error = WorkFailed(message, cause.hint)
        error.worker_traceback = event.traceback
        return error

    def _may_have_waited_in_nccl(self, event: JobFailed) -> bool:
        is_aborted = event.exit_reason == describe_exit(-signal.SIGABRT)
        marker = self.logged_epochs.path.with_name(NCCL_MARKER_FILE)
        return (is_aborted or event.has_timed_out) and marker.exists()

    def collect(self, events: Iterable[JobEvent]) -> None:
        """Process the ranks' events until all ranks have exited.

        Raises:
            UserError: A rank raised one, and training cannot continue without it.
            WorkFailed: A rank failed, and training cannot continue without it.
        """
        secondary_error = None
        for event in events:
            rank = event.job.payload["rank"]
            if isinstance(event, JobRecorded):
                report: dict[str, Any] = dict(event.record)
                self._reports.setdefault(report.pop("epoch"), {})[rank] = report
            elif isinstance(event, JobProgressed):
                self.starting.discard(rank)
                if rank == min(self.alive):
                    self.show_progress(event.values)
            elif isinstance(event, JobFailed):
                if isinstance(event.error, MissingRankError):
                    # The missing rank's own failure, if it arrives, has the root cause.
                    secondary_error = secondary_error or self.build_error(event)
                elif self.continue_without(rank, event):
                    self.alive.discard(rank)
                else:
                    raise self.build_error(event)
            self._log_complete_epochs()
        if secondary_error is not None:
            raise secondary_error

    def _log_complete_epochs(self) -> None:
        while self.alive <= self._reports.get(epoch := self.logged_epochs.count, {}).keys():
            reports = self._reports.pop(epoch)
            self.log_epoch(epoch, {rank: reports[rank] for rank in sorted(self.alive)})
            self.logged_epochs.count = epoch + 1
