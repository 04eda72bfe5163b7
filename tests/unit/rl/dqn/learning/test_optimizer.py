"""Tests for the fused Adam optimizer against `torch.optim.Adam` on the Atari networks."""

import pytest
import torch
from matrix import pairwise

from mlscale.rl.dqn.atari.networks import ENCODER_SPECS, make_atari_q_network
from mlscale.rl.dqn.learning.gradients import FusedAdam


@pytest.mark.parametrize(("kind", "bfloat16"), pairwise(ENCODER_SPECS, [False, True]))
def test_fused_adam_matches_torch_adam_on_atari_networks(kind: str, bfloat16: bool) -> None:
    network, reference = (make_atari_q_network(kind, 6, bfloat16=bfloat16) for _ in range(2))
    fused = FusedAdam(network, lr=1e-3)
    adam = torch.optim.Adam(reference.parameters(), lr=1e-3)
    frames_NFHW = torch.randint(0, 256, (2, 4, 84, 84), dtype=torch.uint8)
    for _ in range(2):
        loss = network(frames_NFHW).square().mean()
        gradients = torch.autograd.grad(loss, list(network.parameters()))
        fused.step(gradients)
        for param, gradient in zip(reference.parameters(), gradients, strict=True):
            param.grad = gradient.contiguous()  # Adam would amplify the rounding of a second pass
        adam.step()
        for actual, expected in zip(network.parameters(), reference.parameters(), strict=True):
            torch.testing.assert_close(actual, expected, atol=1e-5, rtol=1e-4)
