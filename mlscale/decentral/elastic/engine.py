"""`mlscale decentral train --elastic`: this process is one replica, which may leave and rejoin."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import DivergenceError, WorkFailed
from mlscale.core.resources.allocator import keep_freed_memory
from mlscale.core.runs.run import Run
from mlscale.core.system.interrupts import defer_interrupts
from mlscale.decentral.elastic.addresses import parse_coordinator
from mlscale.decentral.elastic.membership import PEER_TIMEOUT_FRACTION, Membership, host_coordinator
from mlscale.decentral.elastic.peers import PeerGroup
from mlscale.decentral.elastic.replica import ElasticReplica
from mlscale.decentral.elastic.synchronizer import Synchronizer
from mlscale.decentral.elastic.watchdog import Watchdog
from mlscale.decentral.training.setup import TrainingSetup
from mlscale.supervised.tasks.loader import BatchLoader

if TYPE_CHECKING:
    from mlscale.decentral.training.observer import EpochEvaluator

RESUME_HINT = (
    "repeat the command with the same --out on each machine; to continue alone, add "
    "--min-replicas 1 and set --coordinator to this machine's --address"
)


class ElasticEngine:
    """Trains this machine's replica of an elastic run."""

    def __init__(self, setup: TrainingSetup, run: Run, observer: EpochEvaluator) -> None:
        self._setup = setup
        self._run = run
        self._replica = ElasticReplica(setup, run, observer)
        self._num_reported_changes = 0

    @property
    def membership_changes(self) -> list[dict[str, Any]]:
        """The rows of the result's `membership` table."""
        return self._replica.state.progress.changes

    def describe_state(self) -> dict[str, Any]:
        """Return the protocol entries that are equal on all replicas of a complete run."""
        state = self._replica.state
        return {"rounds": state.progress.round, "outer_parameters_sha256": state.hash_parameters()}

    def train(self) -> None:
        """Join the run, and train until it is complete.

        Raises:
            UserError: The address is not local, or this replica differs from the run.
            WorkFailed: The coordinator or too many replicas were lost. A checkpoint was saved.
            KeyboardInterrupt: Ctrl-C or a termination signal. A checkpoint was saved.
        """
        replica = self._replica
        keep_freed_memory()
        replica.resume()
        self._num_reported_changes = len(self.membership_changes)
        limit_s = PEER_TIMEOUT_FRACTION * self._setup.config.timeout
        self._run.reporter = watchdog = Watchdog(self._run.reporter, limit_s)
        with defer_interrupts() as interrupts:

            def check_interrupt() -> None:
                watchdog.mark_progress()
                if interrupts.pending:
                    raise KeyboardInterrupt

            try:
                if not replica.is_finished:
                    self._train_rounds(check_interrupt, watchdog)
            except DivergenceError:
                raise
            except (KeyboardInterrupt, WorkFailed) as error:
                replica.save()
                if isinstance(error, WorkFailed) and self._run.path is not None:
                    number = replica.state.progress.round
                    message = f"{error.message}; the checkpoint of round {number:,} is kept"
                    raise WorkFailed(message, error.hint or RESUME_HINT) from None
                raise
            finally:
                self._run.reporter = watchdog.reporter
        replica.load_final_model()

    def _train_rounds(self, check_interrupt: Callable[[], None], watchdog: Watchdog) -> None:
        setup = self._setup
        run = self._run
        replica = self._replica
        config = setup.config
        timeout_s = setup.config.timeout
        coordinator = parse_coordinator(config.coordinator or "")
        address = config.address or ""
        peers = PeerGroup(
            address, PEER_TIMEOUT_FRACTION * timeout_s, replica.traffic, check_interrupt
        )
        replica.rounds.sync.exchange.peers = peers
        with contextlib.ExitStack() as stack:
            if stack.enter_context(host_coordinator(coordinator, address, timeout_s)):
                run.reporter.note(f"this replica hosts the coordinator at {coordinator}")
            membership = Membership(coordinator, address, check_interrupt, watchdog.is_stalled)
            stack.callback(membership.close)
            synchronizer = Synchronizer(setup, run, replica, membership, peers, check_interrupt)
            loader = stack.enter_context(BatchLoader(setup.task, run.device, config.loader_workers))
            is_complete = False
            while not is_complete:
                replica.finish_round()
                watchdog.mark_progress()
                was_member = membership.replica_id in replica.state.progress.speeds
                work = replica.train_round(membership.replica_id, loader, check_interrupt)
                start_s = time.monotonic()
                is_complete = synchronizer.end_round(work)
                replica.traffic.waited_s += time.monotonic() - start_s
                if not was_member:
                    replica.start_clock()
                self._report_changes()
            replica.save()

    def _report_changes(self) -> None:
        for change in self.membership_changes[self._num_reported_changes :]:
            events = [f"{name} {event}" for event in ("left", "joined") for name in change[event]]
            self._run.reporter.note(
                f"after round {change['round']:,}: {', '.join(events)}; replicas: "
                f"{change['replicas']}"
            )
        self._num_reported_changes = len(self.membership_changes)
