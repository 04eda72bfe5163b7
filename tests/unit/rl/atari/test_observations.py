"""Declaring an agent's observation, and what the emulator returns for each kind and layout."""

import dataclasses
import functools
import types
from typing import Any

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.rl.atari.agents.actions import get_protocol_actions
from mlscale.rl.atari.agents.base import AgentEntry, Task
from mlscale.rl.atari.agents.baselines import RandomAgent
from mlscale.rl.atari.agents.registry import choose_observation, find_agent
from mlscale.rl.atari.observations import resolve_observation
from mlscale.rl.atari.play.async_env import Episode, EpisodeSeeds
from mlscale.rl.atari.play.episodes import play_episodes
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS, EvalProtocol


@pytest.mark.parametrize(
    ("requested", "declared", "expected", "frames", "size"),
    [
        ("", "", "grayscale:4x84x84", 4, (84, 84)),
        ("RGB", "", "rgb:210x160x3", 1, (210, 160)),
        ("rgb:first", "", "rgb:3x210x160", 1, (210, 160)),
        ("ram", "ram", "ram:128", 1, (128,)),
        ("rgb", "rgb:3x64x48", "rgb:3x64x48", 1, (64, 48)),
        ("", (84, 84, 4), "grayscale:84x84x4", 4, (84, 84)),
        ("", (96, 96), "grayscale:96x96", 1, (96, 96)),
        ("", (3, 64, 64), "rgb:3x64x64", 1, (64, 64)),
        ("grayscale", (3, 64, 64), "grayscale:3x64x64", 3, (64, 64)),
        ("rgb", (64, 64, 12), "rgb:64x64x12", 4, (64, 64)),
        ("", (4, 64, 48, 3), "rgb:4x64x48x3", 4, (64, 48)),
        ("", (4, 3, 64, 48), "rgb:4x3x64x48", 4, (64, 48)),
        ("", (4, 84, 84, 1), "grayscale:4x84x84x1", 4, (84, 84)),
        ("", (4, 128), "ram:4x128", 4, (128,)),
        ("ram", (512,), "ram:512", 4, (128,)),
        ("grayscale:first", (32, 16, 16), "grayscale:32x16x16:first", 32, (16, 16)),
    ],
)
def test_resolve_observation_completes_declaration(
    requested: str, declared: Any, expected: str, frames: int, size: tuple[int, ...]
) -> None:
    spec = resolve_observation("p", requested, declared)
    assert (str(spec), spec.num_frames, spec.frame_size) == (expected, frames, size)
    assert resolve_observation("p", "", expected) == spec


@pytest.mark.parametrize(
    ("requested", "declared", "message"),
    [
        ("gray", "", "--observation: invalid observation 'gray'"),
        ("", "rgb:0x4x4", "p: invalid observation"),
        ("ram", "rgb", "--observation ram conflicts with p, which takes rgb"),
        ("rgb:3x64x64", "rgb", "conflicts with p"),
        ("4x64x64", (4, 84, 84), "conflicts with p, which takes inputs of shape (4, 84, 84)"),
        ("rgb", (4, 84, 84), "(4, 84, 84) is not a supported rgb observation"),
        ("rgb:64x64", "", "(64, 64) is not a supported rgb observation"),
        ("", (100,), "(100,) is not a supported Atari observation"),
        ("", (2, 2, 84, 84), "is not a supported Atari observation"),
        ("", (12, 84, 84), "cannot infer the kind"),
        ("", (512,), "cannot infer the kind"),
        ("", (128, 128), "cannot infer the kind"),
        ("", (32, 16, 16), "cannot infer the channel axis"),
        ("4x8400x8400", "", "too large"),
    ],
)
def test_resolve_observation_rejects(requested: str, declared: Any, message: str) -> None:
    with pytest.raises(UserError) as caught:
        resolve_observation("p", requested, declared)
    assert message in caught.value.message
    assert caught.value.hint


def test_arrange_puts_each_frame_and_color_in_its_channel() -> None:
    rgb_FHWC = np.random.default_rng(0).integers(256, size=(2, 9, 8, 3), dtype=np.uint8)
    gray_FHW = rgb_FHWC[..., 0]
    planes = [frame[..., color] for frame in rgb_FHWC for color in range(3)]
    for text, stack, expected in (
        ("grayscale:9x8x2", gray_FHW, np.dstack(list(gray_FHW))),
        ("grayscale:2x9x8x1", gray_FHW, gray_FHW[..., None]),
        ("grayscale:9x8", gray_FHW[:1], gray_FHW[0]),
        ("rgb:6x9x8", rgb_FHWC, np.stack(planes)),
        ("rgb:9x8x6", rgb_FHWC, np.dstack(planes)),
        ("rgb:2x3x9x8", rgb_FHWC, np.array([planes[:3], planes[3:]])),
        ("rgb:2x9x8x3", rgb_FHWC, rgb_FHWC),
    ):
        np.testing.assert_array_equal(resolve_observation("p", text).arrange(stack), expected)


