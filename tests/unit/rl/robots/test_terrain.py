"""Tests of the terrain layouts, the height scan and the window of boxes that simulates them."""

import dataclasses

import mujoco
import numpy as np
import pytest
import torch
from robot_masks import reset_physics, set_robot_states

from mlscale.rl.robots.observations import scan_heights
from mlscale.rl.robots.physics import CpuPhysics, compute_gravity_direction
from mlscale.rl.robots.robot import parse_robot
from mlscale.rl.robots.terrain import Terrain, TerrainShape, generate_layout
from mlscale.rl.robots.terrain_boxes import TerrainBoxes
from mlscale.rl.robots.warp_physics import WarpPhysics
from mlscale.rl.walk.robot_batch import RobotBatch
from mlscale.rl.walk.sampling import HostSampler

SHAPE = TerrainShape(cell_size=0.3, platform_radius=0.4, max_step_height=0.1)
TYPES = ("stairs_up", "stairs_down", "rough", "obstacles")
SCAN_POINTS = torch.tensor([[0.0, 0.0], [0.7, 0.2], [-0.3, -0.2], [0.4, -0.1]])


def make_terrain(types=TYPES, step_height=0.08):
    terrain = Terrain(types, SHAPE, np.random.default_rng(0))
    terrain.step_heights_N[:] = step_height
    return terrain


def build_static_model(robot, tile, radius=5):
    """Build the robot on one static box per column, as a reference for the moving window."""
    spec = mujoco.MjSpec.from_string(robot.xml)
    spec.delete(spec.geom("floor"))
    center = len(tile.heights_XY) // 2
    for i, j in np.ndindex(2 * radius + 1, 2 * radius + 1):
        top = tile.heights_XY[center + i - radius, center + j - radius]
        spec.worldbody.add_geom(
            type=mujoco.mjtGeom.mjGEOM_BOX,
            pos=[0.3 * (i - radius), 0.3 * (j - radius), top - 0.15],
            size=[0.15] * 3,
            contype=1,
            conaffinity=0,
            friction=[1, 0.02, 0.01],
            group=5,
        )
    return spec.compile()


def with_converged_solver(robot):
    xml = robot.xml.replace(
        'iterations="4" ls_iterations="8"', 'iterations="40" ls_iterations="40"'
    )
    assert xml != robot.xml
    return dataclasses.replace(robot, xml=xml)


def place_on_first_steps(robots):
    """Put each robot slightly above the ground, with its front feet beyond the platform."""
    qpos = np.tile(robots.robot.home_19, (len(TYPES), 1))
    qpos[:, :3] = [0.43, 0.07, 0.4]
    set_robot_states(robots, np.arange(len(TYPES)), qpos, np.zeros(18))
    return qpos


def sample_actions(num_steps):
    return 0.5 * torch.randn(num_steps, len(TYPES), 12, generator=torch.Generator().manual_seed(0))


def test_stairs_rise_one_step_per_tread_in_every_direction():
    up = generate_layout("stairs_up", SHAPE, np.random.default_rng(0))
    center = len(up) // 2
    expected = [3, 2, 1, 0, 0, 0, 1, 2, 3]
    for line in (up[center], up[:, center], up.diagonal()):
        assert line[center - 4 : center + 5].tolist() == expected
    assert np.array_equal(generate_layout("stairs_down", SHAPE, np.random.default_rng(0)), -up)


@pytest.mark.parametrize("terrain_type", TYPES)
def test_layout_has_level_platform_and_steps_up_to_the_step_height(terrain_type):
    shape = SHAPE._replace(platform_radius=0.7, landing_probability=0.2)
    heights = generate_layout(terrain_type, shape, np.random.default_rng(1))
    center = len(heights) // 2
    assert not heights[center - 2 : center + 3, center - 2 : center + 3].any()
    assert 0.9 < np.abs(np.diff(heights)).max() <= 1


def test_height_scan_matches_ray_casts_on_static_boxes(robot):
    terrain, rng = make_terrain(), np.random.default_rng(2)
    physics = CpuPhysics(robot, len(TYPES), threads=1)
    qpos = np.tile(robot.home_19, (len(TYPES), 1))
    qpos[:, :3], qpos[:, 3:7] = (
        rng.uniform(-0.7, 0.7, (4, 3)) + np.array([0, 0, 2]),
        rng.normal(size=(4, 4)),
    )
    qpos[:, 3:7] /= np.linalg.norm(qpos[:, 3:7], axis=1, keepdims=True)
    reset_physics(physics, np.arange(4), qpos, np.zeros(18))
    gravity = torch.tensor([[0.0, 0, -1]] * 4)
    scan = scan_heights(physics.states, gravity, SCAN_POINTS, terrain)
    for index in range(4):
        model = build_static_model(robot, terrain.get_tile(index))
        assert scan[index].tolist() == pytest.approx(cast_rays(model, qpos[index]), abs=1e-5)


