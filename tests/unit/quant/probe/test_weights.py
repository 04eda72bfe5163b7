"""Tests for weight-only statistics: SQNR, spectral norms and normalization gains.

Shape letters: O, I features; E experts.
"""

from __future__ import annotations

import pytest
import torch
from torch import nn
from transformers import (
    AutoModel,
    BartConfig,
    BartForConditionalGeneration,
    ConvNextConfig,
    MPNetConfig,
    T5Config,
    T5ForConditionalGeneration,
    ViTConfig,
)

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.quant.metrics.outputs import sqnr_db
from mlscale.quant.probe import run as probe
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.probe.weights import _iter_weight_matrices, build_gain_rows, build_weight_rows
from mlscale.quant.schemes.quantizers import fake_quantize_rows


def test_weight_rows_report_sqnr_and_norms() -> None:
    torch.manual_seed(0)
    w_OI = torch.randn(24, 100)
    w_OI[:, 7] *= 30
    (row,) = build_weight_rows({"layers.0.fc.weight": w_OI})
    assert (row["name"], row["features_out"], row["features_in"]) == ("layers.0.fc.weight", 24, 100)
    ratios = row["weight_sqnr_db"]
    assert ratios["w8"] == pytest.approx(sqnr_db(w_OI, fake_quantize_rows(w_OI)))
    assert ratios["w4-column"] == pytest.approx(sqnr_db(w_OI, fake_quantize_rows(w_OI, bits=4)))
    assert ratios["w4-column"] < ratios["w4-group"] < ratios["w8"]
    assert row["spectral_norm"] == pytest.approx(float(torch.linalg.matrix_norm(w_OI, 2)), rel=1e-2)
    assert row["max_abs"] == float(w_OI.abs().max())


def test_weight_rows_skip_embeddings_vectors_and_integers() -> None:
    state = {
        "embed_tokens.weight": torch.randn(9, 4),
        "wpe.weight": torch.randn(9, 4),
        "pos_emb": torch.randn(1, 9, 4),
        "query": torch.randn(1, 3, 4),
        "norm.weight": torch.randn(4),
        "ids": torch.ones(4, 4, dtype=torch.int64),
        "empty.weight": torch.empty(0, 4),
        "fc.weight": torch.randn(3, 4),
    }
    assert [row["name"] for row in build_weight_rows(state)] == ["fc.weight"]


@pytest.mark.parametrize("kind", ["t5", "bart", "vit", "convnext", "mpnet"])
def test_weight_matrices_match_linear_and_dense_conv_modules(kind: str) -> None:
    """The modules' classes are the reference for what is inferred from names and shapes."""
    text = {"vocab_size": 99, "d_model": 16, "num_layers": 1, "num_heads": 2}
    config = {
        "t5": lambda: T5Config(**text, d_kv=8, d_ff=24),
        "bart": lambda: BartConfig(**text, encoder_layers=1, decoder_layers=1),
        "vit": lambda: ViTConfig(num_hidden_layers=1),
        "convnext": lambda: ConvNextConfig(depths=[1, 1, 1, 1]),
        "mpnet": lambda: MPNetConfig(num_hidden_layers=1),
    }[kind]()
    named = {"t5": T5ForConditionalGeneration, "bart": BartForConditionalGeneration}
    with torch.device("meta"):
        model = named[kind](config) if kind in named else AutoModel.from_config(config)
    head = model.get_output_embeddings()
    expected = {
        f"{name}.weight"
        for name, module in model.named_modules()
        if isinstance(module, nn.Linear | nn.Conv2d) and getattr(module, "groups", 1) == 1
        if module is not head
    }
    assert {name for name, _ in _iter_weight_matrices(model.state_dict())} == expected


def test_weight_rows_split_experts_and_flatten_convolutions() -> None:
    state = {"experts.up_proj": torch.randn(2, 5, 3), "conv.weight": torch.randn(4, 3, 2, 2)}
    rows = build_weight_rows(state)
    assert [(row["name"], row["features_out"], row["features_in"]) for row in rows] == [
        ("experts.up_proj.0", 5, 3),
        ("experts.up_proj.1", 5, 3),
        ("conv.weight", 4, 12),
    ]


@pytest.mark.parametrize("is_transposed", [False, True])
def test_weight_rows_detect_transposed_gpt2_weights(is_transposed: bool) -> None:
    state = {
        "h.0.attn.c_attn.weight": torch.randn(12, 4),
        "h.0.mlp.c_fc.weight": torch.randn(16, 4),
    }
    stored = {name: weight.T if is_transposed else weight for name, weight in state.items()}
    rows = build_weight_rows(stored)
    assert [row["features_out"] for row in rows] == [12, 16]


def test_weight_rows_accept_bfloat16() -> None:
    (row,) = build_weight_rows({"fc.weight": torch.randn(3, 4).bfloat16()})
    assert 30 < row["weight_sqnr_db"]["w8"] < 60


def test_gain_rows_report_std_of_norm_weights() -> None:
    state = {
        "norm.weight": torch.tensor([1.0, 3.0]),
        "norm.bias": torch.zeros(2),
        "fc.weight": torch.ones(2, 2),
    }
    assert build_gain_rows(state) == [{"name": "norm.weight", "gain_std": 1.0, "features": 2}]


def test_probe_weights_rejects_checkpoint_without_matrices(tmp_path) -> None:
    torch.save({"norm.weight": torch.ones(3)}, tmp_path / "model.pt")
    config = ProbeConfig(ckpt=tmp_path / "model.pt")
    with pytest.raises(UserError, match="0% of its weights are covered"):
        probe.run(config, Run("quant.probe", config))


def test_weight_rows_report_progress_per_layer() -> None:
    reported: list[str] = []
    build_weight_rows({"a.weight": torch.ones(2, 2), "b.weight": torch.ones(2, 2)}, reported.append)
    assert reported == ["analyzed a.weight", "analyzed b.weight"]
