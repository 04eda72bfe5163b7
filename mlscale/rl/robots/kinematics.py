"""Forward kinematics of the feet of a batch of robots, on their device and in float64.

Each foot is turned about its three joints' axes as they are in the standing pose, from the knee to
the hip (the product of exponentials). Additional shape suffixes: J the three joints of a leg.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from mlscale.rl.robots.observations import rotate_to_body_frame
from mlscale.rl.robots.robot import NUM_FEET, Robot


class FootKinematics:
    """Computes the foot positions of poses without simulating them."""

    def __init__(self, robot: Robot, device: str) -> None:
        data = robot.compute_kinematics(np.concatenate([[0, 0, 0, 1, 0, 0, 0], robot.home_12]))
        joints_4J = robot.model.actuator_trnid[:, 0].reshape(NUM_FEET, -1)
        self._anchors_4J3 = torch.tensor(data.xanchor[joints_4J], device=device)
        self._axes_4J3 = torch.tensor(data.xaxis[joints_4J], device=device)
        self._feet_43 = torch.tensor(data.geom_xpos[robot.foot_geoms], device=device)
        self._home_12 = torch.tensor(robot.home_12, device=device)

    def compute_positions(self, qpos_N19: Tensor) -> Tensor:
        """Return the (N, 4, 3) world-frame centers of the feet."""
        half_angles_N4J1 = (qpos_N19[:, 7:] - self._home_12).view(
            len(qpos_N19), NUM_FEET, -1, 1
        ) / 2
        turns_N4J4 = torch.cat(
            [half_angles_N4J1.cos(), half_angles_N4J1.sin() * self._axes_4J3], dim=-1
        )
        feet_N43 = self._feet_43[None]
        for joint in reversed(range(turns_N4J4.shape[2])):
            anchors_43 = self._anchors_4J3[:, joint]
            feet_N43 = anchors_43 + _rotate(turns_N4J4[:, :, joint], feet_N43 - anchors_43)
        return qpos_N19[:, None, :3] + _rotate(qpos_N19[:, None, 3:7], feet_N43)


def _rotate(quaternions: Tensor, vectors: Tensor) -> Tensor:
    """Rotate vectors by wxyz quaternions, from the body frame to the world frame."""
    inverses = torch.cat([quaternions[..., :1], -quaternions[..., 1:]], dim=-1)
    return rotate_to_body_frame(inverses, vectors)


def rotate_about_z(quaternions_N4: Tensor, angles_N: Tensor) -> Tensor:
    """Turn wxyz quaternions about the world's z axis."""
    w_N, x_N, y_N, z_N = quaternions_N4.unbind(dim=1)
    turned_N4 = torch.stack([-z_N, -y_N, x_N, w_N], dim=1)
    half_angles_N1 = angles_N[:, None] / 2
    return half_angles_N1.cos() * quaternions_N4 + half_angles_N1.sin() * turned_N4
