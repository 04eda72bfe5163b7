import mujoco
import numpy as np
import pytest
import torch
from robot_masks import reset_physics, set_slopes

from mlscale.rl.robots.physics import GRAVITY, CpuPhysics, compute_gravity_direction


def sample_joint_targets(robot, num_robots, num_steps, seed=0):
    rng = np.random.default_rng(seed)
    noise = rng.uniform(-0.3, 0.3, (num_steps, num_robots, 12))
    return torch.from_numpy(robot.home_12 + noise).float()


def test_cpu_physics_matches_single_robot_mujoco_for_any_thread_count(robot):
    steps = sample_joint_targets(robot, 5, 40)
    single_thread, two_threads = (CpuPhysics(robot, 5, threads=threads) for threads in (1, 2))
    data = mujoco.MjData(robot.model)
    mujoco.mj_resetDataKeyframe(robot.model, data, 0)
    for targets_N12 in steps:
        single_thread.step(targets_N12)
        two_threads.step(targets_N12)
        data.ctrl[:] = targets_N12[3].numpy()
        for _ in range(4):
            mujoco.mj_step(robot.model, data)
    assert np.array_equal(single_thread.states.qpos()[3], data.qpos.astype(np.float32))
    assert np.array_equal(
        single_thread.states.joint_velocities_N12[3], data.qvel[6:].astype(np.float32)
    )
    assert torch.equal(single_thread.states.qpos(), two_threads.states.qpos())
    assert torch.equal(single_thread.states.contacts_N4[3], torch.from_numpy(data.sensordata > 1))


def test_cpu_physics_resumes_bitwise_from_state_dict(robot):
    steps = sample_joint_targets(robot, 4, 30)
    uninterrupted, interrupted = CpuPhysics(robot, 4), CpuPhysics(robot, 4)
    for physics in (uninterrupted, interrupted):
        physics.randomize(np.array([0.5, 0.8, 1.0, 1.2]), np.array([-1.0, 0.0, 1.0, 2.0]))
        set_slopes(physics, np.arange(4), np.array([0.0, 0.1, 0.2, -0.1]))
        for targets_N12 in steps[:15]:
            physics.step(targets_N12)
    resumed = CpuPhysics(robot, 4)
    resumed.load_state_dict(interrupted.state_dict())
    assert all(torch.equal(a, b) for a, b in zip(resumed.states, interrupted.states, strict=True))
    for targets_N12 in steps[15:]:
        uninterrupted.step(targets_N12)
        resumed.step(targets_N12)
    assert all(torch.equal(a, b) for a, b in zip(resumed.states, uninterrupted.states, strict=True))


def test_tilted_gravity_matches_tilted_floor(robot):
    slope = np.radians(12)
    physics = CpuPhysics(robot, 1)
    set_slopes(physics, np.array([0]), np.array([slope]))

    # The same scene rotated by the slope: the floor rises along x and gravity points down.
    spec = mujoco.MjSpec.from_string(robot.xml)
    turn = np.array([np.cos(slope / 2), 0, -np.sin(slope / 2), 0])
    spec.geom("floor").quat = turn
    model = spec.compile()
    data = mujoco.MjData(model)
    mujoco.mj_resetDataKeyframe(model, data, 0)
    mujoco.mju_rotVecQuat(data.qpos[:3], robot.home_19[:3], turn)
    mujoco.mju_mulQuat(data.qpos[3:7], turn, robot.home_19[3:7])

    for targets_N12 in sample_joint_targets(robot, 1, 25):
        physics.step(targets_N12)
        data.ctrl[:] = targets_N12[0].numpy()
        for _ in range(4):
            mujoco.mj_step(model, data)
    assert physics.states.joints_N12[0].numpy() == pytest.approx(data.qpos[7:], abs=1e-6)


def test_gravity_direction_on_slope_rising_along_x():
    assert compute_gravity_direction(
        torch.tensor([0.0, np.pi / 6]).double()
    ).numpy() == pytest.approx(np.array([[0, 0, -1], [-0.5, 0, -np.sqrt(0.75)]]))
    assert GRAVITY == 9.81


def test_cpu_physics_flags_only_diverged_robot_and_recovers_on_reset(robot):
    physics = CpuPhysics(robot, 3)
    targets_N12 = sample_joint_targets(robot, 3, 1)[0]
    speeds_18 = np.zeros(18)
    speeds_18[2] = 1e20
    reset_physics(physics, np.array([1]), robot.home_19, speeds_18)
    assert physics.step(targets_N12).tolist() == [False, True, False]
    reset_physics(physics, np.array([1]), robot.home_19, np.zeros(18))
    assert physics.step(targets_N12).tolist() == [False, False, False]
    assert physics.states.position_N3[1, 2] == pytest.approx(0.31, abs=0.01)


def test_cpu_physics_applies_per_robot_friction_and_mass(robot):
    physics = CpuPhysics(robot, 3)
    physics.randomize(np.array([1.0, 1.0, 0.2]), np.array([0.0, 3.0, 0.0]))
    set_slopes(physics, np.arange(3), np.full(3, 0.3))
    home_N12 = torch.from_numpy(robot.home_12).float().expand(3, 12)
    for _ in range(50):
        physics.step(home_N12)
    light, heavy, slippery = physics.states.position_N3.tolist()
    assert heavy[2] < light[2] - 0.003  # the heavier robot sags
    assert slippery[0] < light[0] - 0.1  # the low-friction robot slides down the slope