def cast_rays(model, qpos):
    """Measure the distances down to the geoms of group 5, from the scan points of a base pose."""
    data = mujoco.MjData(model)
    data.qpos[:] = qpos
    mujoco.mj_kinematics(model, data)
    forward = data.xmat[1].reshape(3, 3)[:, 0] * [1, 1, 0]
    forward /= np.linalg.norm(forward)
    left, group = np.cross([0, 0, 1], forward), np.array([0, 0, 0, 0, 0, 1], np.uint8)
    origins = [qpos[:3] + x * forward + y * left for x, y in SCAN_POINTS.double().numpy()]
    down, hit = np.array([0.0, 0, -1]), np.zeros(1, np.int32)
    return [mujoco.mj_ray(model, data, origin, down, group, 1, -1, hit) for origin in origins]


def test_height_scan_with_tilted_gravity_matches_ray_casts_on_a_real_slope(robot):
    slope = np.radians(20)
    rotation = np.array([np.cos(slope / 2), 0, -np.sin(slope / 2), 0])
    spec = mujoco.MjSpec.from_string(robot.xml)
    spec.geom("floor").quat, spec.geom("floor").group = rotation, 5
    qpos = robot.home_19.copy()
    qpos[:7] = [1.0, -0.5, 0.6, *np.array([0.8, 0.1, -0.2, 0.5]) / np.sqrt(0.94)]
    rotated = qpos.copy()
    mujoco.mju_rotVecQuat(rotated[:3], qpos[:3], rotation)
    mujoco.mju_mulQuat(rotated[3:7], rotation, qpos[3:7])
    physics = CpuPhysics(robot, 1, threads=1)
    reset_physics(physics, np.arange(1), qpos, np.zeros(18))
    gravity = compute_gravity_direction(torch.tensor([slope]))
    scan = scan_heights(physics.states, gravity, SCAN_POINTS, None)
    assert scan[0].tolist() == pytest.approx(cast_rays(spec.compile(), rotated), abs=1e-5)


def test_terrain_heights_continue_beyond_the_edge_and_tolerate_nan():
    terrain = make_terrain(["stairs_up"], step_height=1.0)
    heights = terrain.get_heights(torch.tensor([[1e9, -1e9, torch.nan]]), torch.zeros(1, 3))
    assert heights[0].tolist() == [terrain.get_tile(0).heights_XY.max()] * 2 + [0]


def test_moving_window_matches_static_boxes(robot):
    robot, terrain = with_converged_solver(robot), make_terrain()
    robots = RobotBatch(robot, len(TYPES), threads=1, terrain=terrain)
    qpos, actions = place_on_first_steps(robots), sample_actions(25)
    for actions_N12 in actions:
        robots.step(actions_N12)
    for index in range(len(TYPES)):
        model = build_static_model(robot, terrain.get_tile(index))
        data = mujoco.MjData(model)
        data.qpos[:] = qpos[index]
        for actions_N12 in actions:
            data.ctrl[:] = robot.home_12 + 0.3 * actions_N12[index].numpy()
            mujoco.mj_step(model, data, 4)
        assert data.ncon > 0
        assert robots.physics.states.qpos()[index].numpy() == pytest.approx(data.qpos, abs=1e-3)


def test_foot_boxes_form_the_terrain_around_each_foot(robot):
    terrain, generator = make_terrain(TYPES * 16), torch.Generator().manual_seed(0)
    feet = 6 * torch.rand(64, 4, 2, generator=generator) - 3
    centers = TerrainBoxes(robot, terrain).compute_positions(feet[:, 0], feet)[:, -16:]
    centers = centers.reshape(64, 4, 1, 4, 3)
    points = feet[:, :, None] + 0.29 * torch.rand(64, 4, 50, 2, generator=generator) - 0.145
    is_inside = ((points[:, :, :, None] - centers[..., :2]).abs() < 0.3).all(dim=-1)
    tops = (centers[..., 2] + 0.15).where(is_inside, -torch.inf).amax(dim=-1)
    expected = terrain.get_heights(*points.flatten(1, 2).unbind(dim=2))
    torch.testing.assert_close(tops.flatten(1), expected)


