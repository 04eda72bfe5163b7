"""Tests for the synchronous Atari environments: parity with ale-py, and exact restoration."""

import dataclasses

import numpy as np
import pytest
from matrix import nightly

from mlscale.core.errors import WorkFailed
from mlscale.rl.atari.play.async_env import make_emulator
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS
from mlscale.rl.dqn.atari.screens import SyncAtariVectorEnv

pytestmark = pytest.mark.slow

SABER = EVAL_PROTOCOLS["saber"]
NO_STICKY_PROTOCOL = dataclasses.replace(SABER, sticky_prob=0.0)


@pytest.mark.parametrize("game", ["pong", "qbert"])
def test_sync_env_observations_match_ale_vector_env(game: str) -> None:
    large, small = (
        SyncAtariVectorEnv(game, NO_STICKY_PROTOCOL, 1, 0, 84),
        SyncAtariVectorEnv(game, NO_STICKY_PROTOCOL, 1, 0, 42),
    )
    reference = make_emulator(game, NO_STICKY_PROTOCOL)
    reference.reset(seed=np.array([5]))
    for step in range(40):
        action = np.array([step % 18])
        rewards = reference.step(action)[1]
        assert large.step(action).r_L == small.step(action).r_L == np.sign(rewards)
    frames = reference.step(action)[0][0].astype(float)
    large.step(action)
    small.step(action)
    assert np.abs(large.states[0].transpose(2, 0, 1) - frames).max() <= 1
    squares = frames.reshape(4, 42, 2, 42, 2).mean(axis=(2, 4))
    assert np.abs(small.states[0].transpose(2, 0, 1) - squares).max() <= 1
    assert frames[0].std() > 1  # not an empty screen


def run_random_actions(envs: SyncAtariVectorEnv, steps: int, seed: int) -> list[object]:
    rng = np.random.default_rng(seed)
    seen = []
    for _ in range(steps):
        result = envs.step(rng.integers(0, 18, len(envs.states)))
        seen.append((result.r_L.tolist(), result.ended_L.tolist(), list(result.ended)))
    return seen


def test_sync_env_continues_identically_from_state_dict_in_two_processes() -> None:
    first, second = (
        SyncAtariVectorEnv("breakout", SABER, 3, 0),
        SyncAtariVectorEnv("breakout", SABER, 3, 1, num_processes=2),
    )
    run_random_actions(first, 30, seed=0)
    second.load_state_dict(*first.state_dict())
    seen = run_random_actions(first, 150, seed=1)
    assert seen == run_random_actions(second, 150, seed=1)
    assert np.array_equal(first.states, second.states)
    assert any(ended for _, _, ended in seen)  # the comparison covers episode resets
    first.load_state_dict(*second.state_dict())
    assert run_random_actions(first, 20, seed=2) == run_random_actions(second, 20, seed=2)
    second.close()


@pytest.mark.slow
@pytest.mark.parametrize("num_processes", [1, nightly(2), nightly(5)])
def test_sync_env_in_groups_plays_the_same_episodes(num_processes: int) -> None:
    protocol = dataclasses.replace(SABER, max_frames=60)  # No-ops stagger the resets.
    plain = SyncAtariVectorEnv("breakout", protocol, 3 if num_processes == 1 else 5, 0)
    num_envs = len(plain.states)
    grouped = SyncAtariVectorEnv("breakout", protocol, num_envs, 0, 42, num_processes, num_groups=2)
    first, _ = grouped.groups
    rng = np.random.default_rng(0)
    num_overlapped = 0
    for _ in range(30):
        a_L = rng.integers(0, 18, num_envs)
        expected = plain.step(a_L)
        prepared = []
        result = grouped.step_in_groups(
            lambda group, a_L=a_L: a_L[grouped.groups[group]],
            lambda _, prepared=prepared: prepared.append(grouped.states[first].copy()),
        )
        np.testing.assert_equal(result, expected)
        np.testing.assert_equal(grouped.states, plain.states)
        assert all(np.array_equal(states, plain.states[first]) for states in prepared)
        num_overlapped += len(prepared)
    assert 20 < num_overlapped < 30
    assert grouped.state_dict()[1] == plain.state_dict()[1]
    grouped.close()


def test_sync_env_worker_survives_sigterm_and_reports_failures() -> None:
    envs = SyncAtariVectorEnv("pong", SABER, 2, 0, num_processes=4)
    (worker,) = (shard.process for shard in envs._shards[1:])
    worker.terminate()
    tensors, state = envs.state_dict()
    tensors["emulator/1"] = tensors["emulator/1"][:100]
    with pytest.raises(WorkFailed, match="rejected"):
        envs.load_state_dict(tensors, state)
    worker.kill()
    with pytest.raises(WorkFailed, match="emulator process was killed by SIGKILL"):
        envs.step(np.zeros(2, np.int64))
    envs.close()


@pytest.mark.parametrize("steps_before", [0, nightly(1), 100])
def test_sync_env_restores_qbert_which_starts_mid_frame(steps_before: int) -> None:
    first, second = (
        SyncAtariVectorEnv("qbert", SABER, 1, 0),
        SyncAtariVectorEnv("qbert", SABER, 1, 1),
    )
    run_random_actions(first, steps_before, seed=0)
    second.load_state_dict(*first.state_dict())
    for seed in range(30):
        assert run_random_actions(first, 1, seed) == run_random_actions(second, 1, seed)
        assert np.array_equal(first.states, second.states)


def test_sync_env_lost_life_ends_return_but_not_episode() -> None:
    envs = SyncAtariVectorEnv("breakout", SABER, 1, 0)
    ends, episodes = 0, 0
    for _, ended, episode in run_random_actions(envs, 400, seed=3):  # type: ignore[misc]
        ends, episodes = ends + ended[0], episodes + len(episode)
        if episodes:
            break
    assert (ends, episodes) == (5, 1)


def test_sync_env_ignores_actions_at_sticky_probability_one() -> None:
    always = dataclasses.replace(SABER, sticky_prob=1.0)  # the initial no-op repeats forever
    first, second = (
        SyncAtariVectorEnv("pong", always, 1, 0),
        SyncAtariVectorEnv("pong", always, 1, 0),
    )
    for _ in range(30):
        first.step(np.array([3]))
        second.step(np.array([4]))
    assert np.array_equal(first.states, second.states)
    free = SyncAtariVectorEnv("pong", NO_STICKY_PROTOCOL, 1, 0)
    for _ in range(30):
        free.step(np.array([3]))
    assert not np.array_equal(first.states, free.states)
