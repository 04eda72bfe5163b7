"""Body-frame observations of the robots, and fall detection."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.rl.robots.physics import RobotStates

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
    down_N3[:, 2] = -1.0
    return BodyFrameState(
        velocity_N3=rotate_to_body_frame(quaternion_N4, states.velocity_N3),
        angular_velocity_N3=states.angular_velocity_N3,
        gravity_N3=rotate_to_body_frame(quaternion_N4, gravity_N3),
        down_N3=rotate_to_body_frame(quaternion_N4, down_N3),
    )


def rotate_to_body_frame(quaternion_N4: Tensor, vectors_N3: Tensor) -> Tensor:
    """Rotate (N, 3) world-frame vectors into body frames given by (N, 4) wxyz quaternions."""
    real_N1, axis_N3 = quaternion_N4[:, :1], quaternion_N4[:, 1:]
    twice_N3 = 2 * axis_N3.cross(vectors_N3, dim=1)
    return vectors_N3 - real_N1 * twice_N3 + axis_N3.cross(twice_N3, dim=1)


def has_fallen(states: RobotStates, body: BodyFrameState, fallen_height: float) -> Tensor:
    """Return an (N,) mask of robots that are tilted over 60 degrees or below `fallen_height`."""
    tilted_N = body.down_N3[:, 2] > FALLEN_TILT_THRESHOLD
    return tilted_N | (states.position_N3[:, 2] < fallen_height)