def test_choose_observation_uses_entry_then_agent_then_option() -> None:
    def choose(of_entry: str, of_agent: Any, option: str = "") -> str:
        entry = AgentEntry(name="a", factory=RandomAgent, observation=of_entry)
        agent: Any = types.SimpleNamespace(observation=of_agent)
        return str(choose_observation(entry, option, agent))

    assert choose("ram", None) == choose("", "ram") == choose("", None, "ram") == "ram:128"
    assert choose("", (3, 64, 64)) == "rgb:3x64x64"
    assert choose("", np.zeros(128)) == "grayscale:4x84x84"  # a stored frame is no declaration
    with pytest.raises(UserError, match="observation rgb, but its factory declares ram:128"):
        choose("ram", "rgb")
    with pytest.raises(UserError, match="conflicts with agent 'dqn'"):
        choose_observation(find_agent("dqn"), "ram")


def play(
    game: str, protocol: EvalProtocol, observation: str, episodes: int = 1
) -> tuple[list[Episode], list[np.ndarray], list[int]]:
    """Run one chunk with a random agent; return its episodes, observations and ALE actions."""
    task = Task(game=game, action_ids=get_protocol_actions(game, protocol))
    seen, actions = [], []

    class Recorder(RandomAgent):
        def act(self, observations_NFHW: np.ndarray) -> np.ndarray:
            chosen = super().act(observations_NFHW)
            seen.append(observations_NFHW[0].copy())
            actions.append(task.action_ids[chosen[0]])
            return chosen

    events = play_episodes(
        game,
        protocol,
        [[EpisodeSeeds(episode=n, emulator_seed=7, agent_seed=n) for n in range(episodes)]],
        lambda _: Recorder(task),
        num_actions=task.num_actions,
        max_envs=1,
        observation=resolve_observation("p", observation),
    )
    return [event for event in events if isinstance(event, Episode)], seen, actions


@functools.cache
def replay(actions: tuple[int, ...]) -> dict[str, np.ndarray]:
    """Replay Ms. Pac-Man in ALE, and return each kind's unstacked, full-size observations."""
    from ale_py import ALEInterface, roms

    ale = ALEInterface()
    ale.setInt("random_seed", 7)
    ale.loadROM(str(roms.get_rom_path("ms_pacman")))
    ale.reset_game()
    steps = [(ale.getScreenGrayscale(), ale.getScreenRGB(), ale.getRAM())]
    for action in actions[:-1]:
        screens = []
        for _ in range(4):
            ale.act(action)
            screens.append((ale.getScreenGrayscale(), ale.getScreenRGB()))
        steps.append((*map(np.maximum, *screens[-2:]), ale.getRAM()))
    return dict(
        zip(("grayscale", "rgb", "ram"), map(np.array, zip(*steps, strict=True)), strict=True)
    )


@pytest.mark.parametrize(
    ("observation", "frames", "convert"),
    [
        ("ram:2x128", 2, lambda stack: stack),
        pytest.param("rgb", 1, lambda stack: stack[0], marks=pytest.mark.slow),
        pytest.param(
            "rgb:3x42x80",
            1,
            lambda stack: stack.reshape(42, 5, 80, 2, 3).mean(axis=(1, 3)).transpose(2, 0, 1),
            marks=pytest.mark.slow,
        ),
        pytest.param(
            "grayscale:70x40x5",
            5,
            lambda stack: np.dstack(list(stack.reshape(5, 70, 3, 40, 4).mean(axis=(2, 4)))),
            marks=pytest.mark.slow,
        ),
    ],
)
def test_observations_match_ale(observation: str, frames: int, convert: Any) -> None:
    protocol = dataclasses.replace(EVAL_PROTOCOLS["saber"], max_frames=400)
    _, seen, actions = play("ms_pacman", protocol, observation)
    steps = replay(tuple(actions))[observation.partition(":")[0]]
    padded = np.concatenate([np.zeros_like(steps[: frames - 1]), steps])
    assert len(seen) == 100
    for step, actual in enumerate(seen):
        expected = convert(padded[step : step + frames])
        assert actual.shape == expected.shape
        assert np.abs(actual - expected.astype(float)).max() <= 0.51


@pytest.mark.slow
@pytest.mark.parametrize(
    ("game", "protocol", "changes", "observations"),
    [
        ("breakout", "nature", {"fire": True}, ("ram", "rgb:3x32x32", "grayscale:1x42x42")),
        ("qbert", "saber", {"max_frames": 1_202, "stuck_frames": 400}, ("ram",)),
    ],
)
def test_episodes_do_not_depend_on_observation(
    game: str, protocol: str, changes: dict[str, Any], observations: tuple[str, ...]
) -> None:
    settings = dataclasses.replace(EVAL_PROTOCOLS[protocol], **changes)
    expected = play(game, settings, "", episodes=3)[0]
    assert len({(episode.score, episode.frames) for episode in expected}) > 1
    for observation in observations:
        assert play(game, settings, observation, episodes=3)[0] == expected
