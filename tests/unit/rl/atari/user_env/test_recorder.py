"""Tests of `RecordAtariScores` on the real emulator."""

import copy
import functools
import hashlib
import json
from pathlib import Path

import atari_stacks as stacks
import gymnasium as gym
import numpy as np
import pytest
from runner import run_python

from mlscale.core.errors import UserError
from mlscale.rl.atari import RecordAtariScores
from mlscale.rl.atari.scores.table import read_scores
from mlscale.rl.atari.user_env.settings import match_protocol
from mlscale.rl.atari.user_env.stack import read_initial_settings, read_settings

nightly = pytest.mark.nightly


def read_games(directory: Path) -> list[dict]:
    games = {}
    for file in sorted(directory.glob("*.atari.jsonl")):
        for record in map(json.loads, file.read_text().splitlines()):
            games[file, record["episode"]] = record
    return list(games.values())


def play(env: gym.Env, num_games: int) -> tuple[list[float], str]:
    """Return the raw scores of whole games, and a hash of everything that the agent saw."""
    scores = env.get_wrapper_attr("return_queue")
    rng = np.random.default_rng(0)
    seen = hashlib.sha256(env.reset(seed=1)[0].tobytes())
    while len(scores) < num_games:
        observation, *signals, _ = env.step(int(rng.integers(env.action_space.n)))
        seen.update(observation.tobytes() + repr(signals).encode())
        if signals[1] or signals[2]:
            seen.update(env.reset()[0].tobytes())
    return list(scores), seen.hexdigest()


def play_episode(env: gym.Env) -> None:
    while not any(env.step(1)[2:4]):
        pass


@pytest.mark.parametrize(
    ("make_env", "protocol"),
    [
        pytest.param(stacks.make_ram, "v5", marks=nightly),
        (stacks.make_custom, "custom"),
        pytest.param(stacks.make_sb3, "nature", marks=nightly),
        pytest.param(stacks.make_cleanrl, "nature", marks=nightly),
        pytest.param(stacks.make_gymnasium, "nature", marks=nightly),
        pytest.param(stacks.make_tianshou, "nature", marks=nightly),
    ],
)
def test_recorder_equals_an_independent_loop(tmp_path, make_env, protocol):
    expected, seen = play(make_env(), 2)
    env = RecordAtariScores(make_env(), tmp_path, purpose="evaluation")
    assert play(env, 2)[1] == seen
    env.close()
    games = read_games(tmp_path)
    assert [(game["score"], game["end"]) for game in games] == [(s, "game over") for s in expected]
    (agent,) = read_scores(tmp_path).agents
    assert agent.scores["space_invaders"].tolist() == [np.mean(expected)]
    assert agent.origin.startswith(f"evaluated with protocol {protocol},")
    assert games[0]["settings"]["frame_skip"] == 4


@nightly
@pytest.mark.parametrize("mode", ["NextStep", "SameStep"])
def test_recorder_works_in_every_worker_of_an_async_vector_env(tmp_path, mode):
    def make_env():
        return RecordAtariScores(stacks.make_custom(), tmp_path, purpose="training")

    envs = gym.vector.AsyncVectorEnv([make_env] * 2, autoreset_mode=mode, context="spawn")
    envs.reset(seed=0)
    envs.action_space.seed(0)
    for _ in range(1_500):
        envs.step(envs.action_space.sample())
    expected = sorted(map(list, envs.get_attr("return_queue")))
    envs.close()
    recorded = [
        {record["episode"]: record for record in map(json.loads, file.read_text().splitlines())}
        for file in tmp_path.iterdir()
    ]
    scores = [[g["score"] for g in games.values() if g["end"] == "game over"] for games in recorded]
    assert sorted(scores) == expected
    assert all(expected)


def test_recorder_marks_games_that_wrappers_end_and_those_that_are_abandoned(tmp_path):
    env = stacks.LifeEpisodes(stacks.make_ram("Breakout"), continues=False)
    env = RecordAtariScores(env, tmp_path, purpose="evaluation")
    env.reset(seed=0)
    play_episode(env)
    assert [game["end"] for game in read_games(tmp_path)] == ["life lost"]  # even without a reset
    with pytest.warns(UserWarning, match="lost life"):
        env.reset()
    env.step(0)
    env.reset()
    env.reset()
    env.step(0)
    env.close()
    assert [game["end"] for game in read_games(tmp_path)] == ["life lost", "abandoned", "abandoned"]
    with pytest.raises(UserError, match="no finished game") as caught:
        read_scores(tmp_path)
    assert "1 game that a wrapper restarted after a lost life" in caught.value.hint


@pytest.mark.parametrize("outer", [gym.Wrapper, gym.wrappers.Autoreset])
def test_recorder_reads_a_time_limit_in_a_wrapper(tmp_path, outer):
    env = outer(gym.make("ALE/Pong-v5", obs_type="ram", max_episode_steps=10))
    env = RecordAtariScores(env, tmp_path, purpose="evaluation")
    env.reset()
    for _ in range(2):
        play_episode(env)
        if outer is gym.Wrapper:
            env.reset()
    env.close()
    games = read_games(tmp_path)
    assert [(game["end"], game["frames"]) for game in games] == [("wrapper", 40)] * 2
    assert games[0]["settings"]["max_frames"] == 40


