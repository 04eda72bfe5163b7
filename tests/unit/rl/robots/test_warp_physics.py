"""Parity tests of the MuJoCo Warp backend (on Warp's CPU device) against MuJoCo."""

import dataclasses

import mujoco
import numpy as np
import pytest
import torch
from robot_masks import push, reset_physics, set_slopes

from mlscale.core.errors import UserError
from mlscale.rl.robots import warp_simulation
from mlscale.rl.robots.physics import CpuPhysics
from mlscale.rl.robots.robot import load_default_robot, parse_robot
from mlscale.rl.robots.terrain import TerrainShape
from mlscale.rl.robots.terrain_model import build_simulated_robot
from mlscale.rl.robots.warp_physics import WarpPhysics
from mlscale.rl.robots.warp_simulation import WarpSimulation, compute_contact_capacity

ALL_IDS = np.arange(4)
TOLERANCES = {"joint_velocities_N12": 1e-4, "angular_velocity_N3": 1e-4, "velocity_N3": 1e-5}
"""Absolute float32 vs. float64 tolerances after 20 control steps; positions use 1e-6."""


def test_contact_capacity_covers_all_collidable_geoms(robot):
    model = robot.model
    # Eight box corners, eight capsules with two ends each, four feet, and twelve joint limits.
    assert compute_contact_capacity(model) == (8 + 8 * 2 + 4, 28 * 4 + 12)
    data = mujoco.MjData(model)
    data.qpos[:] = robot.home_19
    data.qpos[2], data.qpos[7:] = -0.3, 9.0  # under the floor, every joint beyond its limit
    mujoco.mj_forward(model, data)
    assert data.ncon == 28 - 4  # MuJoCo generates at most four box contacts
    assert data.nefc == (28 - 4) * 4 + 12


def test_contact_capacity_is_small_when_only_feet_collide(robot):
    spec = mujoco.MjSpec.from_string(robot.xml)
    for geom in spec.geoms:
        if geom.name not in (*robot.feet, "floor"):
            geom.contype = geom.conaffinity = 0
    assert compute_contact_capacity(spec.compile()) == (4, 4 * 4 + 12)


@pytest.fixture(scope="module")
def converged_robot():
    """Return the robot with enough solver iterations to converge, so both backends agree."""
    robot = parse_robot(load_default_robot().xml)
    robot.model.opt.iterations = robot.model.opt.ls_iterations = 20
    return robot


@pytest.fixture
def engines(converged_robot):
    pytest.importorskip("mujoco_warp")
    return WarpPhysics(converged_robot, len(ALL_IDS), "cpu"), CpuPhysics(
        converged_robot, len(ALL_IDS), threads=1
    )


def sample_joint_targets(robot, num_steps, seed=0):
    noise = np.random.default_rng(seed).uniform(-0.3, 0.3, (num_steps, len(ALL_IDS), 12))
    return torch.from_numpy(robot.home_12 + noise).float()


def assert_states_close(physics, reference):
    assert torch.equal(physics.states.contacts_N4, reference.states.contacts_N4)
    for name in physics.states._fields[:-1]:
        actual, expected = getattr(physics.states, name), getattr(reference.states, name)
        torch.testing.assert_close(actual, expected, rtol=1e-5, atol=TOLERANCES.get(name, 1e-6))


@pytest.mark.nightly
@pytest.mark.parametrize("is_captured", [True, False])
def test_warp_physics_matches_mujoco(converged_robot, engines, is_captured, monkeypatch):
    monkeypatch.setattr(WarpSimulation, "_can_capture", lambda _: is_captured)
    for targets_N12 in sample_joint_targets(converged_robot, 20):
        diverged = [physics.step(targets_N12).tolist() for physics in engines]
        assert diverged == [[False] * 4] * 2
    assert_states_close(*engines)
    assert engines[0].states.contacts_N4.any()


