import base64

import numpy as np
import pytest

from mlscale.rl.robots.motion import compute_keypoints, pack_motion


def test_compute_keypoints_returns_base_joint_and_foot_positions(robot):
    points = compute_keypoints(robot, robot.home_19[None])
    assert points.shape == (1, 17, 3)
    assert points[0, 0] == pytest.approx([0, 0, 0.31])
    assert points[0, 1] == pytest.approx([0.18, 0.05, 0.31])  # the left front hip
    thigh, shank = 0.8, 0.8 - 1.5
    height = 0.31 - 0.2 * np.cos(thigh) - 0.2 * np.cos(shank)
    x = 0.18 - 0.2 * np.sin(thigh) - 0.2 * np.sin(shank)
    assert points[0, 4] == pytest.approx([x, 0.135, height])


def test_pack_motion_starts_at_origin_in_millimeters(robot):
    qpos_T19 = np.stack([robot.home_19, robot.home_19])
    qpos_T19[:, 0] = [5.0, 5.25]
    contacts_T4 = np.array([[True, False, False, True], [False, False, True, True]])
    packed = pack_motion(robot, qpos_T19, contacts_T4, fps=25, captions={1: "turns"})
    points = np.frombuffer(base64.b64decode(packed["points"]), "<i2").reshape(2, 17, 3)
    assert points[:, 0].tolist() == [[0, 0, 310], [250, 0, 310]]
    assert packed["down"] == "9c"
    assert packed["texts"] == {"1": "turns"}
