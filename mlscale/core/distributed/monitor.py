"""Detect which rank has exited or timed out when an exchange fails.

A rank that times out stops, and its neighbors then miss it in turn. So each rank that stops writes
a report to the process group's store. The rank without a report, or with the fewest exchanges
started, is the one that all others were waiting for.

A rank that waits in NCCL writes no report, because torch's watchdog aborts it instead of raising.
With NCCL, a rank is therefore named only if all others have reported.
"""

from __future__ import annotations

import contextlib
import json
import re
import secrets
import time
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from mlscale.core.distributed.store import (
    POLL_INTERVAL_S,
    POST_FAILURE_STORE_TIMEOUT_S,
    TimeoutStore,
)
from mlscale.core.errors import WorkFailed, summarize_error

if TYPE_CHECKING:
    from torch._C._distributed_c10d import Store

FAILURE_REPORT_KEY_PREFIX = "mlscale/gave-up"
TRANSPORT_ERROR_PATTERN = re.compile("gloo|NCCL|Connection (closed|reset)|ProcessGroup")
"""Matches torch's errors about a failed exchange, which have no exception type of their own."""
TIMEOUT_ERROR_PATTERN = re.compile("timed? ?out", re.IGNORECASE)
"""Matches the timeout errors of the torch.distributed backends, and no other errors."""
TIMEOUT_REPORT_GRACE_S = 5.0
"""Wait for other ranks' timeout reports. Their waits started within one step of this rank's."""
LAST_TIMEOUT_REPORT_GRACE_S = 1.0
"""Shorter wait for the last report: once all other ranks have reported, that rank is stalled."""
CLOSED_CONNECTION_GRACE_S = 1.0
"""Wait for a peer's report: a rank that times out closes its connections before it reports."""

_report_prefix: str | None = FAILURE_REPORT_KEY_PREFIX
"""Key prefix of the reports. None while the ranks agree on a new one."""


def is_transport_error(error: RuntimeError) -> bool:
    """Return whether an error comes from a failed exchange between ranks."""
    return TRANSPORT_ERROR_PATTERN.search(str(error)) is not None


def uses_nccl() -> bool:
    """Return whether the default process group has an NCCL backend."""
    return dist.is_initialized() and "nccl" in dist.get_backend_config()


