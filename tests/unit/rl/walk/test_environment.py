import numpy as np
import pytest
import torch

from mlscale.core.errors import WorkFailed
from mlscale.rl.walk.config import LocomotionConfig
from mlscale.rl.walk.environment import (
    COMMAND_INTERVAL_STEPS,
    SLOPE_PER_LEVEL_RAD,
    LocomotionEnv,
    check_simulation_stable,
)
from mlscale.rl.walk.robot_batch import (
    OBSERVATION_TERMS,
    RobotBatch,
    get_observation_noise_scales,
    get_observation_scales,
)

ZERO_ACTIONS = torch.zeros(4, 12)


def make_env(robot, **settings):
    return LocomotionEnv(LocomotionConfig(**{"robots": 4, **settings}), robot, threads=1)


def test_observation_terms_have_expected_order_and_scale(robot):
    robots = RobotBatch(robot, 2, threads=1)
    robots.commands_N3[:] = torch.tensor([0.5, -0.25, 1.0])
    robots.step(torch.full((2, 12), 0.1))
    observations = robots.observe()
    terms = dict(
        zip(
            [term.name for term in OBSERVATION_TERMS],
            observations.split([p.size for p in OBSERVATION_TERMS], 1),
            strict=True,
        )
    )
    states = robots.physics.states
    assert terms["command"][0].tolist() == pytest.approx([1.0, -0.5, 0.25])
    assert terms["actions"][0].tolist() == pytest.approx([0.1] * 12)
    torch.testing.assert_close(terms["joint_vel"], 0.05 * states.joint_velocities_N12)
    home = torch.from_numpy(robot.home_12).float()
    torch.testing.assert_close(terms["joint_pos"], states.joints_N12 - home)
    assert (
        len(get_observation_scales())
        == len(get_observation_noise_scales())
        == observations.shape[1]
        == 48
    )


def test_observation_noise_stays_within_bounds(robot):
    robots = RobotBatch(robot, 64, threads=1)
    errors = robots.observe(torch.Generator().manual_seed(0)) - robots.observe()
    bounds = torch.tensor(get_observation_noise_scales()) * torch.tensor(get_observation_scales())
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


def test_env_ends_episode_and_resets_fallen_robot(robot):
    environment = make_env(robot)
    lying = robot.home_19.copy()
    lying[2:7] = [0.2, 0, 1, 0, 0]  # on its back
    environment.robots.physics.reset(np.array([2]), lying, np.zeros(18))
    result = environment.step(ZERO_ACTIONS)
    assert result.done_N.tolist() == [False, False, True, False]
    assert result.falls == 1
    assert not result.timed_out_N.any()
    assert not environment.robots.fallen_N.any()


def test_slope_curriculum_promotes_and_demotes_by_distance_traveled(robot):
    environment = make_env(robot, slopes=True)
    environment.levels_N = np.array([2, 2, 0, 10])
    environment._uphill_N = np.array([1.0, -1.0, 1.0, 1.0])
    environment._commanded_distance_N = np.full(4, 2.0)
    environment._traveled_distance_N = np.array([1.9, 0.1, 0.1, 1.9])
    environment._episode_steps_N = np.full(4, COMMAND_INTERVAL_STEPS - 1)
    environment.step(ZERO_ACTIONS)
    assert environment.levels_N.tolist() == [3, 1, 0, 10]
    slopes = np.array([3, -1]) * SLOPE_PER_LEVEL_RAD
    gravity = environment.robots.gravity_N3[:2].numpy()
    assert gravity[:, 0] == pytest.approx(-np.sin(slopes))
    assert gravity[:, 2] == pytest.approx(-np.cos(slopes))


def test_env_samples_commands_within_mode_ranges(robot):
    forward = make_env(robot, robots=200).robots.commands_N3
    assert 0.3 <= forward[:, 0].min() < 0.35
    assert 0.95 < forward[:, 0].max() <= 1.0
    assert not forward[:, 1:].any()
    everywhere = make_env(robot, robots=200, commands="any").robots.commands_N3
    speeds = everywhere[:, :2].norm(dim=1)
    assert ((speeds == 0) | (speeds >= 0.2)).all()
    assert everywhere[:, 2].min() < -0.9


def test_domain_randomization_differs_per_robot(robot):
    environment = make_env(robot, randomise=("friction", "mass", "pushes", "noise"))
    saved = environment.robots.physics.state_dict()
    feet = [robot.model.geom(name).id for name in robot.feet]
    frictions = saved["geom_friction"][:, feet, 0]
    assert len(frictions[:, 0].unique()) == 4
    assert ((saved["body_mass"][:, 1] - 6).abs() <= 1.5).all()
    environment._episode_steps_N[:] = [499, 0, 0, 0]
    before = environment.robots.physics.states.velocity_N3.clone()
    environment.step(ZERO_ACTIONS)
    moved = (environment.robots.physics.states.velocity_N3 - before)[:, :2].norm(dim=1)
    assert moved[0] > 0.1


def test_check_simulation_stable_raises_if_over_one_percent_diverge():
    check_simulation_stable(1, 64)
    check_simulation_stable(5, 512)
    with pytest.raises(WorkFailed, match="diverged for 6 of 512 robots"):
        check_simulation_stable(6, 512)
