from collections import Counter

import mujoco
import numpy as np
import pytest
import torch
from robot_masks import reset_physics

from mlscale.core.errors import WorkFailed
from mlscale.rl.robots.robot import parse_robot
from mlscale.rl.walk.config import LocomotionConfig
from mlscale.rl.walk.curriculum import SLOPE_PER_LEVEL_RAD
from mlscale.rl.walk.environment import (
    COMMAND_INTERVAL_STEPS,
    LocomotionEnv,
    check_simulation_stable,
)
from mlscale.rl.walk.observations import PROPRIOCEPTIVE_TERMS, ObservationLayout
from mlscale.rl.walk.robot_batch import RobotBatch

ZERO_ACTIONS = torch.zeros(4, 12)


def make_env(robot, **settings):
    return LocomotionEnv(LocomotionConfig(**{"num_envs": 4, **settings}), robot, threads=1)


def test_observation_terms_have_expected_order_and_scale(robot):
    robots = RobotBatch(robot, 2, threads=1)
    robots.commands_N3[:] = torch.tensor([0.5, -0.25, 1.0])
    robots.step(torch.full((2, 12), 0.1))
    observations = robots.observe()
    terms = dict(
        zip(
            [term.name for term in PROPRIOCEPTIVE_TERMS],
            observations.split([p.size for p in PROPRIOCEPTIVE_TERMS], 1),
            strict=True,
        )
    )
    states = robots.physics.states
    assert terms["command"][0].tolist() == pytest.approx([1.0, -0.5, 0.25])
    assert terms["actions"][0].tolist() == pytest.approx([0.1] * 12)
    torch.testing.assert_close(terms["joint_vel"], 0.05 * states.joint_velocities_N12)
    home = torch.from_numpy(robot.home_12).float()
    torch.testing.assert_close(terms["joint_pos"], states.joints_N12 - home)
    assert observations.shape[1] == 48


def test_asymmetric_actor_observes_everything_but_base_linear_velocity(robot):
    robots = make_env(robot, terrain="rough", asymmetric=True).robots
    assert robots.observe_all().shape == (4, 48 + 55)
    before = robots.observe()
    robots.body_frame.velocity_N3.add_(1.0)
    assert torch.equal(robots.observe(), before)
    assert torch.equal(robots.observe_all()[:, 3:], before)


def test_observation_noise_stays_within_bounds(robot):
    layout = ObservationLayout(scan_x=(0.0, 0.1), scan_y=(0.0,))
    robots = RobotBatch(robot, 64, threads=1, layout=layout)
    errors = robots.observe_all(torch.Generator().manual_seed(0)) - robots.observe()
    bounds = torch.tensor(
        [term.noise * scale for term in layout.terms for scale in term.element_scales]
    )
    assert (errors.abs() <= bounds + 1e-6).all()
    assert (errors.abs().amax(0) > 0.8 * bounds)[bounds > 0].all()


def test_clipped_actions_set_pd_joint_targets(robot):
    robots = RobotBatch(robot, 1, threads=1)
    robots.step(torch.full((1, 12), 100.0))  # clipped to 5
    home = torch.from_numpy(robot.home_12).float()
    states = robots.physics.states
    errors = home + 0.3 * 5 - states.joints_N12
    torques = (30 * errors - 0.8 * states.joint_velocities_N12).clamp(-33, 33)
    torch.testing.assert_close(robots.torques(), torques / (14.2 * 9.81 * 0.31))


def test_pd_torques_match_mujoco_for_limited_targets(robot):
    robot = parse_robot(robot.xml.replace('joint="LF_HFE"', 'joint="LF_HFE" ctrlrange="0.7 0.9"'))
    robots, data = RobotBatch(robot, 1, threads=1), robot.compute_kinematics(robot.home_19)
    robots.actions_N12[:], data.ctrl[:] = 2.0, robot.home_12 + 0.3 * 2.0
    mujoco.mj_forward(robot.model, data)
    torques = robots.compute_pd_torques(robots.physics.states.joints_N12, torch.zeros(1, 12))
    assert torques[0].tolist() == pytest.approx(data.actuator_force, abs=1e-4)


def test_env_ends_episode_and_resets_fallen_robot(robot):
    environment = make_env(robot)
    lying = robot.home_19.copy()
    lying[2:7] = [0.2, 0, 1, 0, 0]  # on its back
    reset_physics(environment.robots.physics, np.array([2]), lying, np.zeros(18))
    result = environment.step(ZERO_ACTIONS)
    assert result.done_N.tolist() == [False, False, True, False]
    assert result.fell_N.sum() == 1
    assert not result.timed_out_N.any()
    assert not environment.robots.fallen_N.any()


