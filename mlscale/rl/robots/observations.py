"""Body-frame observations of the robots, the height scan and fall detection."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor

if TYPE_CHECKING:
    from mlscale.rl.robots.physics import RobotStates
    from mlscale.rl.robots.terrain import Terrain

FALLEN_TILT_THRESHOLD = -0.5
"""Body-frame z of the downward ground normal at a tilt of 60 degrees; above it is a fall."""


class BodyFrameState(NamedTuple):
    """Base velocities and gravity direction of each robot, expressed in its body frame."""

    velocity_N3: Tensor
    """Linear velocity of the base, in m/s."""
    angular_velocity_N3: Tensor
    """Angular velocity of the base, in rad/s."""
    gravity_N3: Tensor
    """Projected gravity: unit vector in the direction of gravity."""
    down_N3: Tensor
    """Unit ground normal pointing into the floor; equals `gravity_N3` on flat ground."""


def compute_body_frame_state(states: RobotStates, gravity_N3: Tensor) -> BodyFrameState:
    """Transform the base velocity, gravity and ground normal into each robot's body frame.

    `gravity_N3` is the world-frame gravity direction from `physics.compute_gravity_direction`.
    """
    quaternion_N4 = states.quaternion_N4
    down_N3 = quaternion_N4.new_zeros(len(quaternion_N4), 3)
    down_N3[:, 2].fill_(-1.0)
    return BodyFrameState(
        velocity_N3=rotate_to_body_frame(quaternion_N4, states.velocity_N3),
        angular_velocity_N3=states.angular_velocity_N3,
        gravity_N3=rotate_to_body_frame(quaternion_N4, gravity_N3),
        down_N3=rotate_to_body_frame(quaternion_N4, down_N3),
    )


def rotate_to_body_frame(quaternion_N4: Tensor, vectors_N3: Tensor) -> Tensor:
    """Rotate (N, 3) world-frame vectors into body frames given by (N, 4) wxyz quaternions."""
    real_N1 = quaternion_N4[..., :1]
    axis_N3 = quaternion_N4[..., 1:]
    twice_N3 = 2 * axis_N3.cross(vectors_N3, dim=-1)
    return vectors_N3 - real_N1 * twice_N3 + axis_N3.cross(twice_N3, dim=-1)


def scan_heights(
    states: RobotStates, gravity_N3: Tensor, points_P2: Tensor, terrain: Terrain | None
) -> Tensor:
    """Compute the (N, P) vertical distances from each base down to the ground at the scan points.

    The points are given in the base's yaw frame, which is level with respect to gravity. A slope
    simulated by tilting gravity therefore gives the same scan as a real one.
    """
    w_N1, x_N1, y_N1, z_N1 = states.quaternion_N4[:, :, None].unbind(dim=1)
    sin_slope_N1, cos_slope_N1 = -gravity_N3[:, :1], -gravity_N3[:, 2:]
    # The body's x axis, projected onto the plane perpendicular to gravity
    forward_x_N1 = cos_slope_N1 * (1 - 2 * (y_N1 * y_N1 + z_N1 * z_N1))
    forward_x_N1 -= sin_slope_N1 * 2 * (x_N1 * z_N1 - w_N1 * y_N1)
    yaw_N1 = torch.atan2(2 * (x_N1 * y_N1 + w_N1 * z_N1), forward_x_N1)
    cos_N1, sin_N1 = yaw_N1.cos(), yaw_N1.sin()
    offset_x_NP = cos_N1 * points_P2[:, 0] - sin_N1 * points_P2[:, 1]
    position_N3 = states.position_N3
    heights_NP = (position_N3[:, 2:] - sin_slope_N1 * offset_x_NP) / cos_slope_N1
    if terrain is None:
        return heights_NP
    offset_y_NP = sin_N1 * points_P2[:, 0] + cos_N1 * points_P2[:, 1]
    return heights_NP - terrain.get_heights(
        position_N3[:, :1] + offset_x_NP, position_N3[:, 1:2] + offset_y_NP
    )


def has_fallen(states: RobotStates, body: BodyFrameState, fallen_height: Tensor | float) -> Tensor:
    """Return an (N,) mask of robots that are tilted over 60 degrees or below `fallen_height`.

    `fallen_height` is a world-frame height, so on terrain it differs between robots.
    """
    tilted_N = body.down_N3[:, 2] > FALLEN_TILT_THRESHOLD
    return tilted_N | (states.position_N3[:, 2] < fallen_height)
