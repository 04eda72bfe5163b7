"""Flat parameter tensors: views, and tied, frozen, unused and mixed-dtype parameters."""

import pytest
import torch
from torch import nn

from mlscale.core.errors import UserError
from mlscale.decentral.exchange.flat import FlatModel, ParameterLayout, clip_flat_grad_norm


class TiedWeightsModel(nn.Module):
    """A model with tied weights, a scalar parameter and an unused layer."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second, self.unused = nn.Linear(2, 2), nn.Linear(2, 2), nn.Linear(1, 3)
        self.second.weight = self.first.weight
        self.scale = nn.Parameter(torch.tensor(2.0))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        output: torch.Tensor = self.scale * self.second(self.first(x))
        return output


def test_flat_model_parameters_share_memory_with_flat_tensor() -> None:
    model = nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 1))
    before = [param.clone() for param in model.parameters()]
    replica = FlatModel(model)
    assert torch.equal(replica.x, torch.cat([param.flatten() for param in before]))
    with torch.no_grad():
        replica.x.copy_(torch.arange(11.0))
        assert torch.equal(model[0].weight, torch.arange(6.0).view(2, 3))
        assert torch.equal(model[1].bias, torch.tensor([10.0]))
        model[0].bias.fill_(-1)
    assert replica.x[6:8].tolist() == [-1, -1]
    rows_NP = torch.zeros(4, 11)
    replica.layout.named_views(rows_NP)["1.weight"].fill_(5)
    assert rows_NP.sum(dim=1).tolist() == [10] * 4


def test_parameter_layout_deduplicates_tied_and_skips_frozen_parameters() -> None:
    model = TiedWeightsModel()
    model.unused.requires_grad_(False)
    layout = ParameterLayout.from_model(model)
    assert layout.names == ("scale", "first.weight", "first.bias", "second.bias")
    assert layout.shapes == ((), (2, 2), (2,), (2,))
    assert layout.num_parameters == 9
    replica = FlatModel(model)
    assert model.second.weight.data_ptr() == model.first.weight.data_ptr()
    assert model.first.weight.data_ptr() == replica.x[1:].data_ptr()


def test_parameter_layout_rejects_mixed_dtypes() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2).double())
    with pytest.raises(UserError) as raised:
        ParameterLayout.from_model(model)
    assert "torch.float32 on cpu and torch.float64 on cpu" in str(raised.value)
    assert "autocast" in str(raised.value.hint)


def test_parameter_layout_rejects_model_without_trainable_parameters() -> None:
    with pytest.raises(UserError, match="the model has no trainable parameter"):
        ParameterLayout.from_model(nn.Linear(2, 2).requires_grad_(False))


def test_parameter_layout_computes_per_tensor_norms() -> None:
    layout = ParameterLayout.from_model(nn.Linear(2, 1))
    x_NP = torch.tensor([[3.0, 4.0, -2.0], [0.0, 0.0, 0.0]])
    assert layout.compute_norms(x_NP).tolist() == [[5, 2], [0, 0]]
    assert layout.compute_norms(x_NP[0]).tolist() == [5, 2]


def test_clip_flat_grad_norm_clips_each_row() -> None:
    g_NP = torch.tensor([[3.0, 4.0], [0.3, 0.4], [0.0, 0.0]])
    clip_flat_grad_norm(g_NP, 1.0)
    assert torch.allclose(g_NP, torch.tensor([[0.6, 0.8], [0.3, 0.4], [0.0, 0.0]]))
    one_P = torch.tensor([3.0, 4.0])
    clip_flat_grad_norm(one_P, 10.0)
    assert one_P.tolist() == [3, 4]
