"""Tests for Atari replay training: determinism, resumption by replaying actions, rewards."""

import dataclasses
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import threadpoolctl
import torch
from matrix import nightly

from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.runs.checkpoints import list_checkpoint_steps, load_checkpoint
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.run import Run
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS
from mlscale.rl.dqn.atari import emulators
from mlscale.rl.dqn.atari.config import AtariTrainConfig
from mlscale.rl.dqn.atari.emulators import AtariVectorEnv, FrameCollector
from mlscale.rl.dqn.atari.frame_buffer import FrameReplayBuffer
from mlscale.rl.dqn.atari.presets import make_tiny_preset
from mlscale.rl.dqn.atari.train import run as train

SABER = EVAL_PROTOCOLS["saber"]


def make_config(agent: str = "dqn", **changes: Any) -> AtariTrainConfig:
    base = make_tiny_preset()
    settings: dict[str, Any] = {
        "agent": agent,
        "game": "breakout",
        "frames": 1_600,
        "learn": dataclasses.replace(
            base.learn, start_steps=64, train_every_steps=64, batch_size=4, replay_steps=256
        ),
        "explore": dataclasses.replace(base.explore, only_steps=50, linear_steps=100),
        "mbe": dataclasses.replace(base.mbe, fit_from_steps=40, window=20),
        "checkpoint_every_frames": 800,
    }
    return dataclasses.replace(base, **(settings | changes))


def train_and_load_checkpoint(
    path: Path, configuration: AtariTrainConfig
) -> tuple[Any, Any, list[Any]]:
    run = open_run("atari.train", configuration, out=path)
    train(configuration, run)
    run._close_log()
    tensors, state = load_checkpoint(path / "checkpoints", configuration.steps)
    return tensors, state, run.records


def assert_runs_equal(
    first: tuple[Any, Any, list[Any]], second: tuple[Any, Any, list[Any]]
) -> None:
    assert first[2] == second[2]
    assert first[1] == second[1]
    assert first[0].keys() == second[0].keys()
    for name, tensor in first[0].items():
        assert np.array_equal(tensor.numpy(), second[0][name].numpy()), name


