"""Episodes on the real emulator: protocol settings, failure modes and reproducibility."""

import dataclasses

import numpy as np
import pytest

from mlscale.core.errors import WorkFailed
from mlscale.rl.atari.agents.actions import get_action_sets, get_protocol_actions
from mlscale.rl.atari.agents.base import Task
from mlscale.rl.atari.agents.baselines import NoopAgent, RandomAgent
from mlscale.rl.atari.play.async_env import Episode, EpisodeSeeds, make_emulator
from mlscale.rl.atari.play.checked_agent import check_actions
from mlscale.rl.atari.play.episodes import play_episodes
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS, EvalProtocol

pytestmark = pytest.mark.slow

SABER = EVAL_PROTOCOLS["saber"]


def make_seeds(*numbers: int) -> list[EpisodeSeeds]:
    return [
        EpisodeSeeds(episode=number, emulator_seed=1_000 + number, agent_seed=2_000 + number)
        for number in numbers
    ]


def run_episodes(
    game: str,
    protocol: EvalProtocol,
    episodes: list[EpisodeSeeds],
    agent=RandomAgent,
    max_envs: int = 2,
    chunks=None,
) -> dict[int, Episode]:
    task = Task(game=game, action_ids=get_protocol_actions(game, protocol))
    played = play_episodes(
        game,
        protocol,
        chunks or [[episode] for episode in episodes],
        lambda group: agent(task),
        num_actions=task.num_actions,
        max_envs=max_envs,
    )
    return {event.episode: event for event in played if isinstance(event, Episode)}


@pytest.mark.nightly
def test_episode_result_depends_only_on_its_seeds():
    together = run_episodes("breakout", SABER, make_seeds(0, 1, 2, 3), max_envs=3)
    alone = run_episodes("breakout", SABER, make_seeds(2), max_envs=1)
    assert sorted(together) == [0, 1, 2, 3]
    assert together[2] == alone[2]
    assert len({(episode.score, episode.frames) for episode in together.values()}) > 1


def test_episode_chunk_shares_one_seed_regardless_of_scheduling():
    chunks = [make_seeds(0, 1), make_seeds(2, 3), make_seeds(4)]
    together = run_episodes("breakout", SABER, [], chunks=chunks, max_envs=3)
    single_env = run_episodes("breakout", SABER, [], chunks=chunks[::-1], max_envs=1)
    assert sorted(together) == list(range(5))
    assert together == single_env
    alone = run_episodes("breakout", SABER, make_seeds(0, 1))
    assert together[0] == alone[0]
    assert together[1] != alone[1]  # it continues episode 0's random stream


def test_episode_chunk_is_reseeded_at_frame_limit(monkeypatch):
    alone = run_episodes("breakout", SABER, make_seeds(0, 1, 2))
    monkeypatch.setattr("mlscale.rl.atari.play.async_env.MAX_CHUNK_FRAMES", alone[0].frames)
    chunk = run_episodes("breakout", SABER, [], chunks=[make_seeds(0, 1, 2)], max_envs=1)
    assert (chunk[0], chunk[1]) == (alone[0], alone[1])  # episode 1 is reseeded at the limit
    monkeypatch.setattr("mlscale.rl.atari.play.async_env.MAX_CHUNK_FRAMES", alone[0].frames + 1)
    chunk = run_episodes("breakout", SABER, [], chunks=[make_seeds(0, 1, 2)], max_envs=1)
    assert chunk[1] != alone[1]
    assert chunk[2] == alone[2]  # two episodes exceed the limit


def test_episodes_of_one_chunk_are_yielded_together():
    task = Task(game="breakout", action_ids=get_protocol_actions("breakout", SABER))
    capped = dataclasses.replace(SABER, max_frames=200)
    played = play_episodes(
        "breakout",
        capped,
        [make_seeds(0, 1), make_seeds(2)],
        lambda group: NoopAgent(task),
        num_actions=18,
        max_envs=2,
    )
    numbers = [event.episode for event in played if isinstance(event, Episode)]
    assert numbers in ([0, 1, 2], [2, 0, 1])


def test_episode_ends_at_no_reward_timeout():
    limit = dataclasses.replace(SABER, stuck_frames=400)
    episode = run_episodes("breakout", limit, make_seeds(0), agent=NoopAgent)[0]
    assert episode == Episode(episode=0, score=0, frames=400, end="stuck")


def test_fire_protocol_lets_noop_agent_finish_breakout():
    pressed = dataclasses.replace(SABER, fire=True)
    episode = run_episodes("breakout", pressed, make_seeds(0), agent=NoopAgent)[0]
    assert episode.end == "game over"
    assert episode.frames < 2_000


def test_reward_resets_no_reward_timeout():
    limit = dataclasses.replace(SABER, stuck_frames=400)
    episode = run_episodes("pong", limit, make_seeds(0), agent=NoopAgent)[0]
    # Pong's opponent scores against a still paddle every few seconds, first within 400 frames.
    assert episode.end == "game over"
    assert episode.score == -21


def test_frame_cap_counts_emulator_frames():
    capped = dataclasses.replace(SABER, max_frames=200)
    episode = run_episodes("pong", capped, make_seeds(0), agent=NoopAgent)[0]
    assert (episode.frames, episode.end) == (200, "frame cap")


def test_make_emulator_does_not_clip_rewards():
    emulator = make_emulator("alien", SABER)
    emulator.reset(seed=0)
    generator = np.random.default_rng(0)
    rewards = [int(emulator.step(generator.integers(18, size=1))[1][0]) for _ in range(300)]
    assert max(rewards) >= 10


