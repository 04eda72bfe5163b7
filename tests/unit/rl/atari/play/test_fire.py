"""When FIRE is pressed for the agent, against the wrappers' rules by hand."""

import dataclasses
from typing import Any

import pytest

from mlscale.core.runs import Run
from mlscale.rl.atari.agents.registry import BUILTIN_AGENTS
from mlscale.rl.atari.config import EvalConfig
from mlscale.rl.atari.play.fire import FireResetOverride, get_fire_reset_actions, resolve_fire_reset
from mlscale.rl.atari.play.protocols import PROTOCOLS

OWN = 99  # stands for whatever the agent chose


def played(presses: FireResetOverride, num_steps: int) -> list[int]:
    return [presses.override(OWN) for _ in range(num_steps)]


@pytest.mark.parametrize(
    ("protocol", "after_reset", "after_life"),
    [("nature", [1, 2], [0, 1, 2]), ("saber", [1, 3], [0, 1, 3])],  # right is 2 of four, 3 of all
)
def test_a_life_begins_with_fire_and_the_next_action(
    protocol: str, after_reset: list[int], after_life: list[int]
) -> None:
    presses = FireResetOverride("breakout", dataclasses.replace(PROTOCOLS[protocol], fire=True))
    presses.begin(lives=5)
    assert played(presses, 3) == [*after_reset, OWN]
    for lives, expected in ((5, []), (4, after_life), (5, []), (3, after_life), (0, [])):
        presses.update(lives)  # a life may be won, and at none the game is over
        assert played(presses, 4) == [*expected, *[OWN] * (4 - len(expected))]


def test_nothing_is_pressed_where_fire_means_nothing_or_the_protocol_does_not_say_so() -> None:
    assert get_fire_reset_actions("breakout") == (1, 3)
    assert get_fire_reset_actions("ms_pacman") == get_fire_reset_actions("freeway") == ()
    for game, fire in (("ms_pacman", True), ("breakout", False)):
        presses = FireResetOverride(game, dataclasses.replace(PROTOCOLS["saber"], fire=fire))
        presses.begin(lives=3)
        presses.update(lives=2)
        assert played(presses, 2) == [OWN, OWN]


@pytest.mark.parametrize(
    ("trained_so", "asked", "games", "expected", "note"),
    [
        (False, None, ["breakout"], False, None),
        (True, None, ["freeway", "breakout"], True, "FIRE is pressed for noop after resets and"),
        (True, None, ["freeway"], False, None),
        (True, False, ["breakout"], False, None),
        (False, True, ["breakout"], True, None),
        (False, True, ["freeway"], False, "--fire changes nothing"),
    ],
)
def test_an_agent_is_played_as_it_was_trained_unless_asked_otherwise(
    trained_so: bool, asked: Any, games: list[str], expected: bool, note: str | None
) -> None:
    entry = dataclasses.replace(BUILTIN_AGENTS["noop"], fire=trained_so)
    run = Run("atari.eval", EvalConfig(agent="noop"))
    assert resolve_fire_reset(asked, entry, games, run) is expected
    assert [text.startswith(note or "") for text in run.notes] == ([True] if note else [])