@pytest.mark.nightly
def test_warp_physics_matches_mujoco_with_slopes_randomization_and_pushes(converged_robot, engines):
    before = engines[0].states.position_N3.clone()
    for physics in engines:
        physics.randomize(np.array([0.3, 0.8, 1.0, 1.2]), np.array([-1.5, 0.0, 1.0, 1.5]))
        set_slopes(physics, ALL_IDS, np.array([0.3, 0.1, 0.0, -0.1]))
        lying = np.tile(converged_robot.home_19, (2, 1))
        lying[:, 2:7] = [0.2, 0, 1, 0, 0]
        reset_physics(physics, ALL_IDS[2:], lying, np.full((2, 18), 0.1))
    assert_states_close(*engines)
    for step, targets_N12 in enumerate(sample_joint_targets(converged_robot, 20)):
        for physics in engines:
            if step == 10:
                push(physics, np.array([1]), np.array([[0.0, 0.7]]))
            physics.step(targets_N12)
    assert_states_close(*engines)
    moved = engines[0].states.position_N3 - before
    assert moved[0, 0] < -0.02  # slid downhill
    assert moved[1, 1] > 0.03  # moved in the push direction


@pytest.mark.nightly
def test_physics_state_dict_is_portable_between_backends(converged_robot, engines):
    steps = sample_joint_targets(converged_robot, 15)
    for physics in engines:
        physics.randomize(np.array([0.5, 0.8, 1.0, 1.2]), np.array([-1.0, 0.0, 1.0, 2.0]))
        set_slopes(physics, ALL_IDS, np.array([0.0, 0.1, 0.2, -0.1]))
        for targets_N12 in steps[:10]:
            physics.step(targets_N12)
    resumed, crossed = (
        WarpPhysics(converged_robot, 4, "cpu"),
        WarpPhysics(converged_robot, 4, "cpu"),
    )
    back = CpuPhysics(converged_robot, 4, threads=1)
    resumed.load_state_dict(engines[0].state_dict())
    crossed.load_state_dict(engines[1].state_dict())
    back.load_state_dict(engines[0].state_dict())
    for targets_N12 in steps[10:]:
        for physics in (*engines, resumed, crossed, back):
            physics.step(targets_N12)
    assert all(torch.equal(a, b) for a, b in zip(resumed.states, engines[0].states, strict=True))
    assert_states_close(crossed, engines[1])
    assert_states_close(back, engines[1])


@pytest.mark.nightly
def test_warp_physics_flags_only_diverged_robot_and_recovers_on_reset(converged_robot, engines):
    physics, other = engines
    targets_N12 = sample_joint_targets(converged_robot, 1)[0]
    for speed in (1e20, np.nan):
        speeds_18 = np.zeros(18)
        speeds_18[2] = speed
        reset_physics(physics, np.array([1]), converged_robot.home_19, speeds_18)
        assert physics.step(targets_N12).tolist() == [False, True, False, False]
        assert all(tensor.isfinite().all() for tensor in physics.states)
    for backend in engines:
        reset_physics(backend, ALL_IDS, converged_robot.home_19, np.zeros(18))
        assert not backend.step(targets_N12).any()
    assert_states_close(physics, other)


@pytest.mark.nightly
def test_warp_physics_rejects_unsupported_solver(robot):
    pytest.importorskip("mujoco_warp")
    other = parse_robot(robot.xml.replace('solver="Newton"', 'solver="PGS"'))
    with pytest.raises(UserError, match=r"on a GPU: .*PGS") as caught:
        WarpPhysics(other, 1, "cpu")
    assert "--device cpu" in caught.value.hint


def count_array_bytes(value) -> int:
    if dataclasses.is_dataclass(value):
        return sum(count_array_bytes(getattr(value, x.name)) for x in dataclasses.fields(value))
    return getattr(value, "capacity", 0)


@pytest.mark.nightly
def test_memory_constants_match_warp_arrays(robot):
    pytest.importorskip("mujoco_warp")
    for shape, expected in (
        (None, warp_simulation.BYTES_PER_ROBOT_ON_PLANE),
        (TerrainShape(0.3, 0.5, 0.125), warp_simulation.BYTES_PER_ROBOT_ON_TERRAIN),
    ):
        simulation = WarpPhysics(build_simulated_robot(robot, shape), 32, "cpu")._simulation
        num_bytes = count_array_bytes(simulation._model) + count_array_bytes(simulation._data)
        assert num_bytes / 32 == pytest.approx(expected, rel=0.05)
    assert simulation.capacity.num_contacts == warp_simulation.NUM_INITIAL_TERRAIN_CONTACTS