class MissingRankError(WorkFailed):
    """Communication failed because another rank exited or timed out.

    Attributes:
        rank: The missing rank, or None if it is unknown.

    Example:
        >>> from mlscale.core.distributed import LostRankError, MissingRankError
        >>> try:
        ...     raise LostRankError(3)  # as `Gossip.step` does if rank 3 has crashed
        ... except MissingRankError as error:
        ...     print("restart rank", error.rank)
        restart rank 3
    """

    def __init__(self, rank: int | None) -> None:
        self.rank = rank
        super().__init__(self.describe("another rank" if rank is None else f"rank {rank}"))

    def describe(self, rank_name: str) -> str:
        """Return the error message, given the name of the missing rank."""
        raise NotImplementedError

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle with the rank, since it is raised in one process and reported in another."""
        return type(self), (self.rank,), {"hint": self.hint}


class LostRankError(MissingRankError):
    """Another rank's process has exited.

    Example:
        >>> from mlscale.core.distributed import LostRankError
        >>> LostRankError(3).message
        'rank 3 has exited'
    """

    def describe(self, rank_name: str) -> str:
        """Return the error message, given the name of the missing rank."""
        return f"{rank_name} has exited"


class LateRankError(MissingRankError):
    """Another rank is alive but sent nothing within the process group's timeout.

    Example:
        >>> from mlscale.core.distributed import LateRankError
        >>> LateRankError(3).message
        'rank 3 timed out: it did not respond within the process group timeout'
    """

    def describe(self, rank_name: str) -> str:
        """Return the error message, given the name of the missing rank."""
        return f"{rank_name} timed out: it did not respond within the process group timeout"


class RankMonitor:
    """Identifies the rank that caused a failed collective or point-to-point operation.

    Attributes:
        num_exchanges: The number of exchanges that this rank has started.
        timeout_hint: The hint to attach to a `LateRankError`.
        check_cause: Called first after a failure. It raises if it knows another cause.
        add_context: Called with the error, to which it may add what this rank was doing.
    """

    def __init__(self, rank: int, num_ranks: int) -> None:
        self._rank = rank
        self._ranks = range(num_ranks)
        self.num_exchanges = 0
        self.timeout_hint: str | None = None
        self.check_cause: Callable[[], None] = lambda: None
        self.add_context: Callable[[MissingRankError], None] = lambda _error: None

    def renew_report_keys(self, device: torch.device) -> None:
        """Agree on new store keys for the reports of all monitors. All ranks must call this.

        A process group that the user has initialized shares its store with earlier attempts of
        the torchrun launch, whose reports would name the wrong rank.

        Args:
            device: A device whose tensors the default process group supports.

        Raises:
            MissingRankError: A rank has exited or timed out.
        """
        global _report_prefix
        _report_prefix = None
        nonce = torch.tensor([secrets.randbits(62)], device=device)
        with self.watch():
            dist.all_reduce(nonce, op=dist.ReduceOp.MAX)
        _report_prefix = f"{FAILURE_REPORT_KEY_PREFIX}/{int(nonce)}"

    @contextlib.contextmanager
    def watch(self) -> Iterator[None]:
        """Convert a failed collective in the block to an error that names the missing rank.

        Raises:
            MissingRankError: A rank has exited or timed out.
        """
        try:
            yield
        except RuntimeError as error:
            raise self.diagnose(error) from None

    def diagnose(self, error: RuntimeError, peer: int | None = None) -> MissingRankError:
        """Identify the missing rank after a failed exchange.

        Args:
            error: The error that torch.distributed raised.
            peer: The other rank of a point-to-point operation, or None for a collective.
        """
        self.check_cause()
        is_nccl_error = "NCCL" in str(error)
        # Any rank of an NCCL communicator can make it fail, including this one.
        missing = self._diagnose(error, None if is_nccl_error else peer)
        if isinstance(missing, LateRankError):
            missing.hint = self.timeout_hint
        elif is_nccl_error:
            missing.hint = f"torch reported: {summarize_error(error)}"
        self.add_context(missing)
        return missing

    def _diagnose(self, error: RuntimeError, peer: int | None) -> MissingRankError:
        is_late = has_waited = TIMEOUT_ERROR_PATTERN.search(str(error)) is not None
        default_store = _get_default_store()
        if default_store is None or _report_prefix is None:
            return LateRankError(peer) if is_late else LostRankError(peer)
        store = TimeoutStore(default_store, POST_FAILURE_STORE_TIMEOUT_S)
        try:
            if not is_late:
                ranks = self._ranks if peer is None else [peer]
                reports = self._collect_reports(store, ranks, CLOSED_CONNECTION_GRACE_S, 1).values()
                lost = next((item["lost"] for item in reports if "lost" in item), peer)
                is_late = any("begun" in report for report in reports)
            if not is_late:
                self._write_report(store, {"lost": lost})
                return LostRankError(lost)
            self._write_report(store, {"begun": self.num_exchanges, "has_waited": has_waited})
            by_rank = self._collect_reports(
                store, self._ranks, TIMEOUT_REPORT_GRACE_S, len(self._ranks)
            )
        except RuntimeError:  # the store is unreachable
            return LateRankError(peer) if is_late else LostRankError(peer)
        if uses_nccl() and len(by_rank) < len(self._ranks) - 1:
            return LateRankError(None)
        return LateRankError(_find_straggler(self._ranks, by_rank, peer))

    def _write_report(self, store: TimeoutStore, report: dict[str, int | None]) -> None:
        store.set(f"{_report_prefix}/{self._rank}", json.dumps(report))

    def _collect_reports(
        self, store: TimeoutStore, ranks: Iterable[int], grace_s: float, num_expected: int
    ) -> dict[int, dict[str, Any]]:
        """Return the reports by rank, once `num_expected` have arrived or the grace period ends."""
        reports: dict[int, dict[str, Any]] = {}
        deadline_s = time.monotonic() + grace_s
        while True:
            for rank in ranks:
                if rank not in reports and (report := store.get(f"{_report_prefix}/{rank}")):
                    reports[rank] = json.loads(report)
            if len(reports) == num_expected - 1 > 0:
                deadline_s = min(deadline_s, time.monotonic() + LAST_TIMEOUT_REPORT_GRACE_S)
            if len(reports) >= num_expected or time.monotonic() >= deadline_s:
                return reports
            time.sleep(POLL_INTERVAL_S)


def _find_straggler(
    ranks: Iterable[int], reports: dict[int, dict[str, Any]], peer: int | None
) -> int | None:
    """Return the straggler: a rank without a report, or else the one with the fewest exchanges.

    On a tie, it is the rank that arrived after the others had already timed out.
    """
    silent = [rank for rank in ranks if rank not in reports]
    if silent:
        return silent[0]
    progress = {
        rank: (report["begun"], report["has_waited"])
        for rank, report in reports.items()
        if "begun" in report
    }
    slowest = min(progress, key=lambda rank: progress[rank])
    return slowest if progress[slowest] < max(progress.values()) else peer


def _get_default_store() -> Store | None:
    """Return the default process group's rendezvous store, or None if it is unavailable."""
    try:
        store: Store = dist.distributed_c10d._get_default_store()
    except (AttributeError, ValueError):  # a private torch API, which may be renamed
        return None
    return store