def test_soft_feet_on_level_terrain_behave_as_on_a_plane(robot):
    soft = 'priority="1" solimp="0.015 1 0.031" friction="0.8 0.02 0.01"'  # as on a Unitree Go1
    robot = parse_robot(with_converged_solver(robot).xml.replace('friction="0.8 0.02 0.01"', soft))
    qpos = np.tile(robot.home_19, (len(TYPES), 1))
    qpos[:, 0] = [-0.02, -0.01, 0.0, 0.01]  # the front feet are on a seam between two cells
    final = []
    for terrain in (None, make_terrain(step_height=0.0)):
        robots = RobotBatch(robot, len(TYPES), threads=1, terrain=terrain)
        set_robot_states(robots, np.arange(len(TYPES)), qpos, np.zeros(18))
        for actions_N12 in sample_actions(8):
            robots.step(0.2 * actions_N12)
        final.append(robots.physics.states.qpos())
    torch.testing.assert_close(*final, atol=1e-4, rtol=0)


def test_robots_start_on_the_platform_without_penetrating_it(robot):
    robots = RobotBatch(robot, 64, threads=1, terrain=make_terrain(["stairs_up"] * 64))
    robots.reset(torch.ones(64, dtype=torch.bool), HostSampler(np.random.default_rng(0)))
    poses = robots.physics.states.qpos().double().numpy()
    feet = np.array([robot.compute_kinematics(pose).geom_xpos[robot.foot_geoms] for pose in poses])
    assert robots.compute_foot_heights(torch.from_numpy(feet)).min() == pytest.approx(0, abs=1e-6)
    assert robots.feet_N42.numpy() == pytest.approx(feet[:, :, :2], abs=1e-6)
    assert np.ptp(2 * np.arctan2(poses[:, 6], poses[:, 3])) > 5.5  # random headings


def test_collision_sensor_detects_shanks_and_trunk_but_not_feet(robot):
    robots = RobotBatch(robot, 3, threads=1, terrain=make_terrain(["stairs_up"] * 3, 0.1))
    qpos = np.tile(robot.home_19, (3, 1))
    qpos[1, :7] = [0.0, 0, 0.31, 1, 0, 0, 0]
    qpos[1, 0], qpos[1, 7:] = 0.21, [0, -0.8, -0.6] * 2 + [0, 0.8, -1.5] * 2
    qpos[1, 2] = 0.19  # the front shanks rest on the first step
    qpos[2, 2:7] = [0.049, 0, 1, 0, 0]  # on its back
    qpos[0, 2] = 0.31
    set_robot_states(robots, np.arange(3), qpos, np.zeros(18))
    robots.step(torch.from_numpy((qpos[:, 7:] - robot.home_12) / 0.3).float())
    assert robots.physics.states.contacts_N4[0].all()
    assert robots.read_gait_sensors().collisions_N.tolist() == [False, True, True]


def test_fall_detection_uses_height_above_the_terrain(robot):
    terrain = make_terrain(["stairs_down", "stairs_up"], 0.1)
    robots = RobotBatch(robot, 2, threads=1, terrain=terrain)
    qpos = np.tile(robot.home_19, (2, 1))
    qpos[:, 0], qpos[:, 2] = 1.8, [-0.5 + 0.3, 0.5 + 0.1]  # on the fifth step
    set_robot_states(robots, np.arange(2), qpos, np.zeros(18))
    robots.refresh()
    assert robots.base_height_N.tolist() == pytest.approx([0.3, 0.1], abs=1e-6)
    assert robots.fallen_N.tolist() == [False, True]


@pytest.mark.nightly
def test_terrain_on_warp_matches_mujoco(robot, monkeypatch):
    pytest.importorskip("mujoco_warp")
    robot = with_converged_solver(robot)
    reference = RobotBatch(robot, len(TYPES), threads=1, terrain=make_terrain())
    monkeypatch.setattr(
        "mlscale.rl.walk.robot_batch.make_physics",
        lambda robot, num, device, threads: WarpPhysics(robot, num, device),
    )
    robots = RobotBatch(robot, len(TYPES), terrain=make_terrain())
    for batch in (reference, robots):
        place_on_first_steps(batch)
        for actions_N12 in sample_actions(25):
            batch.step(actions_N12)
    assert reference.physics.states.contacts_N4.any(dim=1).all()
    torch.testing.assert_close(
        robots.physics.states.qpos(), reference.physics.states.qpos(), atol=1e-3, rtol=0
    )
    torch.testing.assert_close(
        robots.read_gait_sensors(), reference.read_gait_sensors(), atol=1e-2, rtol=0
    )
