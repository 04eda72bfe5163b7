"""Training as a whole: seeds, resuming, and what it refuses."""

import importlib.util
from statistics import mean

import pytest
import torch

from mlscale.core.checkpoints import load_checkpoint, save_checkpoint
from mlscale.core.errors import UserError
from mlscale.core.results import Result
from mlscale.core.runs import open_run
from mlscale.rl.robots.robot import own_robot, read_robot
from mlscale.rl.walk.config import LearnConfig, StudyConfig, TrainConfig
from mlscale.rl.walk.evaluate import steepest
from mlscale.rl.walk.train import device_for
from mlscale.rl.walk.trained import load_trained
from mlscale.rl.walk.trainer import Trainer

VARIED = ("friction", "mass", "pushes", "noise")


def config(**changes):
    settings = {"robots": 8, "steps": 6, "samples": 8 * 6 * 4, "learn": LearnConfig(hidden=(8,))}
    return TrainConfig(**{**settings, **changes})


def trained(robot, num_updates, **changes):
    trainer = Trainer(config(**changes), robot, lambda _: None, threads=1)
    for _ in range(num_updates):
        trainer.advance()
    return trainer


def weights(trainer):
    return torch.cat([one.detach().flatten() for one in trainer.networks.parameters().values()])


def test_the_same_seed_gives_the_same_policy_and_another_a_different_one(robot):
    first, again, other = (trained(robot, 2, seed=seed) for seed in (0, 0, 1))
    assert torch.equal(weights(first), weights(again))
    assert not torch.equal(weights(first), weights(other))


@pytest.mark.slow
def test_trainer_learns_to_increase_reward(robot):
    # Less exploration noise and a short horizon show progress early; see tests/nightly for a
    # full run with the default settings.
    learn = LearnConfig(first_noise=0.5, discount=0.9, kl=0.03)
    records = []
    trainer = Trainer(config(robots=64, steps=12, learn=learn), robot, records.append, threads=1)
    for _ in range(36):
        trainer.advance()
    # Without updates the mean is 0.18; with them it is 0.33 to 0.45, depending on the action noise.
    assert mean(record["reward"] for record in records[-12:]) > 0.26


@pytest.mark.parametrize("changes", [{}, {"slopes": True, "randomise": VARIED}])
def test_a_resumed_training_equals_an_unbroken_one_bit_for_bit(robot, changes, tmp_path):

    records = [], []
    unbroken, broken = (Trainer(config(**changes), robot, log.append, threads=1) for log in records)
    for trainer in (unbroken, broken):
        # Clocks near the end: commands, pushes and episodes change while it trains.
        trainer.environment._clock_N[:] = [990, 995, 240, 245, 488, 490, 740, 0]
    for _ in range(2):
        unbroken.advance()
        broken.advance()
    save_checkpoint(tmp_path, broken.step, *broken.saved())
    resumed = Trainer(config(**changes), robot, records[1].append, threads=1)
    resumed.load(*load_checkpoint(tmp_path, broken.step))
    for _ in range(2):
        unbroken.advance()
        resumed.advance()
    assert torch.equal(weights(unbroken), weights(resumed))
    assert records[0] == records[1]


@pytest.mark.slow
def test_robots_of_the_engine_for_gpus_learn_and_resume_as_others_do(monkeypatch, tmp_path):
    pytest.importorskip("mujoco_warp")
    from mlscale.rl.robots.warp_physics import WarpPhysics

    robot = read_robot(own_robot().xml)
    robot.model.opt.iterations = robot.model.opt.ls_iterations = 20  # to the solver's end
    changes = {"slopes": True, "randomise": VARIED, "samples": 8 * 6 * 2}
    records = {"cpu": [], "warp": [], "resumed": []}
    own = Trainer(config(**changes), robot, records["cpu"].append, threads=1)
    monkeypatch.setattr(
        "mlscale.rl.walk.walkers.make_physics",
        lambda robot, num, device, threads: WarpPhysics(robot, num, device),
    )
    ours = Trainer(config(**changes), robot, records["warp"].append)
    for trainer in (own, ours):
        trainer.environment._clock_N[:] = [990, 995, 240, 245, 488, 490, 740, 0]
        trainer.advance()
    check_alike(records["warp"][0], records["cpu"][0])

    save_checkpoint(tmp_path, ours.step, *ours.saved())
    resumed = Trainer(config(**changes), robot, records["resumed"].append)
    resumed.load(*load_checkpoint(tmp_path, ours.step))
    ours.advance()
    resumed.advance()
    assert torch.equal(weights(ours), weights(resumed))
    assert records["warp"][1:] == records["resumed"]
    own.load(*load_checkpoint(tmp_path, own.step))  # the other engine goes on from there too
    own.advance()
    check_alike(records["warp"][1], records["cpu"][1])


def check_alike(ours, theirs):
    for name in ("tracking", "reward", "falls", "torques"):
        assert ours[name] == pytest.approx(theirs[name], rel=1e-3)


def test_a_gpu_is_taken_where_there_is_one_and_the_extra_for_it(monkeypatch):
    engine = []
    monkeypatch.setattr(importlib.util, "find_spec", lambda _: engine[0] if engine else None)
    assert device_for("auto") == device_for("cpu") == "cpu"
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    assert device_for("auto") == "cpu"
    with pytest.raises(UserError, match="extra 'gpu'") as caught:
        device_for("cuda")
    assert "mlscale[gpu]" in caught.value.hint
    engine.append("found")
    assert device_for("auto") == device_for("cuda") == "cuda"
    assert device_for("cpu") == "cpu"


def test_a_device_on_which_robots_do_not_move_is_refused():
    with pytest.raises(UserError, match="do not move on mps"):
        config(device="mps")


def test_the_run_of_another_study_or_without_a_checkpoint_is_refused(tmp_path):
    run = open_run("walk.train", config(), out=tmp_path / "run")
    run.finish(Result(study="walk.train"))
    with pytest.raises(UserError, match="no checkpoint yet") as caught:
        load_trained(tmp_path / "run")
    assert "runs resume" in caught.value.hint


def test_a_batch_that_does_not_divide_into_the_robots_is_refused():
    with pytest.raises(UserError, match="--batch 1000 does not divide into 128 robots") as caught:
        StudyConfig(batch=1_000, split=(128, 500))
    assert "896" in caught.value.hint


def test_the_steepest_slope_is_the_last_before_one_that_is_not_managed():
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
    assert steepest(rows, 1, asked=0.5) == 10
    assert steepest(rows, -1, asked=0.5) == 5
