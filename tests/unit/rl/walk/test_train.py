"""Tests of PPO locomotion training: seeding, resuming and input validation."""

import json
from statistics import mean

import pytest
import torch
from matrix import nightly
from stored_configs import resume_config

from mlscale.core.config.serialization import to_dict
from mlscale.core.errors import UserError
from mlscale.core.runs.checkpoints import load_checkpoint, save_checkpoint
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result
from mlscale.rl.robots.robot import load_default_robot, parse_robot
from mlscale.rl.walk.config import StudyConfig, TrainConfig
from mlscale.rl.walk.evaluate import find_steepest_slope
from mlscale.rl.walk.hyperparameters import PpoConfig, RewardConfig
from mlscale.rl.walk.trained import load_trained_policy
from mlscale.rl.walk.trainer import PpoTrainer

ALL_RANDOMIZATIONS = ("friction", "mass", "pushes", "noise")


def make_config(**changes):
    settings = {
        "num_envs": 8,
        "num_steps_per_env": 6,
        "samples": 8 * 6 * 4,
        "learn": PpoConfig(hidden=(8,)),
    }
    return TrainConfig(**{**settings, **changes})


def train_for_updates(robot, num_updates, **changes):
    trainer = PpoTrainer(make_config(**changes), robot, lambda _: None, threads=1)
    for _ in range(num_updates):
        trainer.advance()
    return trainer


def flatten_weights(trainer):
    return torch.cat([param.detach().flatten() for param in trainer.networks.parameters().values()])


def test_walk_policy_is_determined_by_seed(robot):
    first, again, other = (train_for_updates(robot, 2, seed=seed) for seed in (0, 0, 1))
    assert torch.equal(flatten_weights(first), flatten_weights(again))
    assert not torch.equal(flatten_weights(first), flatten_weights(other))


@pytest.mark.slow
def test_ppo_trainer_increases_reward(robot):
    # Less exploration noise and a short horizon show progress early; see tests/nightly for a
    # full run with the default settings.
    learn = PpoConfig(first_noise=0.5, gamma=0.9, kl=0.03)
    records = []
    trainer = PpoTrainer(
        make_config(num_envs=64, num_steps_per_env=12, learn=learn),
        robot,
        records.append,
        threads=1,
    )
    for _ in range(36):
        trainer.advance()
    # Without updates the mean is 0.18; with them it is 0.33 to 0.45, depending on the action noise.
    assert mean(record["reward"] for record in records[-12:]) > 0.26


@pytest.mark.parametrize(
    "changes",
    [
        nightly({}),
        {"slopes": True, "randomize": ALL_RANDOMIZATIONS},
        {"terrain": "mixed", "asymmetric": True, "randomize": ALL_RANDOMIZATIONS},
        nightly({"terrain": "mixed", "curriculum": False}),
    ],
)
def test_resumed_ppo_training_matches_uninterrupted_bitwise(robot, changes, tmp_path):
    records = [], []
    uninterrupted, interrupted = (
        PpoTrainer(make_config(**changes), robot, log.append, threads=1) for log in records
    )
    for trainer in (uninterrupted, interrupted):
        # Start near the interval boundaries, so that commands, pushes and resets all occur.
        environment = trainer.environment
        steps_N = torch.tensor([990, 995, 240, 245, 488, 490, 740, 230])
        environment._episode_steps_N[:] = steps_N % environment._max_episode_steps
        environment.curriculum.levels_N[:] = 4 * bool(changes)
    for _ in range(2):
        uninterrupted.advance()
        interrupted.advance()
    save_checkpoint(tmp_path, interrupted.step, *interrupted.state_dict())
    resumed = PpoTrainer(make_config(**changes), robot, records[1].append, threads=2)
    resumed.load_state_dict(*load_checkpoint(tmp_path, interrupted.step))
    for _ in range(2):
        uninterrupted.advance()
        resumed.advance()
    assert torch.equal(flatten_weights(uninterrupted), flatten_weights(resumed))
    assert records[0] == records[1]