@pytest.mark.parametrize(("protocol", "num_actions"), [("saber", 18), ("v5", 6), ("nature", 6)])
def test_make_emulator_uses_protocol_action_set(protocol, num_actions):
    assert make_emulator("pong", EVAL_PROTOCOLS[protocol]).single_action_space.n == num_actions


def test_skiing_episode_runs_with_nine_legal_actions():
    capped = dataclasses.replace(SABER, max_frames=400)
    assert get_action_sets("skiing").legal == (0, 2, 3, 4, 5, 6, 7, 8, 9)
    assert run_episodes("skiing", capped, make_seeds(0))[0].frames == 400


def test_make_emulator_does_not_press_fire_on_reset():
    emulator = make_emulator("breakout", SABER)
    emulator.reset(seed=0)
    frames = [emulator.step(np.zeros(1, dtype=np.int64))[0] for _ in range(50)]
    # The ball appears only after FIRE, so the screen is static under no-ops.
    assert np.array_equal(frames[10], frames[-1])


@pytest.mark.parametrize(("protocol", "expected"), [("saber", {0}), ("nature", set(range(30)))])
def test_make_emulator_applies_protocol_noop_starts(protocol, expected):
    emulator = make_emulator("pong", EVAL_PROTOCOLS[protocol])
    counts = {int(emulator.reset(seed=seed)[1]["episode_frame_number"][0]) for seed in range(4)}
    assert counts <= expected
    assert protocol == "saber" or len(counts) > 2


def test_sticky_actions_are_enabled_in_saber_but_not_nature():
    def frames(protocol: str) -> list[int]:
        without_noops = dataclasses.replace(EVAL_PROTOCOLS[protocol], noop_max=0)
        played = run_episodes("breakout", without_noops, make_seeds(0, 1, 2), agent=PatternAgent)
        return [episode.frames for episode in played.values()]

    assert len(set(frames("nature"))) == 1
    assert len(set(frames("saber"))) > 1


class PatternAgent:
    """Cycles through the actions in a fixed pattern."""

    def __init__(self, task: Task) -> None:
        self._num_actions = task.num_actions

    def reset(self, num_envs: int) -> None:
        self._steps_N = np.zeros(num_envs, dtype=int)

    def begin(self, lane: int, seed: int) -> None:
        self._steps_N[lane] = 0

    def act(self, observations_NFHW):
        self._steps_N += 1
        return self._steps_N // 7 % self._num_actions


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        (np.array([0, 18]), "returned action 18; expected 0 to 17"),
        (np.array([-1, 0]), "returned action -1; expected 0 to 17"),
        (np.array([0]), r"actions of shape \(1,\), not \(2,\)"),
        (np.array([[0, 1]]), r"actions of shape \(1, 2\), not \(2,\)"),
        (np.array([0.0, 1.0]), "of type float64, not integers"),
        (np.array([0.0, np.nan]), r"non-finite actions \(nan\)"),
        (np.array([True, False]), "of type bool, not integers"),
        ([0, [1]], "not an array"),
        (None, r"actions of shape \(\), not \(2,\)"),
    ],
)
def test_check_actions_rejects_invalid_agent_output(answer, message):
    with pytest.raises(WorkFailed, match=message):
        check_actions(answer, num_envs=2, num_actions=18)


def test_check_actions_accepts_valid_indices():
    assert check_actions([0, 17], num_envs=2, num_actions=18).tolist() == [0, 17]


class RaisingAgent(NoopAgent):
    def act(self, observations_NFHW):
        raise ZeroDivisionError("by zero")


def test_play_episodes_reports_agent_exception():
    with pytest.raises(WorkFailed, match="the agent raised ZeroDivisionError: by zero"):
        run_episodes("pong", SABER, make_seeds(0), agent=RaisingAgent)


class OutOfRangeAgent(NoopAgent):
    def act(self, observations_NFHW):
        return np.full(len(observations_NFHW), 99)


def test_play_episodes_rejects_out_of_range_action_before_stepping():
    with pytest.raises(WorkFailed, match="returned action 99"):
        run_episodes("pong", SABER, make_seeds(0), agent=OutOfRangeAgent)


def test_play_episodes_never_passes_blank_padding_rows():
    class Normalizing(NoopAgent):
        def act(self, observations_NFHW):
            assert observations_NFHW.any(axis=(1, 2, 3)).all()
            return super().act(observations_NFHW)

    capped = dataclasses.replace(SABER, max_frames=8)
    assert len(run_episodes("pong", capped, make_seeds(0), agent=Normalizing, max_envs=4)) == 1


class SeedRecordingAgent(NoopAgent):
    seen: list = []  # noqa: RUF012 - shared, because each group has its own agent

    def reset(self, num_envs: int) -> None:
        super().reset(num_envs)
        self._num_lanes = num_envs

    def begin(self, lane: int, seed: int) -> None:
        assert 0 <= lane < self._num_lanes
        SeedRecordingAgent.seen.append(seed)

    def act(self, observations_NFHW):
        assert observations_NFHW.shape == (self._num_lanes, 4, 84, 84)
        assert observations_NFHW.dtype == np.uint8
        return super().act(observations_NFHW)


def test_play_episodes_calls_begin_per_episode_and_passes_full_batches():
    SeedRecordingAgent.seen.clear()
    capped = dataclasses.replace(SABER, max_frames=40)
    episodes = run_episodes(
        "pong", capped, make_seeds(*range(5)), agent=SeedRecordingAgent, max_envs=3
    )
    assert sorted(episodes) == [0, 1, 2, 3, 4]
    assert sorted(SeedRecordingAgent.seen) == [2_000, 2_001, 2_002, 2_003, 2_004]


def test_play_episodes_yields_nothing_for_empty_input():
    assert run_episodes("pong", SABER, []) == {}
