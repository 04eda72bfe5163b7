"""Tests of the left-right symmetry constraint against mirrored physics."""

import numpy as np
import pytest
import torch
from robot_masks import set_robot_states

from mlscale.rl.robots.robot import parse_robot
from mlscale.rl.robots.terrain import Terrain, TerrainShape
from mlscale.rl.walk.config import TrainConfig
from mlscale.rl.walk.hyperparameters import GroundConfig, PpoConfig
from mlscale.rl.walk.robot_batch import RobotBatch
from mlscale.rl.walk.symmetry import find_joint_reflection
from mlscale.rl.walk.trainer import PpoTrainer

MIRRORED_JOINTS = [3, 4, 5, 0, 1, 2, 9, 10, 11, 6, 7, 8]
MIRRORED_SIGNS = [-1.0, 1.0, 1.0] * 4


def make_trainer(robot, **changes):
    settings = {
        "num_envs": 8,
        "num_steps_per_env": 4,
        "terrain": "stairs",
        "learn": PpoConfig(hidden=(9, 6)),
    }
    return PpoTrainer(TrainConfig(**settings | changes), robot, lambda _: None, threads=1)


def mirror_actions(actions):
    return actions[MIRRORED_JOINTS] * torch.tensor(MIRRORED_SIGNS)


def test_joint_reflection_follows_the_joint_axes(robot):
    reflection = find_joint_reflection(robot)
    assert (reflection.indices.tolist(), reflection.signs.tolist()) == (
        MIRRORED_JOINTS,
        MIRRORED_SIGNS,
    )
    flipped = parse_robot(robot.xml.replace('"RF_HAA" class="abduction"', '"RF_HAA" axis="-1 0 0"'))
    assert find_joint_reflection(flipped).signs[[0, 3, 6, 9]].tolist() == [1, 1, -1, -1]


def test_trainer_skips_the_constraint_if_robot_or_scan_is_asymmetric(robot):
    assert make_trainer(robot).is_symmetric
    uneven = parse_robot(
        robot.xml.replace('"RF_shank" pos="0 0 -0.2"', '"RF_shank" pos="0 0 -0.17"')
    )
    assert not make_trainer(uneven).is_symmetric
    assert not make_trainer(robot, ground=GroundConfig(scan_y=(-0.1, 0.2))).is_symmetric


@pytest.mark.parametrize("asymmetric", [False, True])
def test_trained_networks_act_symmetrically_in_mirrored_simulations(robot, asymmetric):
    trainer = make_trainer(robot, asymmetric=asymmetric)
    for _ in range(2):
        trainer.advance()
    terrain = Terrain(["stairs_up"] * 2, TerrainShape(0.31, 0.4, 0.1), np.random.default_rng(0))
    terrain.step_heights_N[:] = 0.1
    robots = RobotBatch(robot, 2, threads=1, layout=trainer.layout, terrain=terrain)
    qpos = np.tile(robot.home_19, (2, 1))
    qpos[:, 1], qpos[:, 3], qpos[:, 6] = [0.11, -0.11], np.cos(0.4), [np.sin(0.4), -np.sin(0.4)]
    set_robot_states(robots, np.arange(2), qpos, np.zeros(18))
    robots.commands_N3[:] = torch.tensor([[0.5, 0.3, 0.7], [0.5, -0.3, -0.7]])
    for actions in torch.randn(5, 12, generator=torch.Generator().manual_seed(0)):
        robots.step(torch.stack([actions, mirror_actions(actions)]))
    networks = trainer.networks
    with torch.no_grad():
        actions, values = networks.actor(robots.observe()), networks.critic(robots.observe_all())
    assert not torch.allclose(actions[0], actions[1], atol=1e-3)
    torch.testing.assert_close(actions[1], mirror_actions(actions[0]), atol=1e-4, rtol=0)
    torch.testing.assert_close(values[1], values[0], atol=1e-4, rtol=0)
    torch.testing.assert_close(networks.log_std_12[MIRRORED_JOINTS], networks.log_std_12.data)


def test_deterministic_policy_leads_with_a_diagonal_pair_in_the_standing_pose(robot):
    trainer = make_trainer(robot, terrain="flat")
    observations = RobotBatch(robot, 1, threads=1).observe()
    offsets = (trainer.policy()(observations) - trainer.networks.actor(observations))[0]
    assert offsets.tolist() == pytest.approx(
        [0, 0, 0.05, 0, 0, -0.05, 0, 0, -0.05, 0, 0, 0.05], abs=1e-6
    )
