import numpy as np
import pytest
import torch

from mlscale.core.errors import WorkFailed
from mlscale.rl.walk.config import RobotsConfig
from mlscale.rl.walk.environment import COMMAND_STEPS, LEVEL, Environment, check_diverged
from mlscale.rl.walk.walkers import OBSERVATIONS, Walkers, noises_48, scales_48

STILL = torch.zeros(4, 12)


def make(robot, **settings):
    return Environment(RobotsConfig(**{"robots": 4, **settings}), robot, threads=1)


def test_an_observation_holds_its_parts_in_their_order_and_scale(robot):
    walkers = Walkers(robot, 2, threads=1)
    walkers.commands_N3[:] = torch.tensor([0.5, -0.25, 1.0])
    walkers.drive(torch.full((2, 12), 0.1))
    seen = walkers.observe()
    parts = dict(
        zip(
            [part.name for part in OBSERVATIONS],
            seen.split([p.size for p in OBSERVATIONS], 1),
            strict=True,
        )
    )
    states = walkers.physics.states
    assert parts["command"][0].tolist() == pytest.approx([1.0, -0.5, 0.25])
    assert parts["actions"][0].tolist() == pytest.approx([0.1] * 12)
    torch.testing.assert_close(parts["joint_vel"], 0.05 * states.joint_speeds_N12)
    home = torch.from_numpy(robot.home_12).float()
    torch.testing.assert_close(parts["joint_pos"], states.joints_N12 - home)
    assert len(scales_48()) == len(noises_48()) == seen.shape[1] == 48


def test_sensors_err_within_their_bounds(robot):
    walkers = Walkers(robot, 64, threads=1)
    errors = walkers.observe(torch.Generator().manual_seed(0)) - walkers.observe()
    bounds = torch.tensor(noises_48()) * torch.tensor(scales_48())
    assert (errors.abs() <= bounds + 1e-6).all()
    assert (errors.abs().amax(0) > 0.8 * bounds)[bounds > 0].all()


def test_an_action_moves_the_targets_of_the_joints(robot):
    walkers = Walkers(robot, 1, threads=1)
    walkers.drive(torch.full((1, 12), 100.0))  # cut to 5
    home = torch.from_numpy(robot.home_12).float()
    states = walkers.physics.states
    errors = home + 0.3 * 5 - states.joints_N12
    torques = (30 * errors - 0.8 * states.joint_speeds_N12).clamp(-33, 33)
    torch.testing.assert_close(walkers.torques(), torques / (14.2 * 9.81 * 0.31))


def test_the_fallen_stand_up_again_and_their_episode_has_ended(robot):
    environment = make(robot)
    lying = robot.home_19.copy()
    lying[2:7] = [0.2, 0, 1, 0, 0]  # on its back
    environment.walkers.physics.place(np.array([2]), lying, np.zeros(18))
    taken = environment.step(STILL)
    assert taken.ended_N.tolist() == [False, False, True, False]
    assert taken.falls == 1
    assert not taken.out_of_time_N.any()
    assert not environment.walkers.fallen_N.any()


def test_slopes_get_steeper_for_robots_that_cope_and_gentler_for_others(robot):
    environment = make(robot, slopes=True)
    environment.levels_N = np.array([2, 2, 0, 10])
    environment._uphill_N = np.array([1.0, -1.0, 1.0, 1.0])
    environment._asked_N = np.full(4, 2.0)
    environment._went_N = np.array([1.9, 0.1, 0.1, 1.9])
    environment._clock_N = np.full(4, COMMAND_STEPS - 1)
    environment.step(STILL)
    assert environment.levels_N.tolist() == [3, 1, 0, 10]
    slopes = np.array([3, -1]) * LEVEL
    gravity = environment.walkers.gravity_N3[:2].numpy()
    assert gravity[:, 0] == pytest.approx(-np.sin(slopes))
    assert gravity[:, 2] == pytest.approx(-np.cos(slopes))


def test_commands_are_those_asked_for(robot):
    forward = make(robot, robots=200).walkers.commands_N3
    assert 0.3 <= forward[:, 0].min() < 0.35
    assert 0.95 < forward[:, 0].max() <= 1.0
    assert not forward[:, 1:].any()
    everywhere = make(robot, robots=200, commands="any").walkers.commands_N3
    speeds = everywhere[:, :2].norm(dim=1)
    assert ((speeds == 0) | (speeds >= 0.2)).all()
    assert everywhere[:, 2].min() < -0.9


def test_what_varies_differs_from_robot_to_robot(robot):
    environment = make(robot, randomise=("friction", "mass", "pushes", "noise"))
    saved = environment.walkers.physics.saved()
    feet = [robot.model.geom(name).id for name in robot.feet]
    frictions = saved["geom_friction"][:, feet, 0]
    assert len(frictions[:, 0].unique()) == 4
    assert ((saved["body_mass"][:, 1] - 6).abs() <= 1.5).all()
    environment._clock_N[:] = [499, 0, 0, 0]
    before = environment.walkers.physics.states.velocity_N3.clone()
    environment.step(STILL)
    moved = (environment.walkers.physics.states.velocity_N3 - before)[:, :2].norm(dim=1)
    assert moved[0] > 0.1


def test_physics_that_diverges_for_too_many_robots_is_a_failure():
    check_diverged(1, 64)
    check_diverged(5, 512)
    with pytest.raises(WorkFailed, match="diverged for 6 of 512 robots"):
        check_diverged(6, 512)
