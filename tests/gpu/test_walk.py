"""Robots that move and learn on a CUDA device; what they learned is read on the CPU."""

import dataclasses

import numpy as np
import pytest
import torch

from mlscale.core.runs import open_run
from mlscale.rl.robots.physics import CpuPhysics
from mlscale.rl.robots.robot import own_robot, read_robot
from mlscale.rl.walk.config import TrainConfig
from mlscale.rl.walk.playing import measure, standing
from mlscale.rl.walk.train import CHECK
from mlscale.rl.walk.train import run as train
from mlscale.rl.walk.trained import load_trained

pytestmark = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")


def test_robots_move_there_as_on_the_cpu():
    pytest.importorskip("mujoco_warp")
    from mlscale.rl.robots.warp_physics import WarpPhysics

    robot = read_robot(own_robot().xml)
    robot.model.opt.iterations = robot.model.opt.ls_iterations = 20  # to the solver's end
    engines = WarpPhysics(robot, 64, "cuda"), CpuPhysics(robot, 64)
    noise = np.random.default_rng(0).uniform(-0.3, 0.3, (20, 64, 12))
    for step, targets_N12 in enumerate(torch.from_numpy(robot.home_12 + noise).float()):
        if step == 10:  # what was captured reads what is written later
            for physics in engines:
                physics.vary(np.linspace(0.4, 1.2, 64), np.linspace(-1.5, 1.5, 64))
                physics.tilt(np.arange(64), np.linspace(-0.2, 0.2, 64))
                physics.place(np.arange(0, 64, 2), robot.home_19, np.zeros(18))
        assert not engines[0].step(targets_N12.cuda()).any()
        engines[1].step(targets_N12)
    for ours, theirs in zip(*(physics.states for physics in engines), strict=True):
        torch.testing.assert_close(ours.cpu(), theirs, rtol=1e-3, atol=1e-3)


def test_a_robot_learns_to_walk_there_and_its_run_is_read_on_the_cpu(tmp_path):
    pytest.importorskip("mujoco_warp")
    config = TrainConfig(samples=1_200_000, device="cuda")
    for samples in (config.samples // 2, config.samples):  # the second half resumes
        run = open_run(
            "walk.train", dataclasses.replace(config, samples=samples), out=tmp_path / "run"
        )
        result = train(dataclasses.replace(config, samples=samples), run)
        run.finish(result)
        assert run.device == "cuda"
    assert result.metrics["tracking"].value > 0.85
    trained = load_trained(tmp_path / "run")
    assert next(trained.policy.parameters()).device.type == "cpu"
    measured = measure(standing(trained.robot, 64, [0.0]), trained.policy, CHECK)
    assert np.nanmean(measured.speed_N) == pytest.approx(0.5, abs=0.12)
    assert measured.fell_N.sum() <= 6
