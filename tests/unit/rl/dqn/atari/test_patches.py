"""Tests for patch deduplication against a reference loop and the ordinary network."""

import numpy as np
import pytest

from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS
from mlscale.rl.dqn.atari.networks import ENCODER_SPECS, make_atari_q_network
from mlscale.rl.dqn.atari.patches import (
    DeduplicatedFirstLayerQFunction,
    DeduplicatedQFunction,
    find_distinct_patches,
)
from mlscale.rl.dqn.atari.screens import SyncAtariVectorEnv


@pytest.mark.parametrize(("size", "stride"), [(6, 3), (3, 2)])
@pytest.mark.parametrize("bit", [0, 31])
def test_find_distinct_patches_stores_each_patch_once_per_position(size, stride, bit):
    images = (np.random.default_rng(0).random((200, 12, 17)) < 0.05).astype(np.uint32) << bit
    patches = find_distinct_patches(images, size, stride)
    height, width = (12 - size) // stride + 1, (17 - size) // stride + 1
    assert patches.ids_NHW.shape == (200, height, width)
    seen = set()
    for (sample, row, column), patch_id in np.ndenumerate(patches.ids_NHW):
        patch = images[sample, row * stride :, column * stride :][:size, :size]
        assert patches.content_UK[patch_id].tolist() == patch.ravel().tolist()
        assert patches.position_U[patch_id] == row * width + column
        seen.add((row, column, patch.tobytes()))
    assert len(patches.content_UK) == len(seen) < patches.ids_NHW.size


@pytest.mark.parametrize(
    ("kind", "head"),
    [("compact", "dueling"), ("compact_wide", "categorical"), ("nature_norm", "plain")],
)
def test_deduplicated_q_values_and_gradients_match_network(kind, head):
    import torch

    rng, spec = np.random.default_rng(0), ENCODER_SPECS[kind]
    envs = SyncAtariVectorEnv("freeway", EVAL_PROTOCOLS["saber"], 2, seed=0, size=spec.frame_size)
    network = make_atari_q_network(kind, 18, head=head)
    if spec.is_compact:
        network.background.copy_(torch.from_numpy(envs.estimate_background(rng)))
    states = []
    for _ in range(10):
        envs.step(rng.integers(0, 18, 2))
        states.append(envs.states.copy())
    frames = torch.from_numpy(np.concatenate(states)).permute(0, 3, 1, 2)
    function_type = DeduplicatedQFunction if spec.is_compact else DeduplicatedFirstLayerQFunction
    values = function_type(network, frames)
    parameters = list(network.parameters())
    with torch.no_grad():  # perturb: zero biases would hide a missing bias term
        for tensor in parameters:
            tensor.add_(torch.from_numpy(rng.normal(0, 0.05, tuple(tensor.shape))))

    index = torch.tensor([17, 3, 4, 3, 0])
    deduplicated, plain = values(index), network.training_head(network.features(frames[index]))
    torch.testing.assert_close(deduplicated, plain, atol=1e-4, rtol=0)
    weights = torch.from_numpy(rng.normal(size=tuple(plain.shape))).float()
    gradients = (
        torch.autograd.grad(tensor, parameters, weights) for tensor in (deduplicated, plain)
    )
    for actual, expected in zip(*gradients, strict=True):
        assert (actual - expected).norm() < 1e-3 * expected.norm()
