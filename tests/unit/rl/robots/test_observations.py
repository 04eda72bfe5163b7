import numpy as np
import torch
from robot_masks import reset_physics
from scipy.spatial.transform import Rotation

from mlscale.rl.robots.observations import (
    compute_body_frame_state,
    has_fallen,
    rotate_to_body_frame,
)
from mlscale.rl.robots.physics import CpuPhysics


def test_rotate_to_body_frame_matches_scipy():
    rng = np.random.default_rng(0)
    rotations, vectors = Rotation.random(20, rng=rng), rng.normal(size=(20, 3))
    quaternions = torch.from_numpy(rotations.as_quat(scalar_first=True))
    rotated = rotate_to_body_frame(quaternions, torch.from_numpy(vectors))
    np.testing.assert_allclose(rotated, rotations.inv().apply(vectors), atol=1e-12)


def test_has_fallen_detects_tilted_and_low_robots(robot):
    physics = CpuPhysics(robot, 3)
    lying_19, low_19 = robot.home_19.copy(), robot.home_19.copy()
    lying_19[3:7] = [np.cos(0.6), np.sin(0.6), 0, 0]  # rolled by 1.2 rad, 69 degrees
    low_19[2] = 0.15
    still_18 = np.zeros(18)
    reset_physics(
        physics, np.array([1, 2]), np.stack([lying_19, low_19]), np.stack([still_18, still_18])
    )
    body = compute_body_frame_state(physics.states, torch.tensor([[0.0, 0.0, -1.0]]).expand(3, 3))
    assert has_fallen(physics.states, body, robot.fallen_height).tolist() == [False, True, True]
    assert torch.allclose(body.gravity_N3[0], torch.tensor([0.0, 0.0, -1.0]))
