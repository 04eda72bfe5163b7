"""Reset and tilt robots by their indices, which is shorter in a test than a mask."""

import numpy as np
import torch

from mlscale.rl.robots.physics import compute_gravity_direction


def _scatter(physics, ids, *arrays):
    """Return a mask of the robots, and each array with a row for every robot."""
    positions = physics.states.position_N3
    mask = np.isin(np.arange(len(positions)), ids)
    padded = [np.zeros((len(mask), np.shape(array)[-1])) for array in arrays]
    for rows, array in zip(padded, arrays, strict=True):
        rows[ids] = array
    return [torch.from_numpy(array).to(positions.device) for array in (mask, *padded)]


def reset_physics(physics, ids, qpos, qvel) -> None:
    physics.reset(*_scatter(physics, ids, qpos, qvel))


def set_robot_states(robots, ids, qpos, qvel) -> None:
    reset_physics(robots.physics, ids, qpos, qvel)
    robot = robots.robot
    feet = [robot.compute_kinematics(pose).geom_xpos[robot.foot_geoms, :2] for pose in qpos]
    robots.feet_N42[ids] = torch.tensor(np.array(feet), dtype=torch.float32)


def set_slopes(physics, ids, slopes) -> None:
    directions = compute_gravity_direction(torch.from_numpy(slopes)).numpy()
    physics.set_gravity(*_scatter(physics, ids, directions))


def push(physics, ids, velocities) -> None:
    physics.push(*_scatter(physics, ids, velocities))