def test_slope_curriculum_promotes_and_demotes_by_distance_traveled(robot):
    environment = make_env(robot, slopes=True)
    environment.curriculum.levels_N[:] = torch.tensor([2, 2, 0, 10])
    environment._uphill_N[:] = torch.tensor([1.0, -1.0, 1.0, 1.0])
    environment.curriculum.commanded_distance_N[:] = 2.0
    environment.curriculum.traveled_distance_N[:] = torch.tensor([1.9, 0.1, 0.1, 1.9])
    environment._episode_steps_N[:] = COMMAND_INTERVAL_STEPS - 1
    environment.step(ZERO_ACTIONS)
    assert environment.curriculum.levels_N.tolist() == [3, 1, 0, 10]
    slopes = np.array([3, -1]) * SLOPE_PER_LEVEL_RAD
    gravity = environment.robots.gravity_N3[:2].numpy()
    assert gravity[:, 0] == pytest.approx(-np.sin(slopes))
    assert gravity[:, 2] == pytest.approx(-np.cos(slopes))


def test_terrain_curriculum_sets_step_heights_and_recycles_the_top_level(robot):
    environment = make_env(robot, num_envs=40, terrain="mixed")
    curriculum, terrain = environment.curriculum, environment.robots.terrain
    assert Counter(terrain.types) == {
        "stairs_up": 14,
        "stairs_down": 8,
        "rough": 6,
        "obstacles": 8,
        "slope": 4,
    }
    curriculum.levels_N[:] = torch.tensor([2, 2, 2, 0, *[10] * 32, 3, 3, 3, 3])
    curriculum.commanded_distance_N[:] = 2.0
    curriculum.traveled_distance_N[:] = torch.tensor([1.9, 1.0, 0.1, 0.1, *[1.9] * 36])
    environment._episode_steps_N[:] = COMMAND_INTERVAL_STEPS - 1
    assert environment.step(torch.zeros(40, 12)).timed_out_N.all()
    assert curriculum.levels_N[:4].tolist() == [3, 2, 1, 0]
    assert terrain.step_heights_N.numpy() == pytest.approx(0.0125 * curriculum.levels_N.numpy())
    assert len(curriculum.levels_N[4:36].unique()) > 5
    tilts = environment.robots.gravity_N3[:, 0].abs().asin().rad2deg()
    assert tilts.tolist() == pytest.approx([0] * 36 + [10] * 4)
    assert environment.compute_mean_levels(curriculum.levels_N.numpy())["terrain_level/slope"] == 4


def test_terrain_without_curriculum_starts_at_all_levels(robot):
    environment = make_env(robot, num_envs=100, terrain="stairs", curriculum=False)
    assert set(environment.curriculum.levels_N.tolist()) == set(range(11))
    assert environment.robots.terrain.step_heights_N.max() == 0.125


def test_friction_randomization_applies_to_the_terrain(robot):
    environment = make_env(robot, terrain="rough", randomize=("friction",))
    friction = environment.robots.physics.state_dict()["geom_friction"][:, :, 0]
    assert (friction[:, -32:] == friction[:, [-33]]).all()  # the boxes follow the last foot
    assert len(friction[:, -1].unique()) == 4


def test_env_samples_commands_within_mode_ranges(robot):
    forward = make_env(robot, num_envs=200).robots.commands_N3
    assert 0.3 <= forward[:, 0].min() < 0.35
    assert 0.95 < forward[:, 0].max() <= 1.0
    assert not forward[:, 1:].any()
    everywhere = make_env(robot, num_envs=200, commands="any").robots.commands_N3
    speeds = everywhere[:, :2].norm(dim=1)
    assert ((speeds == 0) | (speeds >= 0.2)).all()
    assert everywhere[:, 2].min() < -0.9


def test_domain_randomization_differs_per_robot(robot):
    environment = make_env(robot, randomize=("friction", "mass", "pushes", "noise"))
    saved = environment.robots.physics.state_dict()
    feet = [robot.model.geom(name).id for name in robot.feet]
    frictions = saved["geom_friction"][:, feet, 0]
    assert len(frictions[:, 0].unique()) == 4
    assert ((saved["body_mass"][:, 1] - 6).abs() <= 1.5).all()
    environment._episode_steps_N[:] = torch.tensor([499, 0, 0, 0])
    before = environment.robots.physics.states.velocity_N3.clone()
    environment.step(ZERO_ACTIONS)
    moved = (environment.robots.physics.states.velocity_N3 - before)[:, :2].norm(dim=1)
    assert moved[0] > 0.1


def test_check_simulation_stable_raises_if_over_one_percent_diverge():
    check_simulation_stable(1, 64)
    check_simulation_stable(5, 512)
    with pytest.raises(WorkFailed, match="diverged for 6 of 512 robots"):
        check_simulation_stable(6, 512)
