"""The reasons why a recorded episode ends, and their display labels."""

from enum import StrEnum


class EndReason(StrEnum):
    """Why a recorded episode ended. Values are stored in results and must not change."""

    TERMINATED = "terminal state"
    TRUNCATED = "time limit"
    VIDEO_LIMIT = "end of the film"


def format_end_reason(reason: str) -> str:
    """Return the display label of a stored end reason; other strings are returned unchanged."""
    return "video limit" if reason == EndReason.VIDEO_LIMIT else str(reason)