def test_recorder_corrects_a_counter_rollover(tmp_path):
    env = RecordAtariScores(stacks.make_ram("Qbert"), tmp_path, purpose="evaluation")
    env.reset(seed=0)
    for _ in range(60):
        env.step(0)
    for address, digits in ((0x59, 0x99), (0x5A, 0x99), (0x5B, 0x75)):
        env.unwrapped.ale.setRAM(address, digits)
    rewards = [env.step(3)[1] for _ in range(30)]
    env.close()
    assert min(rewards) < -900_000
    assert env.last_game.score == sum(rewards) + 1_000_000


def test_recorder_does_not_score_a_game_whose_state_was_restored(tmp_path):
    env = stacks.make_ram("Pong", max_num_frames_per_episode=100)
    env = RecordAtariScores(env, tmp_path, purpose="evaluation")
    env.reset()
    env.step(0)
    state = env.unwrapped.clone_state()
    env.step(0)
    env.unwrapped.restore_state(state)
    play_episode(env)
    with pytest.raises(UserError, match="no finished game") as caught:
        read_scores(tmp_path)
    assert "snapshot" in caught.value.hint


def test_recorder_claims_set_float_only_after_the_rom_is_loaded(tmp_path):
    env = stacks.make_ram("Pong", max_num_frames_per_episode=20, repeat_action_probability=0.0)
    env.unwrapped.ale.setFloat("repeat_action_probability", 0.25)
    env = RecordAtariScores(env, tmp_path, purpose="evaluation")
    for seed, sticky_prob, num_unknown in ((None, 0.0, 1), (0, 0.25, 0)):
        env.reset(seed=seed)
        play_episode(env)
        settings = env.last_game.settings
        assert (settings.sticky_prob, len(settings.unknown)) == (sticky_prob, num_unknown)


def test_recorder_copy_writes_its_own_file(tmp_path):
    env = stacks.make_ram("Pong", max_num_frames_per_episode=20)
    env = RecordAtariScores(env, tmp_path, purpose="evaluation")
    for instance in (env, copy.deepcopy(env)):
        instance.reset()
        play_episode(instance)
    assert len(list(tmp_path.iterdir())) == len(read_games(tmp_path)) == 2


@pytest.mark.slow
def test_recorder_needs_no_torch_and_no_clean_exit(tmp_path):
    code = f"""
import os, sys, ale_py, gymnasium as gym
from mlscale.rl.atari import RecordAtariScores
env = gym.make("ALE/Pong-v5", max_num_frames_per_episode=400)
env = RecordAtariScores(env, {str(tmp_path)!r}, purpose="training")
env.reset()
while not env.step(0)[3]:
    pass
os._exit("torch" in sys.modules)
"""
    assert run_python("-c", code, fresh=True).returncode == 0
    assert [game["score"] for game in read_games(tmp_path)] == [-2]


def test_settings_claim_no_absence_of_noops_below_an_unknown_wrapper(tmp_path):
    class Wait(gym.Wrapper):
        def reset(self, **arguments):
            self.env.reset(**arguments)
            return self.env.step(0)[0], {}

    env = stacks.make_ram("Pong", max_num_frames_per_episode=20, repeat_action_probability=0.0)
    env = RecordAtariScores(Wait(env), tmp_path, purpose="evaluation")
    env.reset()
    play_episode(env)
    assert read_games(tmp_path)[0]["settings"]["noop_max"] is None
    assert "no-op frames" not in read_scores(tmp_path).agents[0].environment


def test_recorder_rejects_other_environments_and_purposes(tmp_path):
    with pytest.raises(UserError, match="AtariVectorEnv"):
        RecordAtariScores(gym.make_vec("ALE/Pong-v5", 1), tmp_path, purpose="training")
    with pytest.raises(UserError, match="CartPoleEnv"):
        RecordAtariScores(gym.make("CartPole-v1"), tmp_path, purpose="training")
    with pytest.raises(UserError, match="'test'"):
        RecordAtariScores(gym.make("CartPole-v1"), tmp_path, purpose="test")


@nightly
@pytest.mark.parametrize(
    ("make_env", "expected"),
    [
        (
            functools.partial(stacks.make_sb3, env_id="ALE/Pong-v5"),
            {"sticky_prob": 0.25, "noop_max": 120},
        ),
        (
            functools.partial(stacks.make_sb3, action_repeat_probability=0.25, noop_max=0),
            {"sticky_prob": 0.25, "extra_sticky_prob": 0, "noop_max": 0, "fire": True},
        ),
        (
            lambda: gym.wrappers.StickyAction(stacks.make_ram(), 0.1),
            {"sticky_prob": 0.25, "extra_sticky_prob": 0.1},
        ),
        (
            lambda: gym.wrappers.TimeLimit(stacks.make_gymnasium(terminal_on_life_loss=True), 50),
            {"max_frames": 200, "ends_at_life_loss": True},
        ),
        (lambda: gym.wrappers.TimeLimit(stacks.make_sb3(), 50), {"max_frames": 108_000}),
        (lambda: stacks.make_ram("Breakout", mode=4, difficulty=1), {"mode": 4, "difficulty": 1}),
    ],
)
def test_read_settings_combines_the_emulator_and_the_wrappers(make_env, expected):
    env = make_env()
    settings = read_settings(env, read_initial_settings(env.unwrapped))
    assert {name: getattr(settings, name) for name in expected} == expected
    assert match_protocol([settings]).unknown == ()
