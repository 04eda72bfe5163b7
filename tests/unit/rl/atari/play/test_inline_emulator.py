"""`InlineEmulator` against ale-py's vector environment, byte for byte."""

import dataclasses

import numpy as np
import pytest

from mlscale.rl.atari.agents.actions import get_protocol_actions
from mlscale.rl.atari.games import get_benchmark_games
from mlscale.rl.atari.observations import DEFAULT_OBSERVATION, ObservationSpec
from mlscale.rl.atari.play import inline_emulator
from mlscale.rl.atari.play.async_env import make_emulator
from mlscale.rl.atari.play.inline_emulator import InlineEmulator, is_verified_build, supports_inline
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS

PROTOCOL = dataclasses.replace(EVAL_PROTOCOLS["saber"], noop_max=30, max_frames=501)
needs_verified_build = pytest.mark.skipif(not is_verified_build(), reason="another ale-py build")


def record_steps(emulator, actions: np.ndarray) -> list:
    steps = [emulator.reset(seed=np.array([2**31 - 2]))[0].tobytes()]
    for action_1 in actions:
        emulator.send(action_1)
        stack, *values, info = emulator.recv()
        values += [info["lives"], info["episode_frame_number"]]
        steps.append((stack.tobytes(), *(int(value[0]) for value in values)))
        if values[1][0] or values[2][0]:
            steps.append(emulator.reset()[0].tobytes())
    return steps


def check_game(game: str) -> None:
    reference = make_emulator(game, PROTOCOL)
    num_actions = len(get_protocol_actions(game, PROTOCOL))
    assert num_actions == reference.single_action_space.n
    actions = np.random.default_rng(0).integers(num_actions, size=(160, 1))
    inline = InlineEmulator(game, PROTOCOL, DEFAULT_OBSERVATION)
    assert record_steps(inline, actions) == record_steps(reference, actions)


@needs_verified_build
def test_inline_emulator_matches_vector_environment() -> None:
    check_game("battle_zone")


@needs_verified_build
@pytest.mark.nightly
@pytest.mark.parametrize("game", [game.rom_id for game in get_benchmark_games()])
def test_inline_emulator_matches_vector_environment_in_every_game(game: str) -> None:
    check_game(game)


@pytest.mark.parametrize(
    "build", [{"build": "official", "ale_py": "99.0"}, {"build": "modified", "ale_py": "0.12.1"}]
)
def test_supports_inline_requires_verified_build_for_frames(monkeypatch, build: dict) -> None:
    monkeypatch.setattr(inline_emulator, "get_current_build", lambda: build)
    assert not supports_inline(DEFAULT_OBSERVATION)
    assert supports_inline(ObservationSpec("ram", (128,)))


def test_supports_inline_rejects_other_frames() -> None:
    assert not supports_inline(ObservationSpec("rgb", (3, 84, 84)))
    assert not supports_inline(ObservationSpec("grayscale", (4, 105, 80)))