@pytest.mark.nightly
def test_ppo_trainer_on_warp_backend_matches_cpu_and_resumes(monkeypatch, tmp_path):
    pytest.importorskip("mujoco_warp")
    from mlscale.rl.robots.warp_physics import WarpPhysics

    xml = load_default_robot().xml  # with enough solver iterations to converge
    robot = parse_robot(xml.replace('"4" ls_iterations="8"', '"20" ls_iterations="20"'))
    changes = {"slopes": True, "randomize": ALL_RANDOMIZATIONS, "samples": 8 * 6 * 2}
    records = {"cpu": [], "warp": [], "resumed": []}
    cpu_trainer = PpoTrainer(make_config(**changes), robot, records["cpu"].append, threads=1)
    monkeypatch.setattr(
        "mlscale.rl.walk.robot_batch.make_physics",
        lambda robot, num, device, threads: WarpPhysics(robot, num, device),
    )
    warp_trainer = PpoTrainer(make_config(**changes), robot, records["warp"].append)
    for trainer in (cpu_trainer, warp_trainer):
        trainer.environment._episode_steps_N[:] = torch.tensor(
            [990, 995, 240, 245, 488, 490, 740, 0]
        )
        trainer.advance()
    assert_records_close(records["warp"][0], records["cpu"][0])

    save_checkpoint(tmp_path, warp_trainer.step, *warp_trainer.state_dict())
    resumed = PpoTrainer(make_config(**changes), robot, records["resumed"].append)
    resumed.load_state_dict(*load_checkpoint(tmp_path, warp_trainer.step))
    warp_trainer.advance()
    resumed.advance()
    assert torch.equal(flatten_weights(warp_trainer), flatten_weights(resumed))
    assert records["warp"][1:] == records["resumed"]
    cpu_trainer.load_state_dict(
        *load_checkpoint(tmp_path, cpu_trainer.step)
    )  # the CPU backend can resume it too
    cpu_trainer.advance()
    assert_records_close(records["warp"][1], records["cpu"][1])


def assert_records_close(actual, expected):
    for name in ("tracking", "reward", "falls", "torques"):
        assert actual[name] == pytest.approx(expected[name], rel=1e-3)


def test_stored_run_without_gait_settings_keeps_its_rewards(tmp_path):
    stored = to_dict(make_config())
    del stored["ground"], stored["terrain"], stored["learn"]["symmetric"]
    for name in ("clearance", "slip", "base_height", "collisions"):
        del stored["reward"][name]
    open_run("walk.train", make_config(), out=tmp_path).finish(Result(study="walk.train"))
    (tmp_path / "config.json").write_text(json.dumps(stored))
    for _ in range(2):  # the second time, config.json has been rewritten
        stored = json.loads((tmp_path / "config.json").read_text())
        config = resume_config("walk.train", make_config(), stored)
        run = open_run("walk.train", config, out=tmp_path)
        run.finish(Result(study="walk.train"))
        assert run.config.reward == RewardConfig(clearance=0, slip=0, base_height=0, collisions=0)
        assert not run.config.learn.symmetric
    with pytest.raises(UserError, match=r"reward\.slip"):
        open_run("walk.train", make_config(reward=RewardConfig(slip=-7)), out=tmp_path)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"terrain": "stairs", "slopes": True}, "--slopes cannot be combined"),
        ({"curriculum": False}, "requires uneven terrain"),
        ({"home_pose": (0, 0.8, -1.6)}, "require a custom --robot"),
    ],
)
def test_walk_config_rejects_conflicting_options(changes, message):
    with pytest.raises(UserError, match=message):
        make_config(**changes)


def test_walk_config_rejects_mps_device():
    with pytest.raises(UserError, match="--device mps"):
        make_config(device="mps")


def test_load_trained_policy_rejects_run_without_checkpoint(tmp_path):
    run = open_run("walk.train", make_config(), out=tmp_path / "run")
    run.finish(Result(study="walk.train"))
    with pytest.raises(UserError, match="no checkpoint yet") as caught:
        load_trained_policy(tmp_path / "run")
    assert "runs resume" in caught.value.hint


def test_walk_study_config_rejects_indivisible_batch_size():
    with pytest.raises(UserError, match=r"--batch-size 1000 .* 128") as caught:
        StudyConfig(batch_size=1_000, num_envs=(128, 500))
    assert "896" in caught.value.hint


def test_find_steepest_slope_stops_at_first_failed_slope():
    def row(slope, speed, fell=0.0):
        return {"slope_degrees": slope, "speed": speed, "fell": fell}

    rows = [
        row(-10, 0.6, 0.5),
        row(-5, 0.5),
        row(0, 0.5),
        row(5, 0.4),
        row(10, 0.3),
        row(15, 0.1),
        row(20, 0.4),
    ]
    assert find_steepest_slope(rows, 1, commanded_speed=0.5) == 10
    assert find_steepest_slope(rows, -1, commanded_speed=0.5) == 5