@pytest.mark.slow
@pytest.mark.parametrize(
    ("agent", "learn_overrides"),
    [
        nightly("dqn", {}),
        nightly("dqn_mbe", {}),
        nightly("dqn_rnd", {}),
        ("dqn_rnd", {"head": "dueling", "replay": "prioritized", "n_step": 3}),
    ],
)
def test_atari_resumed_run_equals_uninterrupted_run(
    agent: str, learn_overrides: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(emulators, "RESEED_INTERVAL_STEPS", 40)
    config = make_config(agent)
    learn = dataclasses.replace(config.learn, replay_steps=96, **learn_overrides)
    config = dataclasses.replace(config, learn=learn)
    uninterrupted = train_and_load_checkpoint(tmp_path / "uninterrupted", config)
    halves = dataclasses.replace(config, frames=800)
    tensors, _, _ = train_and_load_checkpoint(tmp_path / "halves", halves)
    assert list_checkpoint_steps(tmp_path / "halves" / "checkpoints") == [200]
    ring = FrameReplayBuffer(learn.replay_steps, config.num_envs, n_step=learn.n_step)
    assert len(tensors["actions"]) > ring.num_rows  # the ring has wrapped
    assert_runs_equal(train_and_load_checkpoint(tmp_path / "halves", config), uninterrupted)


@pytest.mark.nightly
@pytest.mark.slow
def test_atari_training_is_deterministic_given_seed(tmp_path: Path) -> None:
    first, again, other = (
        train_and_load_checkpoint(
            tmp_path / str(number), make_config("dqn_mbe", frames=800, seed=seed)
        )
        for number, seed in enumerate((3, 3, 4))
    )
    assert_runs_equal(first, again)
    assert not np.array_equal(first[0]["actions"].numpy(), other[0]["actions"].numpy())


def run_random_actions(experience: FrameCollector, num_rows: int, seed: int) -> None:
    rng = np.random.default_rng(seed)
    for _ in range(num_rows):
        experience.step(rng.integers(0, 18, 2))


def make_collector(capacity: int) -> FrameCollector:
    replay = FrameReplayBuffer(capacity, 2, n_step=3)
    return FrameCollector(AtariVectorEnv("breakout", SABER, 2, 0), replay, lambda _d, _t: None)


@pytest.mark.slow
def test_frame_collector_rebuilds_wrapped_buffer_from_actions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(emulators, "RESEED_INTERVAL_STEPS", 100)
    original, rebuilt = make_collector(400), make_collector(400)
    run_random_actions(original, 900, seed=1)
    tensors, state = original.state_dict()
    assert state["first_row"] > 0
    assert len(tensors["actions"]) < 900
    starts = [start for _, start in state["stretches"]]
    assert starts[0] != starts[1]  # the segments start at different rows
    rebuilt.load_state_dict(tensors, state)
    for experience in (original, rebuilt):
        run_random_actions(experience, 5, seed=2)
    assert np.array_equal(original.states, rebuilt.states)
    original_batch, rebuilt_batch = (
        experience.buffer.sample(256, np.random.default_rng(3))
        for experience in (original, rebuilt)
    )
    for expected, actual in zip(original_batch, rebuilt_batch, strict=True):
        assert np.array_equal(np.asarray(expected), np.asarray(actual))
    saved, saved_again = original.state_dict(), rebuilt.state_dict()
    assert saved[1] == saved_again[1]
    assert np.array_equal(saved[0]["actions"].numpy(), saved_again[0]["actions"].numpy())


@pytest.mark.slow
def test_frame_collector_detects_mismatched_checkpoint_actions() -> None:
    original, rebuilt = make_collector(400), make_collector(400)
    run_random_actions(original, 30, seed=1)
    tensors, state = original.state_dict()
    with pytest.raises(WorkFailed, match="did not reproduce"):
        rebuilt.load_state_dict({"actions": tensors["actions"][:-1]}, state)


def test_atari_env_clips_rewards_but_reports_raw_returns() -> None:
    envs = AtariVectorEnv("qbert", SABER, 1, 0)
    rng = np.random.default_rng(0)
    rewards, returns = [], []
    while not any(returns):
        step = envs.step(rng.integers(0, 18, 1))
        rewards.append(float(step.r_t_L[0]))
        returns += [ended.episode_return for ended in step.ended]
    assert set(rewards) == {0.0, 1.0}
    assert returns[-1] == 25 * round(returns[-1] / 25)
    assert returns[-1] > sum(rewards)
    envs.close()


def test_atari_env_truncates_stuck_episode_without_terminating() -> None:
    protocol = dataclasses.replace(SABER, stuck_frames=80)
    envs = AtariVectorEnv("breakout", protocol, 1, 0)
    for index in range(20):
        step = envs.step(np.zeros(1, np.int64))
        assert bool(step.truncated_L[0]) == (index == 19)
        assert not step.terminated_L[0]
    assert step.ended[0].length == 20
    assert not np.array_equal(step.s_t_LD, envs.states_LFHW)
    assert not envs.states_LFHW[0, :3].any()  # a first observation has one frame
    envs.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("frames", "expected"),
    [
        (12, {"frames": 16, "frames_asked": 12}),  # 3 steps, rounded up to a multiple of 2
        (10, {"frames": 8, "frames_asked": 10}),  # a partial step is dropped
        (16, {"frames": 16}),
    ],
)
def test_atari_train_result_reports_trained_and_requested_frames(
    frames: int, expected: dict[str, int]
) -> None:
    configuration = make_config(frames=frames, num_envs=2)
    protocol = train(configuration, Run("atari.train", configuration)).protocol
    assert {name: value for name, value in protocol.items() if "frames" in name} == expected


def test_atari_train_rejects_game_suite_or_unknown_game() -> None:
    for game, words in (("atari5", "single game"), ("pongg", "pong")):
        configuration = make_config(game=game)
        with pytest.raises(UserError, match=words):
            train(configuration, Run("atari.train", configuration))


@pytest.mark.nightly
def test_training_keeps_numpy_threads_from_competing_with_torch(tmp_path, monkeypatch):
    def count_numpy_threads():
        pools = threadpoolctl.ThreadpoolController().select(threading_layer="pthreads")
        return {pool["num_threads"] for pool in pools.info()}

    if not count_numpy_threads():
        pytest.skip("NumPy's BLAS library has no thread pool of its own")
    monkeypatch.setattr(
        "mlscale.rl.dqn.atari.train.train_agent",
        lambda *_: (count_numpy_threads(), torch.get_num_threads()),
    )
    config, num_threads = make_config(threads=2), torch.get_num_threads()
    try:
        with threadpoolctl.threadpool_limits(2, "blas"):
            assert train(config, open_run("atari.train", config, out=tmp_path)) == ({1}, 2)
            assert count_numpy_threads() == {2}
    finally:
        torch.set_num_threads(num_threads)
