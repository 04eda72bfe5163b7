"""Tests of the gait metrics and the terrain success rates."""

import itertools

import mujoco
import numpy as np
import pytest
import torch

from mlscale.rl.walk import traversal
from mlscale.rl.walk.config import TrainConfig
from mlscale.rl.walk.gait import GaitRecorder
from mlscale.rl.walk.robot_batch import RobotBatch
from mlscale.rl.walk.terrains import make_eval_terrain, make_training_terrain
from mlscale.rl.walk.trained import TrainedPolicy


def make_trot_actions(step):
    """Return an open-loop 2 Hz trot that lifts the right hind foot less than the others."""
    phases = 2 * np.pi * (2 * 0.02 * step + np.array([0, 0.5, 0.5, 0]))
    lift = np.maximum(np.sin(phases), 0) * [1, 1, 1, 0.5]
    actions = np.stack([0 * phases, lift - 1.2 * np.cos(phases), -2 * lift], axis=1)
    return torch.from_numpy(actions.reshape(1, 12)).float()


def test_gait_metrics_match_a_plain_mujoco_loop(robot):
    robots, model = RobotBatch(robot, 1, threads=1), robot.model
    recorder, data = GaitRecorder(robots), mujoco.MjData(model)
    robots.on_substep = recorder.record_substep
    mujoco.mj_resetDataKeyframe(model, data, 0)
    feet = [model.geom(name).id for name in robot.feet]
    work, distance, base_heights, foot_heights, contacts, slips = 0.0, 0.0, [], [], [], []
    for step in range(100):
        robots.step(make_trot_actions(step))
        recorder.record_step()
        data.ctrl[:] = robot.home_12 + 0.3 * make_trot_actions(step)[0].numpy()
        for _ in range(4):
            previous = data.geom_xpos[feet, :2].copy()
            errors = data.ctrl - data.qpos[7:]
            mujoco.mj_step(model, data)
            # The implicit integrator applies the damping at the new velocity.
            torques = robot.stiffness_12 * errors - robot.damping_12 * data.qvel[6:]
            torques = torques.clip(-robot.torque_12, robot.torque_12)
            work += np.abs(torques * data.qvel[6:]).sum() * 0.005
            distance += data.xmat[1, ::3] @ data.qvel[:3] * 0.005
        base_heights.append(data.qpos[2])
        foot_heights.append(data.geom_xpos[feet, 2] - 0.022)
        contacts.append(data.sensordata > 1)
        slips += [
            *np.linalg.norm(data.geom_xpos[feet, :2] - previous, axis=1)[contacts[-1]] / 0.005
        ]
    clearances = []
    for heights, is_down in zip(np.transpose(foot_heights), np.transpose(contacts), strict=True):
        downs = np.flatnonzero(is_down)
        swings = [heights[a + 1 : b] for a, b in itertools.pairwise(downs) if b > a + 1]
        clearances.append(np.mean([max(swing.max(), 0) for swing in swings] or [0]))

    metrics = recorder.compute_metrics(np.array([True]))
    assert max(clearances) > 0.02
    assert metrics.foot_clearance_4 == pytest.approx(clearances, abs=1e-3)
    assert metrics.base_height == pytest.approx(np.mean(base_heights), abs=1e-4)
    assert metrics.foot_slip == pytest.approx(np.mean(slips), rel=0.05)
    assert metrics.cost_of_transport == pytest.approx(
        work / (14.2 * 9.81 * abs(distance)), rel=0.01
    )
    assert recorder.compute_metrics(np.array([False])) is None


def test_traversal_counts_only_robots_that_leave_the_square_before_falling(robot, monkeypatch):
    paths = [  # x, y and whether the robot is down, at two times; the goal is 2.015 m away
        [(1.0, 0.0, False), (0.0, -2.1, False)],
        [(2.1, 0.0, False), (2.5, 0.0, True)],
        [(1.0, 0.0, True), (2.5, 0.0, False)],
        [(1.0, 1.0, False), (1.9, 1.9, False)],
    ]

    def follow_paths(robots, policy, commands):
        assert commands[0].length_s == pytest.approx(2 * 2.015 / 0.5)
        for frame in torch.tensor(paths).transpose(0, 1):
            robots.physics.states.position_N3[:, :2] = frame[:, :2]
            robots.fallen_N = frame[:, 2].bool()
            yield

    monkeypatch.setattr(traversal, "follow_commands", follow_paths)
    trained = TrainedPolicy(TrainConfig(), 0, robot, None, None)
    row = traversal.evaluate_traversal(trained, "rough", 0.1, num_robots=4, speed=0.5, seed=0)
    assert (row["success"], row["fell"]) == (0.5, 0.25)


@pytest.mark.parametrize("name", ["rough", "obstacles"])
def test_evaluation_layouts_differ_from_training_layouts_of_the_same_seed(robot, name):
    config = TrainConfig(terrain=name, num_envs=32)
    training = make_training_terrain(config, robot, "cpu")
    training.step_heights_N[:] = 0.1
    evaluation = make_eval_terrain(config, robot, [name] * 32, [0.1] * 32, config.seed)
    tiles = [terrain.get_tile(k) for terrain in (training, evaluation) for k in range(32)]
    assert len({tile.heights_XY.tobytes() for tile in tiles}) == 64
