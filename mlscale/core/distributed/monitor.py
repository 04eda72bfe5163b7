"""Detect which rank has exited or timed out when an exchange fails.

A rank that times out stops, and its neighbors then miss it in turn. So each rank that stops writes
a report to the process group's store. The rank without a report, or with the fewest exchanges
started, is the one that all others were waiting for.
"""

from __future__ import annotations

import contextlib
import json
import re
import secrets
import time
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from mlscale.core.distributed.store import FAILURE_TIMEOUT_S, POLL_INTERVAL_S, BoundedStore
from mlscale.core.errors import WorkFailed

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from torch._C._distributed_c10d import Store

KEY = "mlscale/gave-up"
TRANSPORT_ERROR = re.compile("gloo|NCCL|Connection (closed|reset)|ProcessGroup")
"""Matches torch's errors about a failed exchange, which have no exception type of their own."""
TIMED_OUT = re.compile("timed? ?out", re.IGNORECASE)
"""What torch's backends say of a wait that took too long, and of nothing else."""
GRACE_S = 5.0
"""Others give up about when this rank does: their waits began within a step of each other."""
LAST_GRACE_S = 1.0
"""The last one has no longer, when all others have given up: it is the one that is late."""
CLOSED_GRACE_S = 1.0
"""A rank that gives up closes its connections a moment before it can report."""

_report_prefix: str | None = KEY
"""Key prefix of the reports. None while the ranks agree on a new one."""


def is_transport_error(error: RuntimeError) -> bool:
    """Return whether an error comes from a failed exchange between ranks."""
    return TRANSPORT_ERROR.search(str(error)) is not None


class MissingRankError(WorkFailed):
    """Nothing came from another rank.

    Args:
        rank: Which; None where only that one of all is missing.

    Attributes:
        rank: The missing rank, or None if it is unknown.
        said: What is the matter with that rank.
    """

    def __init__(self, rank: int | None) -> None:
        self.rank = rank
        self.said = self.describe("another rank" if rank is None else f"rank {rank}")
        super().__init__(self.said)

    def describe(self, which: str) -> str:
        """Return the error message, given the name of the missing rank."""
        raise NotImplementedError

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle with the rank, since it is raised in one process and reported in another."""
        return type(self), (self.rank,), {"hint": self.hint}


class LostRankError(MissingRankError):
    """Another rank is gone: its process has ended."""

    def describe(self, which: str) -> str:
        """Return the error message, given the name of the missing rank."""
        return f"{which} is gone"


class LateRankError(MissingRankError):
    """Another rank is there, and sent nothing for as long as the process group waits."""

    def describe(self, which: str) -> str:
        """Return the error message, given the name of the missing rank."""
        return f"{which} is late: the others waited for it until the time limit"


class RankMonitor:
    """Finds out which rank all wait for.

    Args:
        rank: The own.
        num_ranks: N.

    Attributes:
        begun: Exchanges that this rank has begun.
        late_hint: What to do about ranks that are late.
    """

    def __init__(self, rank: int, num_ranks: int) -> None:
        self._rank, self._all = rank, range(num_ranks)
        self.begun = 0
        self.late_hint: str | None = None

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
        with self.watching():
            dist.all_reduce(nonce, op=dist.ReduceOp.MAX)
        _report_prefix = f"{KEY}/{int(nonce)}"

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Say who is missing where an exchange of all ranks in the block fails.

        Raises:
            MissingRankError: A rank is gone or late.
        """
        try:
            yield
        except RuntimeError as error:
            raise self.missing(error) from None

    def missing(self, error: RuntimeError, peer: int | None = None) -> MissingRankError:
        """Return who is missing after an exchange has failed.

        Args:
            error: What torch says of it.
            peer: With whom it was; None for all.
        """
        missing = self._missing(error, peer)
        if isinstance(missing, LateRankError):
            missing.hint = self.late_hint
        return missing

    def _missing(self, error: RuntimeError, peer: int | None) -> MissingRankError:
        is_late = has_waited = TIMED_OUT.search(str(error)) is not None
        default_store = _store()
        if default_store is None or _report_prefix is None:
            return LateRankError(peer) if is_late else LostRankError(peer)
        store = BoundedStore(default_store, FAILURE_TIMEOUT_S)
        try:
            if not is_late:
                ranks = self._all if peer is None else [peer]
                reports = self._collect(store, ranks, CLOSED_GRACE_S, 1).values()
                lost = next((item["lost"] for item in reports if "lost" in item), peer)
                is_late = any("begun" in report for report in reports)
            if not is_late:
                self._report(store, {"lost": lost})
                return LostRankError(lost)
            self._report(store, {"begun": self.begun, "has_waited": has_waited})
            by_rank = self._collect(store, self._all, GRACE_S, len(self._all))
        except RuntimeError:  # the store is unreachable
            return LateRankError(peer) if is_late else LostRankError(peer)
        return LateRankError(_last(self._all, by_rank, peer))

    def _report(self, store: BoundedStore, report: dict[str, int | None]) -> None:
        store.set(f"{_report_prefix}/{self._rank}", json.dumps(report))

    def _collect(
        self, store: BoundedStore, ranks: Iterable[int], grace_s: float, enough: int
    ) -> dict[int, dict[str, Any]]:
        """Return the reports by rank, once there are enough or the grace period has ended."""
        reports: dict[int, dict[str, Any]] = {}
        until_s = time.monotonic() + grace_s
        while True:
            for rank in ranks:
                if rank not in reports and (report := store.get(f"{_report_prefix}/{rank}")):
                    reports[rank] = json.loads(report)
            if len(reports) == enough - 1 > 0:
                until_s = min(until_s, time.monotonic() + LAST_GRACE_S)
            if len(reports) >= enough or time.monotonic() >= until_s:
                return reports
            time.sleep(POLL_INTERVAL_S)


def _last(ranks: Iterable[int], reports: dict[int, dict[str, Any]], peer: int | None) -> int | None:
    """Return who is behind all others: who reported nothing, else who began the least.

    Of those that began as few, it is who came when the others had waited until the time limit.
    """
    silent = [rank for rank in ranks if rank not in reports]
    if silent:
        return silent[0]
    begun = {
        rank: (one["begun"], one["has_waited"]) for rank, one in reports.items() if "begun" in one
    }
    fewest = min(begun, key=lambda rank: begun[rank])
    return fewest if begun[fewest] < max(begun.values()) else peer


def _store() -> Store | None:
    """Return the store that the process group met by; None without one."""
    try:
        store: Store = dist.distributed_c10d._get_default_store()
    except (AttributeError, ValueError):  # torch keeps it to itself and may rename it
        return None
    return store
