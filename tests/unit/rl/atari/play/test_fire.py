"""Automatic FIRE presses, checked against the rules of `FireResetEnv` and `EpisodicLifeEnv`."""

import dataclasses
from typing import Any

import pytest

from mlscale.core.runs.run import Run
from mlscale.rl.atari.agents.registry import BUILTIN_AGENTS
from mlscale.rl.atari.config import EvalConfig
from mlscale.rl.atari.play.fire import FireResetOverride, get_fire_reset_actions, resolve_fire_reset
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS

AGENT_ACTION = 99  # placeholder for the agent's own action


def collect_actions(presses: FireResetOverride, num_steps: int) -> list[int]:
    return [presses.override(AGENT_ACTION) for _ in range(num_steps)]


@pytest.mark.parametrize(
    ("protocol", "after_reset", "after_life"),
    [("nature", [1, 2], [0, 1, 2]), ("saber", [1, 3], [0, 1, 3])],  # RIGHT is index 2 or 3
)
def test_fire_override_queues_sequence_after_reset_and_lost_life(
    protocol: str, after_reset: list[int], after_life: list[int]
) -> None:
    presses = FireResetOverride(
        "breakout", dataclasses.replace(EVAL_PROTOCOLS[protocol], fire=True)
    )
    presses.begin(lives=5)
    assert collect_actions(presses, 3) == [*after_reset, AGENT_ACTION]
    for lives, expected in ((5, []), (4, after_life), (5, []), (3, after_life), (0, [])):
        presses.update(lives)  # gaining a life or losing the last one queues nothing
        assert collect_actions(presses, 4) == [*expected, *[AGENT_ACTION] * (4 - len(expected))]


def test_fire_override_is_inactive_without_fire_action_or_protocol_flag() -> None:
    assert get_fire_reset_actions("breakout") == (1, 3)
    assert get_fire_reset_actions("ms_pacman") == get_fire_reset_actions("freeway") == ()
    for game, fire in (("ms_pacman", True), ("breakout", False)):
        presses = FireResetOverride(game, dataclasses.replace(EVAL_PROTOCOLS["saber"], fire=fire))
        presses.begin(lives=3)
        presses.update(lives=2)
        assert collect_actions(presses, 2) == [AGENT_ACTION, AGENT_ACTION]


@pytest.mark.parametrize(
    ("trained_with_fire", "requested", "games", "expected", "note"),
    [
        (False, None, ["breakout"], False, None),
        (True, None, ["freeway", "breakout"], True, "pressing FIRE for noop"),
        (True, None, ["freeway"], False, None),
        (True, False, ["breakout"], False, None),
        (False, True, ["breakout"], True, None),
        (False, True, ["freeway"], False, "--fire has no effect"),
    ],
)
def test_resolve_fire_reset_follows_training_unless_overridden(
    trained_with_fire: bool, requested: Any, games: list[str], expected: bool, note: str | None
) -> None:
    entry = dataclasses.replace(BUILTIN_AGENTS["noop"], fire=trained_with_fire)
    run = Run("atari.eval", EvalConfig(agent="noop"))
    assert resolve_fire_reset(requested, entry, games, run) is expected
    assert [text.startswith(note or "") for text in run.notes] == ([True] if note else [])
