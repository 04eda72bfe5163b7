"""Tests for the restart with the stable settings after the Q-values diverge."""

import json
import signal
from types import SimpleNamespace

import numpy as np
import pytest
from matrix import nightly

import mlscale
from mlscale.commands.resolution import resolve_config
from mlscale.commands.rl import RL_TRAIN_COMMAND
from mlscale.core.runs import opening
from mlscale.core.runs.checkpoints import list_checkpoint_steps, load_checkpoint
from mlscale.core.runs.metrics_log import read_records
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.stored import read_run
from mlscale.core.trackers import tracking
from mlscale.rl.dqn import train
from mlscale.rl.dqn.config import TrainConfig
from mlscale.rl.dqn.hyperparameters import ExploreConfig, LearnConfig, MbeConfig
from mlscale.rl.dqn.learning.value_range import ValueRange
from mlscale.rl.dqn.presets import STABLE_SETTINGS
from mlscale.rl.dqn.training.trainer import DqnTrainer

STEPS, DIVERGENCE_STEP = 120, 90


class Killed(BaseException):
    """Ends a run without saving a checkpoint."""


@pytest.fixture
def events(monkeypatch):
    """Inject a huge Q-value under the Huber loss, and run each `events[loss, step]` once."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    pending = {}
    run_due_updates = DqnTrainer._run_due_updates

    def update(trainer):
        run_due_updates(trainer)
        key = (trainer._learn.loss, trainer.step)
        if key == ("huber", DIVERGENCE_STEP):
            trainer.value_range.check(np.array([[5e5]]))
        if key in pending:
            pending.pop(key)(trainer)

    monkeypatch.setattr(DqnTrainer, "_run_due_updates", update)
    return pending


def run_training(path, learn=None, **changes):
    settings = {
        "agent": "dqn",
        "env": "CartPole-v1",
        "steps": STEPS,
        "checkpoint_every_steps": 40,
        "learn": LearnConfig(hidden=(8,), batch_size=16, lr=0.002, **(learn or {})),
        "explore": ExploreConfig(only_steps=60),
        "mbe": MbeConfig(hidden=(8,), batch_size=16),
    }
    config = TrainConfig(**{**settings, **changes})
    run = open_run("rl.train", config, out=path)
    try:
        return run.finish(train.run(config, run))
    finally:
        run._close_log()


def test_restart_begins_a_tracker_run_that_resuming_continues(tmp_path, events, monkeypatch):
    attempts = []

    def start_tracker(info):
        attempts.append((info.suffix, points := []))
        return SimpleNamespace(log=points.extend, finish=lambda *_: None)

    def open_tracked_run(*arguments, **options):
        run = opening.open_run(*arguments, **options)
        run.listeners.append(tracking.TrackerListener("mlflow", run))
        return run

    monkeypatch.setitem(tracking.TRACKER_FACTORIES, "mlflow", start_tracker)
    monkeypatch.setitem(globals(), "open_run", open_tracked_run)
    run_training(tmp_path)
    run_training(tmp_path, steps=2 * STEPS)
    assert [suffix for suffix, _ in attempts] == ["", "-restart", "-restart"]
    records = read_records(tmp_path / "metrics.jsonl")
    assert [point.step for point in attempts[-1][1]] == [record["step"] for record in records]


def read_final_state(path):
    directory = path / "checkpoints"
    tensors, state = load_checkpoint(directory, list_checkpoint_steps(directory)[-1])
    weights = {name: tensor.tolist() for name, tensor in tensors.items()}
    return read_records(path / "metrics.jsonl"), weights, state


def press_ctrl_c(_):
    signal.raise_signal(signal.SIGINT)


def kill(_):
    raise Killed


@pytest.mark.parametrize("agent", ["dqn", nightly("dqn_mbe"), nightly("dqn_rnd")])
def test_restart_equals_run_with_stable_settings(agent, tmp_path, events):
    restarted = run_training(tmp_path / "restarted", agent=agent)
    stable = run_training(tmp_path / "stable", STABLE_SETTINGS, agent=agent)
    records, weights, state = read_final_state(tmp_path / "restarted")
    del state["restart"]
    assert (records, weights, state) == read_final_state(tmp_path / "stable")
    assert restarted["metrics"] == stable["metrics"]
    assert restarted["protocol"] == {
        **stable["protocol"],
        "discarded_steps": DIVERGENCE_STEP,
        "restart_settings": STABLE_SETTINGS,
    }
    assert ["restarted" in note and "5e+05" in note for note in restarted["notes"]] == [True]


@pytest.mark.parametrize(
    ("loss", "step", "stop"),
    [
        ("huber", DIVERGENCE_STEP, press_ctrl_c),
        ("mse", 30, kill),
        ("mse", 50, kill),
        nightly("huber", 85, kill),
        nightly("huber", 85, press_ctrl_c),
        nightly("mse", 1, press_ctrl_c),
    ],
)
def test_restart_gives_same_result_after_interruption(loss, step, stop, tmp_path, events):
    expected = run_training(tmp_path / "uninterrupted")
    events[loss, step] = stop
    with pytest.raises((KeyboardInterrupt, Killed)):
        run_training(tmp_path / "stopped")
    resumed = run_training(tmp_path / "stopped")
    assert read_final_state(tmp_path / "stopped") == read_final_state(tmp_path / "uninterrupted")
    assert resumed["protocol"] == expected["protocol"]
    assert expected["notes"][0] in resumed["notes"]


@pytest.mark.parametrize("changes", [{"learn": {"n_step": 2}}, {"restart_on_divergence": False}])
def test_train_only_warns_if_restart_would_override_a_setting(changes, tmp_path, events):
    result = run_training(tmp_path, **changes)
    assert "discarded_steps" not in result["protocol"]
    (warning,) = result["notes"]
    assert warning.startswith("WARNING")
    assert "train again with --preset stable" in warning


def test_train_does_not_restart_run_stored_without_the_setting(tmp_path, events):
    run_training(tmp_path, steps=40)
    config = json.loads((tmp_path / "config.json").read_text(encoding="utf-8"))
    del config["restart_on_divergence"]
    (tmp_path / "config.json").write_text(json.dumps(config), encoding="utf-8")
    for steps in (80, STEPS):  # The first resume rewrites config.json.
        restarts = read_run(tmp_path).config["restart_on_divergence"]
        result = run_training(tmp_path, steps=steps, restart_on_divergence=restarts)
    assert "discarded_steps" not in result["protocol"]
    assert result["notes"][-1].startswith("WARNING")


def test_restart_happens_only_once(tmp_path, events):
    events["mse", 100] = lambda trainer: trainer.value_range.check(np.array([[900.0]]))
    result = run_training(tmp_path)
    assert result["protocol"]["discarded_steps"] == DIVERGENCE_STEP
    assert "900" in result["notes"][-1]


@pytest.mark.parametrize(("goal_reward", "discarded_steps"), [(0, STEPS), (1e6, None)])
def test_restart_without_positive_rewards_waits_for_last_step(
    goal_reward, discarded_steps, tmp_path, events
):
    def find_goal(trainer):
        trainer.value_range = ValueRange(-100, goal_reward, trainer.value_range.worst)

    events["huber", 110] = find_goal
    result = run_training(tmp_path, env="MountainCar-v0")
    assert result["protocol"].get("discarded_steps") == discarded_steps


@pytest.mark.parametrize(
    ("options", "preset", "file_settings", "may_restart"),
    [
        ({}, None, {}, True),
        ({"learn.lr": 0.01}, "tiny", {}, True),
        ({"learn.loss": "huber"}, None, {}, False),
        ({"learn.lr": 0.01}, None, {"learn": {"target_every_steps": 100}}, False),
        ({}, "fixed", {}, False),
        ({}, None, {"learn": {"loss": "huber"}, "restart_on_divergence": True}, True),
    ],
)
def test_train_defaults_disable_restart_for_explicit_settings(
    options, preset, file_settings, may_restart, tmp_path
):
    file = tmp_path / "settings.json"
    file.write_text(json.dumps(file_settings), encoding="utf-8")
    config = resolve_config(RL_TRAIN_COMMAND, options, preset=preset, config_file=file)
    assert config.restart_on_divergence == may_restart


@pytest.mark.nightly
def test_train_learns_cartpole_after_restart(tmp_path):
    trained = mlscale.run("rl.train", agent="dqn", env="CartPole-v1", steps=20_000, out=tmp_path)
    assert trained.protocol["discarded_steps"] < 10_000
    evaluated = mlscale.run("rl.eval", run=tmp_path, episodes=10, out=tmp_path / "eval")
    assert evaluated.metrics["mean_return"].value > 100
