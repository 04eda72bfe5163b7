"""Failure reporting for gossip in a subgroup of the default process group."""

from __future__ import annotations

from mlscale.core.distributed.monitor import (
    TIMEOUT_ERROR_PATTERN,
    LateRankError,
    LostRankError,
    MissingRankError,
    RankMonitor,
)


class SubgroupMonitor(RankMonitor):
    """Names the peer of a failed exchange, without tracing the failure to its first rank.

    Ranks outside the subgroup, or blocked in one of FSDP's collectives, would write no report.
    """

    def _diagnose(self, error: RuntimeError, peer: int | None) -> MissingRankError:
        """Return the error for a failed exchange with a global rank, or a failed collective."""
        if TIMEOUT_ERROR_PATTERN.search(str(error)) is None:
            return LostRankError(peer)
        return LateRankError(peer)
