"""`acting_network` in float32 and bfloat16."""

import copy

import pytest
import torch
from torch import Tensor, nn

from mlscale.core.errors import UserError
from mlscale.rl.atari.agents.number_format import acting_network

FRAMES = torch.randint(
    256, (5, 4, 84, 84), dtype=torch.uint8, generator=torch.Generator().manual_seed(1)
)


@pytest.fixture
def network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(4, 8, 8, 4),
        nn.ReLU(),
        nn.Conv2d(8, 8, 4, 4),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(200, 32),
        nn.ReLU(),
        nn.Linear(32, 6),
    )


@torch.no_grad()
def test_acting_network_float32_is_bitwise_identical(network: nn.Sequential) -> None:
    expected = network(FRAMES.float() / 255)
    assert torch.equal(acting_network(network, "float32")(FRAMES), expected)


@torch.no_grad()
def test_acting_network_bfloat16_is_close_and_outputs_float32(network: nn.Sequential) -> None:
    expected = network(FRAMES.float() / 255)
    values = acting_network(network, "bfloat16")(FRAMES)
    assert values.dtype == torch.float32
    assert not torch.equal(values, expected)
    torch.testing.assert_close(values, expected, rtol=0.02, atol=0.02)
    assert not torch.equal(values, values.bfloat16().float())


@torch.no_grad()
def test_acting_network_bfloat16_keeps_last_layer_in_float32(network: nn.Sequential) -> None:
    """The output equals a float32 linear layer applied to bfloat16 hidden features."""
    hidden = network[:-1].bfloat16()(FRAMES.bfloat16() / 255).float()
    last = network[-1].float()
    expected = hidden @ last.weight.T + last.bias
    torch.manual_seed(0)
    values = acting_network(network.float(), "bfloat16")(FRAMES)
    torch.testing.assert_close(values, expected, rtol=1e-6, atol=1e-6)


@torch.no_grad()
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_acting_network_rows_are_independent(network: nn.Sequential, dtype: str) -> None:
    act = acting_network(network, dtype)
    others = FRAMES.flip(1).roll(1, 0)
    others[2] = FRAMES[2]
    assert torch.equal(act(FRAMES)[2], act(others)[2])
    assert not torch.equal(act(FRAMES)[1], act(others)[1])


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_acting_network_does_not_modify_network_or_frames(
    network: nn.Sequential, dtype: str
) -> None:
    before, frames = copy.deepcopy(network.state_dict()), FRAMES.clone()
    network.train()
    acting_network(network, dtype)(frames)
    assert torch.equal(frames, FRAMES)
    assert network.training
    for name, value in network.state_dict().items():
        assert value.dtype == torch.float32
        assert torch.equal(value, before[name])
    assert not network[-1]._forward_pre_hooks


def test_acting_network_disables_dropout() -> None:
    torch.manual_seed(0)
    network = nn.Sequential(nn.Flatten(), nn.Dropout(0.5), nn.Linear(4 * 84 * 84, 6))
    act = acting_network(network, "float32")
    assert torch.equal(act(FRAMES), act(FRAMES))


def test_acting_network_scales_frames_to_unit_range() -> None:
    class MinMax(nn.Module):
        def forward(self, frames: Tensor) -> Tensor:
            return torch.stack([frames.amin(), frames.amax()])

    frames = torch.tensor([0, 51, 255], dtype=torch.uint8)
    assert acting_network(MinMax(), "float32")(frames).tolist() == [0.0, 1.0]


def test_acting_network_bfloat16_requires_linear_layer() -> None:
    with pytest.raises(UserError, match=r"bfloat16.*linear layer"):
        acting_network(nn.Sequential(nn.Conv2d(4, 6, 84)), "bfloat16")
