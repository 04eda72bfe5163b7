"""Recording a video does not change the episode, and shows what the agent observed."""

import dataclasses
from typing import Any

import numpy as np
import pytest
from matrix import nightly
from PIL import Image

from mlscale.core.errors import WorkFailed
from mlscale.rl.atari import watch
from mlscale.rl.atari.agents.actions import get_protocol_actions
from mlscale.rl.atari.agents.base import Task
from mlscale.rl.atari.agents.baselines import RandomAgent
from mlscale.rl.atari.play.async_env import AsyncAtariEnv, Episode, EpisodeSeeds
from mlscale.rl.atari.play.episodes import play_episodes
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS, EvalProtocol
from mlscale.rl.atari.watch import VideoFrame, record_episode

pytestmark = pytest.mark.slow

BOX = Image.Resampling.BOX
START = EpisodeSeeds(episode=0, emulator_seed=1_000, agent_seed=2_000)


class ObservationRecordingAgent(RandomAgent):
    """A random agent that stores the newest frame of each observation."""

    def __init__(self, task: Task) -> None:
        super().__init__(task)
        self.seen: list[np.ndarray] = []

    def act(self, observations_NFHW: np.ndarray) -> Any:
        assert observations_NFHW.shape == (1, 4, 84, 84)
        self.seen.append(observations_NFHW[0, -1].copy())
        return super().act(observations_NFHW)


def make_capped_protocol(name: str, max_frames: int) -> EvalProtocol:
    return dataclasses.replace(EVAL_PROTOCOLS[name], max_frames=max_frames)


def make_task(game: str, protocol: EvalProtocol) -> Task:
    return Task(game=game, action_ids=get_protocol_actions(game, protocol))


def record_frames(game: str, protocol: EvalProtocol, agent: Any) -> list[VideoFrame]:
    num_actions = len(get_protocol_actions(game, protocol))
    video_frames = record_episode(game, protocol, START, agent, num_actions)
    return [
        video_frame._replace(screen_HWC=video_frame.screen_HWC.copy())
        for video_frame in video_frames
    ]


@pytest.mark.parametrize(
    ("game", "protocol"),
    [
        nightly("pong", make_capped_protocol("saber", 400)),
        ("breakout", make_capped_protocol("nature", 400)),  # no-op starts, minimal action set
        ("boxing", make_capped_protocol("v5", 402)),  # a cap within a step
        nightly("breakout", dataclasses.replace(EVAL_PROTOCOLS["saber"], stuck_frames=200)),
    ],
)
def test_recorded_episode_matches_evaluated_episode(game: str, protocol: EvalProtocol) -> None:
    task = make_task(game, protocol)
    played = play_episodes(
        game,
        protocol,
        [[START]],
        lambda group: RandomAgent(task),
        num_actions=task.num_actions,
        max_envs=1,
    )
    video_frames = record_frames(game, protocol, RandomAgent(task))
    *before, last = video_frames
    assert [last.episode] == [event for event in played if isinstance(event, Episode)]
    assert all(video_frame.episode is None for video_frame in before)
    assert last.episode is not None
    assert (last.score, last.frames) == (last.episode.score, last.episode.frames)
    assert (before[0].score, before[0].frames) == (0, 0)
    assert all(video_frame.screen_HWC.shape == (210, 160, 3) for video_frame in video_frames)


@pytest.mark.parametrize("game", [nightly("pong"), "ms_pacman"])
def test_video_frames_match_agent_observations(game: str) -> None:
    protocol = make_capped_protocol("saber", 800)
    agent = ObservationRecordingAgent(make_task(game, protocol))
    video_frames = record_frames(game, protocol, agent)
    assert len(agent.seen) == len(video_frames) - 1  # no action follows the last frame
    small = [
        np.asarray(
            Image.fromarray(video_frame.screen_HWC)
            .convert("L")
            .resize((84, 84), Image.Resampling.BOX)
        )
        for video_frame in video_frames
    ]

    def mean_difference(offset: int) -> float:
        """Return the mean pixel difference between video frames and observations at an offset."""
        pairs = zip(small[max(offset, 0) :], agent.seen[max(-offset, 0) :], strict=False)
        return float(
            np.mean([np.abs(video_frame.astype(int) - seen).mean() for video_frame, seen in pairs])
        )

    assert mean_difference(0) < 5  # the emulator's grayscale conversion differs slightly
    assert mean_difference(0) < min(mean_difference(offset) for offset in (-2, -1, 1, 2))


def test_record_episode_detects_diverging_emulators(monkeypatch: pytest.MonkeyPatch) -> None:
    class OtherSeed(AsyncAtariEnv):
        def start_chunk(self, chunk: Any) -> None:
            (start,) = chunk
            is_rgb = self._env.observation_space.shape[-1] == 3
            seed = start.emulator_seed + is_rgb
            super().start_chunk([dataclasses.replace(start, emulator_seed=seed)])

    monkeypatch.setattr(watch, "AsyncAtariEnv", OtherSeed)
    protocol = make_capped_protocol("saber", 4_000)
    with pytest.raises(RuntimeError, match="emulators diverged"):
        record_frames("ms_pacman", protocol, RandomAgent(make_task("ms_pacman", protocol)))


def test_record_episode_rejects_invalid_action() -> None:
    class Broken(RandomAgent):
        def act(self, observations_NFHW: np.ndarray) -> Any:
            return np.array([99])

    protocol = make_capped_protocol("saber", 100)
    with pytest.raises(WorkFailed, match="the agent returned action 99; expected 0 to 17"):
        record_frames("pong", protocol, Broken(make_task("pong", protocol)))
