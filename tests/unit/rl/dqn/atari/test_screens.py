"""Small screens beside those of ale-py's vector environment, and emulators put back exactly."""

import dataclasses

import numpy as np
import pytest

from mlscale.core.errors import WorkFailed
from mlscale.rl.atari.play.lanes import make_emulator
from mlscale.rl.atari.play.protocols import PROTOCOLS
from mlscale.rl.dqn.atari.screens import Screens

SABER = PROTOCOLS["saber"]
CALM = dataclasses.replace(SABER, sticky_prob=0.0)


@pytest.mark.parametrize("game", ["pong", "qbert"])
def test_what_is_seen_is_what_evaluation_shows(game: str) -> None:
    large, small = Screens(game, CALM, 1, 0, 84), Screens(game, CALM, 1, 0, 42)
    theirs = make_emulator(game, CALM)
    theirs.reset(seed=np.array([5]))
    for step in range(40):
        action = np.array([step % 18])
        points = theirs.step(action)[1]
        assert large.step(action).r_L == small.step(action).r_L == np.sign(points)
    frames = theirs.step(action)[0][0].astype(float)
    large.step(action)
    small.step(action)
    assert np.abs(large.states[0].transpose(2, 0, 1) - frames).max() <= 1
    squares = frames.reshape(4, 42, 2, 42, 2).mean(axis=(2, 4))
    assert np.abs(small.states[0].transpose(2, 0, 1) - squares).max() <= 1
    assert frames[0].std() > 1  # not an empty screen


def play(screens: Screens, steps: int, seed: int) -> list[object]:
    rng = np.random.default_rng(seed)
    seen = []
    for _ in range(steps):
        played = screens.step(rng.integers(0, 18, len(screens.states)))
        seen.append((played.r_L.tolist(), played.ended_L.tolist(), list(played.ended)))
    return seen


def test_emulators_are_put_back_as_they_were() -> None:
    first, second = Screens("breakout", SABER, 3, 0), Screens("breakout", SABER, 3, 1)
    play(first, 30, seed=0)
    second.load(*first.saved())
    seen = play(first, 150, seed=1)
    assert seen == play(second, 150, seed=1)
    assert np.array_equal(first.states, second.states)
    assert any(ended for _, _, ended in seen)  # episodes end and begin alike, too


@pytest.mark.parametrize("steps_before", [0, 1, 100])
def test_qbert_which_begins_in_mid_frame_is_put_back_too(steps_before: int) -> None:
    first, second = Screens("qbert", SABER, 1, 0), Screens("qbert", SABER, 1, 1)
    play(first, steps_before, seed=0)
    second.load(*first.saved())
    for seed in range(30):
        assert play(first, 1, seed) == play(second, 1, seed)
        assert np.array_equal(first.states, second.states)


def test_a_state_of_another_emulator_is_refused() -> None:
    screens = Screens("pong", SABER, 1, 0)
    tensors, state = screens.saved()
    tensors["emulator/0"] = tensors["emulator/0"][:100]
    with pytest.raises(WorkFailed, match="does not take"):
        screens.load(tensors, state)


def test_a_lost_life_ends_the_return_but_not_the_episode() -> None:
    screens = Screens("breakout", SABER, 1, 0)
    ends, episodes = 0, 0
    for _, ended, episode in play(screens, 400, seed=3):  # type: ignore[misc]
        ends, episodes = ends + ended[0], episodes + len(episode)
        if episodes:
            break
    assert (ends, episodes) == (5, 1)


def test_sticky_actions_stick_as_often_as_asked() -> None:
    always = dataclasses.replace(SABER, sticky_prob=1.0)  # so nothing ever replaces doing nothing
    first, second = Screens("pong", always, 1, 0), Screens("pong", always, 1, 0)
    for _ in range(30):
        first.step(np.array([3]))
        second.step(np.array([4]))
    assert np.array_equal(first.states, second.states)
    free = Screens("pong", CALM, 1, 0)
    for _ in range(30):
        free.step(np.array([3]))
    assert not np.array_equal(first.states, free.states)
