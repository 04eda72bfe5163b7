"""Rendezvous, agreement and failure detection for synchronous training over torch.distributed."""

from mlscale.core.distributed.launch import get_backend, join_world
from mlscale.core.distributed.monitor import (
    LateRankError,
    LostRankError,
    MissingRankError,
    RankMonitor,
)
from mlscale.core.distributed.session import RankSession

__all__ = [
    "LateRankError",
    "LostRankError",
    "MissingRankError",
    "RankMonitor",
    "RankSession",
    "get_backend",
    "join_world",
]
