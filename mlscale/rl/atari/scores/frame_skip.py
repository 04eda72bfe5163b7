"""The number of emulator frames in one step of a training log."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

from mlscale.rl.atari.scores.names import get_env_variant

if TYPE_CHECKING:
    from collections.abc import Mapping

STANDARD_FRAME_SKIP = 4
MEAN_RANDOM_FRAME_SKIP = 3
"""`Pong-v0` and `Pong-v4` skip two, three or four frames at random."""


@functools.lru_cache(maxsize=1024)
def infer_env_frame_skip(env_id: str) -> int | None:
    """Return the frames per step of the bare environment, or None if the ID has no version.

    Source: `ale_py/registration.py`.
    """
    variant = (get_env_variant(env_id) or "").removeprefix("ram").lstrip("-")
    if variant.startswith("noframeskip"):
        return 1
    if variant == "v5" or variant.startswith("deterministic"):
        return STANDARD_FRAME_SKIP
    return MEAN_RANDOM_FRAME_SKIP if variant in ("v0", "v4") else None


def infer_agent_frame_skip(env_id: str) -> int:
    """Return the frames per agent step. Wrappers add the standard skip if the ID has none."""
    frame_skip = infer_env_frame_skip(env_id)
    return STANDARD_FRAME_SKIP if frame_skip in (None, 1) else frame_skip


def infer_monitor_frame_skip(env_id: str, settings: Mapping[str, Any]) -> int | None:
    """Return the frames per step of a `Monitor` around the bare environment, or None if unknown.

    Args:
        env_id: The environment ID in the monitor file's header. `VecMonitor` saves none.
        settings: The run's saved settings, whose `env_kwargs` can override the ID's frame skip.
    """
    frame_skip = infer_env_frame_skip(env_id)
    env_kwargs = settings.get("env_kwargs")
    if frame_skip is None or not isinstance(env_kwargs, dict) or "frameskip" not in env_kwargs:
        return frame_skip
    saved = str(env_kwargs["frameskip"])
    return int(saved) if saved.isdecimal() and int(saved) else None


def describe_frame_skip(frame_skip: int) -> str:
    """Return the note on an inferred frame skip."""
    frames = "1 emulator frame" if frame_skip == 1 else f"{frame_skip} emulator frames"
    return f"assuming {frames} per logged step; --frame-skip sets another number"
