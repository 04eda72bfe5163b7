"""Tests for the tokenizer and head count checks, on weights with known structure."""

import pytest
import torch

from mlscale.quant.loading.identify.attention_heads import score_head_counts
from mlscale.quant.loading.identify.evidence import (
    SAMPLE_TEXT,
    compute_loss,
    compute_plural_pair_accuracy,
)


def make_heads(num_heads, head_dim, width):
    """Return rows that share a low-rank component within each head."""
    shared = torch.randn(num_heads, head_dim, 2) @ torch.randn(num_heads, 2, width)
    return shared.flatten(0, 1) + torch.randn(num_heads * head_dim, width)


def make_layer(layout, num_heads, width):
    head_dim, noise = width // num_heads, torch.randn(width, width)
    values = make_heads(num_heads, head_dim, width)
    grouped = torch.randn(num_heads // 2, head_dim, width).repeat_interleave(2, dim=0)
    outputs = grouped @ torch.linalg.qr(torch.randn(num_heads, width, width)).Q  # V V^T = O^T O
    return {
        "separate": {"self.value.weight": values, "output.dense.weight": noise},
        "grouped": {
            "v_proj.weight": grouped[::2].flatten(0, 1),
            "o_proj.weight": outputs.flatten(0, 1).T,
        },
        "conv1d": {"c_attn.weight": torch.cat([noise, noise, values]).T, "c_proj.weight": noise},
        "nanogpt": {"c_attn.weight": torch.cat([noise, noise, values]), "c_proj.weight": noise},
        "interleaved": {"query_key_value.weight": noise.repeat(3, 1), "dense.weight": values.T},
    }[layout]


@pytest.mark.parametrize("num_heads", [4, 6, 12])
@pytest.mark.parametrize("layout", ["separate", "grouped", "conv1d", "nanogpt", "interleaved"])
def test_score_head_counts_recovers_planted_heads(layout, num_heads):
    torch.manual_seed(0)
    weights = {
        f"layers.{index}.attn.{name}": tensor
        for index in range(3)
        for name, tensor in make_layer(layout, num_heads, 96).items()
    }
    scores = score_head_counts(weights)
    assert scores.best == num_heads
    assert scores.contradicts(2 * num_heads)
    assert not scores.contradicts(num_heads)


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("width", [16, 128])
def test_score_head_counts_finds_nothing_in_random_weights(width, seed):
    torch.manual_seed(seed)
    names = [f"layers.{index}.attn.{name}_proj.weight" for index in range(2) for name in "vo"]
    scores = score_head_counts({name: torch.randn(width, width) for name in names})
    assert scores.best is None
    assert not scores.contradicts(2)


def test_compute_loss_matches_transformers(hub, pretrained):
    tokenizer = hub.make_tokenizer(hub.words)
    ids = torch.tensor([tokenizer(SAMPLE_TEXT).input_ids[:96]])
    expected = pretrained(ids, labels=ids).loss.item()
    assert compute_loss(pretrained, tokenizer) == pytest.approx(expected, rel=1e-5)
    assert compute_loss(pretrained.transformer, tokenizer) is None


def test_compute_pair_accuracy_separates_tokenizers(hub):
    torch.manual_seed(0)
    words = [f"word{index}{suffix}" for index in range(400) for suffix in ("", "s")]
    table = torch.randn(400, 16).repeat_interleave(2, dim=0) + 0.1 * torch.randn(800, 16)
    table = torch.cat([torch.zeros(1, 16), table])  # the unknown token
    shuffled = [words[index] for index in torch.randperm(800)]
    assert compute_plural_pair_accuracy(table, hub.make_tokenizer(words)) == 1
    assert compute_plural_pair_accuracy(table, hub.make_tokenizer(shuffled)) == pytest.approx(
        0.5, abs=0.1
    )
    assert compute_plural_pair_accuracy(table, hub.make_tokenizer(words[:20])) is None
