import numpy as np
import torch
from scipy.spatial.transform import Rotation

from mlscale.rl.robots.observations import feel, has_fallen, to_body
from mlscale.rl.robots.physics import CpuPhysics


def test_vectors_are_turned_into_the_body_as_scipy_does():
    rng = np.random.default_rng(0)
    turns, vectors = Rotation.random(20, rng=rng), rng.normal(size=(20, 3))
    quaternions = torch.from_numpy(turns.as_quat(scalar_first=True))
    found = to_body(quaternions, torch.from_numpy(vectors))
    np.testing.assert_allclose(found, turns.inv().apply(vectors), atol=1e-12)


def test_robots_on_their_side_or_belly_have_fallen(robot):
    physics = CpuPhysics(robot, 3)
    lying_19, low_19 = robot.home_19.copy(), robot.home_19.copy()
    lying_19[3:7] = [np.cos(0.6), np.sin(0.6), 0, 0]  # rolled by 1.2 rad, 69 degrees
    low_19[2] = 0.15
    still_18 = np.zeros(18)
    physics.place(np.array([1, 2]), np.stack([lying_19, low_19]), np.stack([still_18, still_18]))
    felt = feel(physics.states, torch.tensor([[0.0, 0.0, -1.0]]).expand(3, 3))
    assert has_fallen(physics.states, felt, robot.fallen_height).tolist() == [False, True, True]
    assert torch.allclose(felt.gravity_N3[0], torch.tensor([0.0, 0.0, -1.0]))
