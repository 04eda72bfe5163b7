import mujoco
import numpy as np
import pytest
import torch

from mlscale.rl.robots.physics import GRAVITY, CpuPhysics, downward


def targets_of(robot, num_robots, num_steps, seed=0):
    rng = np.random.default_rng(seed)
    noise = rng.uniform(-0.3, 0.3, (num_steps, num_robots, 12))
    return torch.from_numpy(robot.home_12 + noise).float()


def test_a_robot_moves_as_it_would_alone_with_any_number_of_threads(robot):
    steps = targets_of(robot, 5, 40)
    one, two = (CpuPhysics(robot, 5, threads=threads) for threads in (1, 2))
    data = mujoco.MjData(robot.model)
    mujoco.mj_resetDataKeyframe(robot.model, data, 0)
    for targets_N12 in steps:
        one.step(targets_N12)
        two.step(targets_N12)
        data.ctrl[:] = targets_N12[3].numpy()
        for _ in range(4):
            mujoco.mj_step(robot.model, data)
    assert np.array_equal(one.states.positions()[3], data.qpos.astype(np.float32))
    assert np.array_equal(one.states.joint_speeds_N12[3], data.qvel[6:].astype(np.float32))
    assert torch.equal(one.states.positions(), two.states.positions())
    assert torch.equal(one.states.touches_N4[3], torch.from_numpy(data.sensordata > 1))


def test_what_is_saved_moves_on_bit_for_bit_in_new_worlds(robot):
    steps = targets_of(robot, 4, 30)
    unbroken, broken = CpuPhysics(robot, 4), CpuPhysics(robot, 4)
    for physics in (unbroken, broken):
        physics.vary(np.array([0.5, 0.8, 1.0, 1.2]), np.array([-1.0, 0.0, 1.0, 2.0]))
        physics.tilt(np.arange(4), np.array([0.0, 0.1, 0.2, -0.1]))
        for targets_N12 in steps[:15]:
            physics.step(targets_N12)
    resumed = CpuPhysics(robot, 4)
    resumed.load(broken.saved())
    assert all(torch.equal(a, b) for a, b in zip(resumed.states, broken.states, strict=True))
    for targets_N12 in steps[15:]:
        unbroken.step(targets_N12)
        resumed.step(targets_N12)
    assert all(torch.equal(a, b) for a, b in zip(resumed.states, unbroken.states, strict=True))


def test_tilted_gravity_equals_a_tilted_floor(robot):
    slope = np.radians(12)
    physics = CpuPhysics(robot, 1)
    physics.tilt(np.array([0]), np.array([slope]))

    # The same world turned by the slope: the floor rises along x and gravity points down.
    spec = mujoco.MjSpec.from_string(robot.xml)
    turn = np.array([np.cos(slope / 2), 0, -np.sin(slope / 2), 0])
    spec.geom("floor").quat = turn
    model = spec.compile()
    data = mujoco.MjData(model)
    mujoco.mj_resetDataKeyframe(model, data, 0)
    mujoco.mju_rotVecQuat(data.qpos[:3], robot.home_19[:3], turn)
    mujoco.mju_mulQuat(data.qpos[3:7], turn, robot.home_19[3:7])

    for targets_N12 in targets_of(robot, 1, 25):
        physics.step(targets_N12)
        data.ctrl[:] = targets_N12[0].numpy()
        for _ in range(4):
            mujoco.mj_step(model, data)
    assert physics.states.joints_N12[0].numpy() == pytest.approx(data.qpos[7:], abs=1e-6)


def test_downward_is_the_way_gravity_points_on_a_slope_uphill_along_x():
    assert downward([0.0, np.pi / 6]) == pytest.approx(
        np.array([[0, 0, -1], [-0.5, 0, -np.sqrt(0.75)]])
    )
    assert GRAVITY == 9.81


def test_a_robot_that_diverges_is_told_alone_and_can_be_placed_anew(robot):
    physics = CpuPhysics(robot, 3)
    targets_N12 = targets_of(robot, 3, 1)[0]
    speeds_18 = np.zeros(18)
    speeds_18[2] = 1e20
    physics.place(np.array([1]), robot.home_19, speeds_18)
    assert physics.step(targets_N12).tolist() == [False, True, False]
    physics.place(np.array([1]), robot.home_19, np.zeros(18))
    assert physics.step(targets_N12).tolist() == [False, False, False]
    assert physics.states.position_N3[1, 2] == pytest.approx(0.31, abs=0.01)


def test_friction_and_mass_differ_from_robot_to_robot(robot):
    physics = CpuPhysics(robot, 3)
    physics.vary(np.array([1.0, 1.0, 0.2]), np.array([0.0, 3.0, 0.0]))
    physics.tilt(np.arange(3), np.full(3, 0.3))
    home_N12 = torch.from_numpy(robot.home_12).float().expand(3, 12)
    for _ in range(50):
        physics.step(home_N12)
    light, heavy, slippery = physics.states.position_N3.tolist()
    assert heavy[2] < light[2] - 0.003  # it sinks into its joints
    assert slippery[0] < light[0] - 0.1  # it slides down the slope
