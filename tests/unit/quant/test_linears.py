"""Which matrices a model has, and what share of it they are.

Shape letters: I, O features; E experts.
"""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn
from transformers import (
    AlbertConfig,
    AlbertForMaskedLM,
    BertConfig,
    BertForMaskedLM,
    GPT2Config,
    GPT2LMHeadModel,
    LlamaConfig,
    LlamaForCausalLM,
)

from mlscale.core.errors import UserError
from mlscale.quant.linears import Coverage, find_linears


class Experts(nn.Module):
    """Fused experts (E, O, I), or (E, I, O)."""

    def __init__(self, *, is_transposed: bool = False) -> None:
        super().__init__()
        self.up_proj = nn.Parameter(torch.randn(2, 5, 3))
        self.up_proj_bias = nn.Parameter(torch.randn(2, 5, 1))
        self.is_transposed = is_transposed


def names(coverage: Coverage) -> list[str]:
    return [linear.name for linear in coverage.linears]


def left_out(coverage: Coverage) -> dict[str, tuple[int, str]]:
    return {one.name: (one.num_weights, one.why) for one in coverage.left_out}


def weight(coverage: Coverage, name: str) -> Tensor:
    (linear,) = [linear for linear in coverage.linears if linear.name == name]
    return linear.weight


def test_llama_has_seven_matrices_a_layer_and_all_is_covered() -> None:
    config = LlamaConfig(
        vocab_size=32,
        hidden_size=16,
        intermediate_size=24,
        num_hidden_layers=3,
        num_attention_heads=2,
        num_key_value_heads=1,
    )
    coverage = find_linears(LlamaForCausalLM(config))
    assert len(coverage.linears) == 21
    assert coverage.covered_weights == 3 * (16 * 16 * 2 + 16 * 8 * 2 + 16 * 24 * 3)
    assert coverage.share == 1.0
    assert left_out(coverage) == {
        "model.embed_tokens.weight": (512, "embedding"),
        "lm_head.weight": (512, "output head"),
    }


def test_a_head_that_is_the_table_of_words_is_left_out_once() -> None:
    config = BertConfig(
        vocab_size=32,
        hidden_size=16,
        intermediate_size=24,
        num_hidden_layers=1,
        num_attention_heads=2,
    )
    coverage = find_linears(BertForMaskedLM(config))
    assert len(coverage.linears) == 7
    assert names(coverage)[-1] == "cls.predictions.transform.dense"
    assert "cls.predictions.decoder.weight" not in left_out(coverage)
    assert coverage.share == 1.0


def test_a_table_used_as_head_without_saying_so() -> None:
    model = nn.ModuleDict({"table": nn.Embedding(7, 4), "body": nn.Linear(4, 4)})
    head = nn.Linear(4, 7, bias=False)
    head.weight = model["table"].weight
    model["head"] = head
    coverage = find_linears(model)
    assert (names(coverage), coverage.heads) == (["body"], ("head",))


def test_conv1d_is_turned() -> None:
    model = GPT2LMHeadModel(GPT2Config(vocab_size=9, n_embd=4, n_layer=1, n_head=1, n_positions=8))
    coverage = find_linears(model)
    stored = model.transformer.h[0].attn.c_attn.weight
    assert stored.shape == (4, 12)
    torch.testing.assert_close(weight(coverage, "transformer.h.0.attn.c_attn"), stored.detach().T)
    assert {linear.kind for linear in coverage.linears} == {"conv1d"}


def test_shared_layers_count_once() -> None:
    config = AlbertConfig(
        vocab_size=32,
        embedding_size=8,
        hidden_size=16,
        intermediate_size=24,
        num_hidden_layers=6,
        num_attention_heads=2,
    )
    coverage = find_linears(AlbertForMaskedLM(config))
    assert len(coverage.linears) == 8  # six of the layer, the embedding's projection, the head's
    assert len(set(names(coverage))) == 8


def test_packed_attention_has_three_projections_and_an_output() -> None:
    model = nn.MultiheadAttention(4, 2)
    coverage = find_linears(model)
    assert names(coverage) == ["q", "k", "v", "out_proj"]
    torch.testing.assert_close(weight(coverage, "k"), model.in_proj_weight.detach()[4:8])
    assert coverage.share == 1.0


def test_attention_of_unequal_sizes_has_tensors_of_its_own() -> None:
    model = nn.ModuleDict({"attn": nn.MultiheadAttention(4, 2, kdim=3, vdim=5)})
    coverage = find_linears(model)
    assert weight(coverage, "attn.v").shape == (4, 5)
    assert coverage.covered_weights == 4 * (4 + 3 + 5 + 4)


@pytest.mark.parametrize("is_transposed", [False, True])
def test_each_expert_of_a_fused_tensor(is_transposed: bool) -> None:
    model = nn.ModuleDict({"experts": Experts(is_transposed=is_transposed)})
    coverage = find_linears(model)
    assert names(coverage) == ["experts.up_proj.0", "experts.up_proj.1"]
    stored = model["experts"].up_proj.detach()[1]
    torch.testing.assert_close(
        weight(coverage, "experts.up_proj.1"), stored.T if is_transposed else stored
    )
    assert left_out(coverage) == {"experts.up_proj_bias": (10, "other")}


def test_convolutions_are_matrices_over_patches_unless_grouped() -> None:
    model = nn.Sequential(nn.Conv2d(2, 4, 3), nn.Conv2d(4, 4, 3, groups=4), nn.Conv1d(4, 4, 3))
    coverage = find_linears(model)
    assert weight(coverage, "0").shape == (4, 18)
    assert weight(coverage, "2").shape == (4, 12)
    assert left_out(coverage) == {"1.weight": (36, "convolution")}
    assert coverage.share == pytest.approx((72 + 48) / (72 + 36 + 48))


def test_what_is_recurrent_lowers_the_share() -> None:
    model = nn.ModuleDict({"rnn": nn.LSTM(3, 2), "out": nn.Linear(2, 5)})
    coverage = find_linears(model)
    assert coverage.missed_weights == 8 * 3 + 8 * 2
    assert coverage.share == pytest.approx(10 / 50)


def test_tied_matrices_count_once() -> None:
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3))
    model[1].weight = model[0].weight
    coverage = find_linears(model)
    assert (names(coverage), coverage.covered_weights, coverage.share) == (["0"], 9, 1.0)


def test_a_weight_is_a_view_without_gradient() -> None:
    model = nn.Linear(3, 2)
    (linear,) = find_linears(nn.Sequential(model)).linears
    assert linear.weight.data_ptr() == model.weight.data_ptr()
    assert not linear.weight.requires_grad


def test_a_model_without_matrices_is_refused() -> None:
    with pytest.raises(UserError, match="0 % of its weights are covered"):
        find_linears(nn.Sequential(nn.Embedding(4, 4), nn.LayerNorm(4)))


@pytest.mark.filterwarnings("ignore:Initializing zero-element")
def test_empty_matrices_are_none() -> None:
    assert names(find_linears(nn.Sequential(nn.Linear(0, 3), nn.Linear(3, 2)))) == ["1"]


def test_find_linears_reports_a_parametrized_weight_as_not_covered() -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.utils.parametrizations.weight_norm(nn.Linear(4, 4)))
    coverage = find_linears(model)
    assert [linear.name for linear in coverage.linears] == ["0"]
    assert coverage.share < 0.5
