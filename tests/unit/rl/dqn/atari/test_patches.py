"""Distinct patches against a loop over all of them; their values against the network's own."""

import numpy as np
import pytest

from mlscale.rl.atari.play.protocols import PROTOCOLS
from mlscale.rl.dqn.atari.networks import make_network
from mlscale.rl.dqn.atari.patches import PatchValues, distinct_patches
from mlscale.rl.dqn.atari.screens import Screens


@pytest.mark.parametrize(("size", "stride"), [(6, 3), (3, 2)])
@pytest.mark.parametrize("bit", [0, 31])
def test_each_distinct_patch_of_a_position_is_kept_once(size, stride, bit):
    pictures = (np.random.default_rng(0).random((200, 12, 17)) < 0.05).astype(np.uint32) << bit
    found = distinct_patches(pictures, size, stride)
    height, width = (12 - size) // stride + 1, (17 - size) // stride + 1
    assert found.ids_NHW.shape == (200, height, width)
    seen = set()
    for (sample, row, column), number in np.ndenumerate(found.ids_NHW):
        patch = pictures[sample, row * stride :, column * stride :][:size, :size]
        assert found.content_UK[number].tolist() == patch.ravel().tolist()
        assert found.position_U[number] == row * width + column
        seen.add((row, column, patch.tobytes()))
    assert len(found.content_UK) == len(seen) < found.ids_NHW.size


@pytest.mark.parametrize("head", ["plain", "duelling"])
def test_values_and_gradients_on_a_game_are_those_of_the_network(head):
    import torch

    rng = np.random.default_rng(0)
    screens = Screens("freeway", PROTOCOLS["saber"], 2, seed=0)
    network = make_network("compact", 18, head=head)
    network.background.copy_(torch.from_numpy(screens.still_picture(rng)))
    states = []
    for _ in range(10):
        screens.step(rng.integers(0, 18, 2))
        states.append(screens.states.copy())
    frames = torch.from_numpy(np.concatenate(states)).permute(0, 3, 1, 2)
    values = PatchValues(network, frames)
    parameters = list(network.parameters())
    with torch.no_grad():  # as an update would; biases of zero would hide a missing one
        for one in parameters:
            one.add_(torch.from_numpy(rng.normal(0, 0.05, tuple(one.shape))))

    index = torch.tensor([17, 3, 4, 3, 0])
    ours, plain = values(index), network(frames[index])
    torch.testing.assert_close(ours, plain, atol=1e-4, rtol=0)
    weights = torch.from_numpy(rng.normal(size=(5, 18))).float()
    gradients = (torch.autograd.grad(one, parameters, weights) for one in (ours, plain))
    for own, expected in zip(*gradients, strict=True):
        assert (own - expected).norm() < 1e-3 * expected.norm()
