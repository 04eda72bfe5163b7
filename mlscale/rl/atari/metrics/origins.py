"""The parts of an agent's `origin`, a text that tells where its scores come from."""

from __future__ import annotations

EVALUATED_ORIGIN_PREFIX = "evaluated with protocol "
PUBLISHED_ORIGIN_PREFIX = "published: "
FIXED_WEIGHTS_ORIGIN_SUFFIX = ", one training run per game"
"""Suffix of an `origin` whose seeds all evaluate the same trained weights."""
STORED_ORIGIN_SUFFIX = ", stored with the weights"


def describe_episodes(count: int) -> str:
    """Return e.g. "1000 episodes", without a separator, because stored origins are compared."""
    return "1 episode" if count == 1 else f"{count} episodes"


def is_own_agent(origin: str) -> bool:
    """Return whether scores are the user's, as opposed to published or bundled ones."""
    return not (origin.startswith(PUBLISHED_ORIGIN_PREFIX) or origin.endswith(STORED_ORIGIN_SUFFIX))
