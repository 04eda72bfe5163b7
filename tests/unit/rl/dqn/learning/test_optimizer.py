"""The fused optimizer against torch's own, on the networks that it is for."""

import pytest
import torch

from mlscale.rl.dqn.atari.networks import SIZES, make_network
from mlscale.rl.dqn.learning.gradients import FusedAdam


@pytest.mark.parametrize("bfloat16", [False, True])
@pytest.mark.parametrize("kind", SIZES)
def test_steps_are_those_of_adam(kind: str, bfloat16: bool) -> None:
    own, other = (make_network(kind, 6, bfloat16=bfloat16) for _ in range(2))
    fused = FusedAdam(own, lr=1e-3)
    adam = torch.optim.Adam(other.parameters(), lr=1e-3)
    frames_NFHW = torch.randint(0, 256, (2, 4, 84, 84), dtype=torch.uint8)
    for _ in range(2):
        loss = own(frames_NFHW).square().mean()
        fused.step(torch.autograd.grad(loss, list(own.parameters())))
        other.zero_grad()
        torch.autograd.backward(other(frames_NFHW).square().mean())
        adam.step()
        for mine, expected in zip(own.parameters(), other.parameters(), strict=True):
            torch.testing.assert_close(mine, expected, atol=1e-5, rtol=1e-4)
