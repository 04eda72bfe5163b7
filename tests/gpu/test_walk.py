"""GPU tests of locomotion: simulation and training on CUDA, evaluation on the CPU."""

import dataclasses

import numpy as np
import pytest
import torch
from robot_masks import reset_physics, set_slopes

from mlscale.core.runs.opening import open_run
from mlscale.rl.robots.physics import CpuPhysics
from mlscale.rl.robots.robot import load_default_robot, parse_robot
from mlscale.rl.walk.config import TrainConfig
from mlscale.rl.walk.rollouts import evaluate_tracking, spawn_robots
from mlscale.rl.walk.train import EVAL_VELOCITY_COMMAND
from mlscale.rl.walk.train import run as train
from mlscale.rl.walk.trained import load_trained_policy


def test_cuda_physics_matches_cpu_physics():
    pytest.importorskip("mujoco_warp")
    from mlscale.rl.robots.warp_physics import WarpPhysics

    robot = parse_robot(load_default_robot().xml)
    robot.model.opt.iterations = robot.model.opt.ls_iterations = 20  # let the solver converge
    engines = WarpPhysics(robot, 64, "cuda"), CpuPhysics(robot, 64)
    noise = np.random.default_rng(0).uniform(-0.3, 0.3, (20, 64, 12))
    for step, targets_N12 in enumerate(torch.from_numpy(robot.home_12 + noise).float()):
        if step == 10:  # the captured graph must see later writes
            for physics in engines:
                physics.randomize(np.linspace(0.4, 1.2, 64), np.linspace(-1.5, 1.5, 64))
                set_slopes(physics, np.arange(64), np.linspace(-0.2, 0.2, 64))
                reset_physics(physics, np.arange(0, 64, 2), robot.home_19, np.zeros(18))
        assert not engines[0].step(targets_N12.cuda()).any()
        engines[1].step(targets_N12)
    for on_cuda, on_cpu in zip(*(physics.states for physics in engines), strict=True):
        torch.testing.assert_close(on_cuda.cpu(), on_cpu, rtol=1e-3, atol=1e-3)


def test_policy_trained_on_cuda_walks_and_loads_on_cpu(tmp_path):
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
    trained = load_trained_policy(tmp_path / "run")
    assert next(trained.policy.parameters()).device.type == "cpu"
    measured = evaluate_tracking(
        spawn_robots(trained.robot, 64, [0.0]), trained.policy, EVAL_VELOCITY_COMMAND
    )
    assert np.nanmean(measured.speed_N) == pytest.approx(0.5, abs=0.12)
    assert measured.fell_N.sum() <= 6
