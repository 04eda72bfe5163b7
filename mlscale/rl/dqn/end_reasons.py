"""The reasons why a recorded episode ends."""

from enum import StrEnum


class EndReason(StrEnum):
    """Why a recorded episode ended."""

    TERMINATED = "terminal state"
    TRUNCATED = "time limit"
    VIDEO_LIMIT = "video limit"
