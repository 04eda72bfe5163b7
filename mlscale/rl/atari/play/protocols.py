"""Atari evaluation protocols: emulator settings, episode limits and episode counts.

Sources: Toromanoff et al. 2019 (SABER) and the authors' parameter table; Machado et al. 2018, with
the now-standard frame skip of 4; DQN Zoo; the code of Atari 100k agents; the defaults of the
`ALE/*-v5` environments.
"""

from __future__ import annotations

import dataclasses

ATARI_FPS = 60
UNCAPPED_FRAMES = 21_600_000  # 100 hours: effectively unlimited (0 would end it immediately)
HALF_HOUR_FRAMES = 108_000


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class EvalProtocol:
    """An Atari evaluation protocol: emulator settings and episode termination rules.

    Args:
        name: Name used on the command line.
        sticky_prob: Per-frame probability of repeating the previous action (sticky actions).
        full_actions: Use all 18 actions instead of the game's minimal action set.
        max_frames: Emulator frames after which an episode is truncated.
        stuck_frames: End the episode after this many frames without a nonzero reward, if set.
        noop_max: Maximum number of no-op frames at the start of an episode. 0 disables them.
        frame_skip: Emulator frames per agent step.
        reported_episodes: Number of evaluation episodes that the protocol specifies, if any.
        fire: Press FIRE for the agent after resets and lost lives.
        source: Citation of the protocol.
    """

    name: str
    sticky_prob: float
    full_actions: bool
    max_frames: int
    stuck_frames: int | None = None
    noop_max: int = 0
    frame_skip: int = 4
    reported_episodes: int | None = None
    fire: bool = False
    source: str


EVAL_PROTOCOLS = {
    protocol.name: protocol
    for protocol in (
        EvalProtocol(
            name="saber",
            sticky_prob=0.25,
            full_actions=True,
            max_frames=UNCAPPED_FRAMES,
            stuck_frames=5 * 60 * ATARI_FPS,
            reported_episodes=100,
            source="Toromanoff et al. 2019 (SABER)",
        ),
        EvalProtocol(
            name="machado",
            sticky_prob=0.25,
            full_actions=True,
            max_frames=HALF_HOUR_FRAMES,
            source="Machado et al. 2018, with frame skip 4 and a 30-minute cap as used since",
        ),
        EvalProtocol(
            name="nature",
            sticky_prob=0.0,
            full_actions=False,
            max_frames=HALF_HOUR_FRAMES,
            noop_max=30,
            source="DQN-era evaluation as in DQN Zoo: up to 30 no-ops, 30-minute cap",
        ),
        EvalProtocol(
            name="atari100k",
            sticky_prob=0.0,
            full_actions=False,
            max_frames=HALF_HOUR_FRAMES,
            noop_max=30,
            reported_episodes=100,
            source="Atari 100k (Kaiser et al. 2020), as SPR and Dopamine's labs/atari_100k play it",
        ),
        EvalProtocol(
            name="v5",
            sticky_prob=0.25,
            full_actions=False,
            max_frames=HALF_HOUR_FRAMES,
            source="defaults of the ALE/*-v5 environments",
        ),
    )
}
