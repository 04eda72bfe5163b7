"""MuJoCo Warp, on its own CPU device, moves robots as MuJoCo does."""

import mujoco
import numpy as np
import pytest
import torch

from mlscale.core.errors import UserError
from mlscale.rl.robots.physics import CpuPhysics
from mlscale.rl.robots.robot import own_robot, read_robot
from mlscale.rl.robots.warp_physics import WarpPhysics, room_for_contacts

EVERYONE = np.arange(4)
TOLERANCES = {"joint_speeds_N12": 1e-4, "turning_N3": 1e-4, "velocity_N3": 1e-5}
"""Of float32 against float64, after 20 control steps; 1e-6 for positions."""


def test_there_is_room_for_all_that_a_robot_can_touch_with(robot):
    model = robot.model
    # A box of eight corners, eight capsules of two ends, four feet; twelve joints at their limits
    assert room_for_contacts(model) == (8 + 8 * 2 + 4, 28 * 4 + 12)
    data = mujoco.MjData(model)
    data.qpos[:] = robot.home_19
    data.qpos[2], data.qpos[7:] = -0.3, 9.0  # under the floor, every joint beyond its limit
    mujoco.mj_forward(model, data)
    assert data.ncon == 28 - 4  # MuJoCo takes four corners of a box at most
    assert data.nefc == (28 - 4) * 4 + 12


def test_a_robot_that_stands_on_its_feet_alone_needs_little_room(robot):
    spec = mujoco.MjSpec.from_string(robot.xml)
    for geom in spec.geoms:
        if geom.name not in (*robot.feet, "floor"):
            geom.contype = geom.conaffinity = 0
    assert room_for_contacts(spec.compile()) == (4, 4 * 4 + 12)


@pytest.fixture(scope="module")
def exact():
    """Return the robot with a solver that comes to its end: both engines then agree."""
    robot = read_robot(own_robot().xml)
    robot.model.opt.iterations = robot.model.opt.ls_iterations = 20
    return robot


@pytest.fixture
def engines(exact):
    pytest.importorskip("mujoco_warp")
    return WarpPhysics(exact, len(EVERYONE), "cpu"), CpuPhysics(exact, len(EVERYONE), threads=1)


def targets_of(robot, num_steps, seed=0):
    noise = np.random.default_rng(seed).uniform(-0.3, 0.3, (num_steps, len(EVERYONE), 12))
    return torch.from_numpy(robot.home_12 + noise).float()


def check_equal(ours, theirs):
    assert torch.equal(ours.states.touches_N4, theirs.states.touches_N4)
    for name in ours.states._fields[:-1]:
        found, expected = getattr(ours.states, name), getattr(theirs.states, name)
        torch.testing.assert_close(found, expected, rtol=1e-5, atol=TOLERANCES.get(name, 1e-6))


@pytest.mark.slow
@pytest.mark.parametrize("is_captured", [True, False])
def test_robots_move_as_in_mujoco(exact, engines, is_captured, monkeypatch):
    monkeypatch.setattr(WarpPhysics, "_can_capture", lambda _: is_captured)
    for targets_N12 in targets_of(exact, 20):
        diverged = [physics.step(targets_N12).tolist() for physics in engines]
        assert diverged == [[False] * 4] * 2
    check_equal(*engines)
    assert engines[0].states.touches_N4.any()


@pytest.mark.slow
def test_slopes_frictions_weights_and_pushes_are_those_of_mujoco(exact, engines):
    before = engines[0].states.position_N3.clone()
    for physics in engines:
        physics.vary(np.array([0.3, 0.8, 1.0, 1.2]), np.array([-1.5, 0.0, 1.0, 1.5]))
        physics.tilt(EVERYONE, np.array([0.3, 0.1, 0.0, -0.1]))
        lying = np.tile(exact.home_19, (2, 1))
        lying[:, 2:7] = [0.2, 0, 1, 0, 0]
        physics.place(EVERYONE[2:], lying, np.full((2, 18), 0.1))
    check_equal(*engines)
    for step, targets_N12 in enumerate(targets_of(exact, 20)):
        for physics in engines:
            if step == 10:
                physics.push(np.array([1]), np.array([[0.0, 0.7]]))
            physics.step(targets_N12)
    check_equal(*engines)
    moved = engines[0].states.position_N3 - before
    assert moved[0, 0] < -0.02  # down its slope
    assert moved[1, 1] > 0.03  # to where it was pushed


@pytest.mark.slow
def test_what_is_saved_moves_on_in_either_engine(exact, engines):
    steps = targets_of(exact, 15)
    for physics in engines:
        physics.vary(np.array([0.5, 0.8, 1.0, 1.2]), np.array([-1.0, 0.0, 1.0, 2.0]))
        physics.tilt(EVERYONE, np.array([0.0, 0.1, 0.2, -0.1]))
        for targets_N12 in steps[:10]:
            physics.step(targets_N12)
    resumed, crossed = WarpPhysics(exact, 4, "cpu"), WarpPhysics(exact, 4, "cpu")
    back = CpuPhysics(exact, 4, threads=1)
    resumed.load(engines[0].saved())
    crossed.load(engines[1].saved())
    back.load(engines[0].saved())
    for targets_N12 in steps[10:]:
        for physics in (*engines, resumed, crossed, back):
            physics.step(targets_N12)
    assert all(torch.equal(a, b) for a, b in zip(resumed.states, engines[0].states, strict=True))
    check_equal(crossed, engines[1])
    check_equal(back, engines[1])


@pytest.mark.slow
def test_a_robot_that_diverges_is_told_alone_and_can_be_placed_anew(exact, engines):
    physics, other = engines
    targets_N12 = targets_of(exact, 1)[0]
    for speed in (1e20, np.nan):
        speeds_18 = np.zeros(18)
        speeds_18[2] = speed
        physics.place(np.array([1]), exact.home_19, speeds_18)
        assert physics.step(targets_N12).tolist() == [False, True, False, False]
        assert all(one.isfinite().all() for one in physics.states)
    for one in engines:
        one.place(EVERYONE, exact.home_19, np.zeros(18))
        assert not one.step(targets_N12).any()
    check_equal(physics, other)


@pytest.mark.slow
def test_a_robot_with_a_solver_that_the_engine_lacks_is_refused(robot):
    pytest.importorskip("mujoco_warp")
    other = read_robot(robot.xml.replace('solver="Newton"', 'solver="PGS"'))
    with pytest.raises(UserError, match=r"does not move on a GPU: .*PGS") as caught:
        WarpPhysics(other, 1, "cpu")
    assert "--device cpu" in caught.value.hint
