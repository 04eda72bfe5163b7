"""Which norm feeds which matrix is seen, not guessed from names."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn

from mlscale.quant.analysis.wiring import LayerConnectivity, find_wiring
from mlscale.quant.linears import find_linears

MakeModel = Callable[[str], nn.Module]
IDS = torch.arange(40).view(2, 20)


def wiring(model: nn.Module) -> LayerConnectivity:
    return find_wiring(model, find_linears(model).linears, lambda: model(IDS))


def test_a_norm_before_each_half_of_a_llama_layer(make_model: MakeModel) -> None:
    found = wiring(make_model("llama"))
    layer = "model.layers.1"
    for name in ("q_proj", "k_proj", "v_proj"):
        assert found.fed_by[f"{layer}.self_attn.{name}"] == f"{layer}.input_layernorm"
    for name in ("gate_proj", "up_proj"):
        assert found.fed_by[f"{layer}.mlp.{name}"] == f"{layer}.post_attention_layernorm"
    assert found.fed_by[f"{layer}.self_attn.o_proj"] == ""
    assert found.fed_by[f"{layer}.mlp.down_proj"] == ""
    assert found.blocks == ("model.layers.0", "model.layers.1", "model.layers.2")
    assert set(found.calls.values()) == {1}


def test_matrices_that_a_norm_feeds_are_a_group(make_model: MakeModel) -> None:
    groups = wiring(make_model("llama")).groups()
    layer = "model.layers.0"
    assert [f"{layer}.self_attn.{name}" for name in ("q_proj", "k_proj", "v_proj")] in groups
    assert [f"{layer}.mlp.{name}" for name in ("gate_proj", "up_proj")] in groups
    assert [f"{layer}.mlp.down_proj"] in groups
    assert len(groups) == 3 * 4


def test_gains_are_those_of_norms_that_feed(make_model: MakeModel) -> None:
    model = make_model("gpt2")
    found = wiring(model)
    assert set(found.gains) == {
        f"transformer.h.{n}.{norm}" for n in range(3) for norm in ("ln_1", "ln_2")
    }
    gains = model.get_submodule("transformer.h.1.ln_2").weight
    assert torch.equal(found.gains["transformer.h.1.ln_2"], gains)


def test_a_norm_after_each_half_feeds_the_next(make_model: MakeModel) -> None:
    found = wiring(make_model("bert"))
    assert found.fed_by["encoder.layer.0.attention.self.key"] == "embeddings.LayerNorm"
    assert found.fed_by["encoder.layer.2.attention.self.key"] == "encoder.layer.1.output.LayerNorm"
    assert (
        found.fed_by["encoder.layer.2.intermediate.dense"]
        == "encoder.layer.2.attention.output.LayerNorm"
    )
    assert found.fed_by["pooler.dense"] == ""  # a part of what the norm wrote


def test_shared_layers_are_called_often_and_are_one_block(make_model: MakeModel) -> None:
    found = wiring(make_model("albert"))
    layer = "encoder.albert_layer_groups.0.albert_layers.0"
    assert found.calls[f"{layer}.ffn"] == 3
    assert found.calls["encoder.embedding_hidden_mapping_in"] == 1
    assert found.fed_by[f"{layer}.ffn"] == f"{layer}.attention.LayerNorm"
    assert found.blocks == ("encoder.albert_layer_groups.0",)


class Reused(nn.Module):
    """A norm whose output is dropped before other memory of its size is written."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(64, 8)
        self.norm = nn.LayerNorm(8, elementwise_affine=False)
        self.linear = nn.Linear(8, 8)

    def forward(self, input_ids: Tensor) -> Tensor:
        x = self.norm(self.table(input_ids)).sum() + 0.0
        y: Tensor = self.linear(torch.zeros(*input_ids.shape, 8) + x)
        return y


def test_memory_that_is_written_again_is_no_norms_output() -> None:
    found = wiring(Reused())
    assert found.fed_by == {"linear": ""}
    assert found.blocks == ()


@pytest.mark.parametrize("name", ["llama", "albert"])
def test_looking_leaves_no_hook(make_model: MakeModel, name: str) -> None:
    model = make_model(name)
    wiring(model)
    assert not any(module._forward_hooks for module in model.modules())


def test_matrices_that_one_norm_feeds_more_or_less_often_are_not_fed_the_same() -> None:
    fed_by = {"q": "norm", "k": "norm", "shared": "norm", "out": "", "head": ""}
    calls = {"q": 1, "k": 1, "shared": 2, "out": 1, "head": 1}
    groups = LayerConnectivity(fed_by, calls, {}, (), ()).groups()
    assert groups == [["q", "k"], ["shared"], ["out"], ["head"]]


@pytest.mark.parametrize(
    ("transform", "norm"), [(lambda x: x * 1, "1"), (lambda x: x * 2, ""), (lambda x: x.mT, "")]
)
def test_find_wiring_accepts_an_equal_copy_but_not_a_transposed_view(
    transform: Callable[[Tensor], Tensor], norm: str
) -> None:
    model = nn.Sequential(nn.Embedding(40, 20), nn.LayerNorm(20), nn.Linear(20, 8))
    model[2].register_forward_pre_hook(lambda _, args: transform(args[0]))
    assert wiring(model).fed_by == {"2": norm}
