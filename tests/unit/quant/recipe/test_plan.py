"""Tests for the parameter, FLOP and memory estimates of a recipe sweep."""

import dataclasses

import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

from mlscale.quant.recipe.config import RecipeConfig, make_410m_config
from mlscale.quant.recipe.model import compute_next_token_logits, make_model
from mlscale.quant.recipe.plan import (
    count_parameters,
    estimate_flops_per_token,
    estimate_memory_bytes,
    estimate_training_flops,
)

SHAPES = [
    RecipeConfig(layers=1, width=16, num_heads=2, seq_len=8),
    RecipeConfig(layers=3, width=24, num_heads=3, seq_len=32, vocabulary=300),
]


@pytest.mark.parametrize("shape", SHAPES)
def test_count_parameters_matches_model(shape: RecipeConfig) -> None:
    model = make_model(shape, shape.num_words, dropout=0.0, seed=0)
    assert count_parameters(shape) == sum(param.numel() for param in model.parameters())


@pytest.mark.parametrize("shape", SHAPES)
def test_flop_estimate_matches_torch_flop_counter(shape: RecipeConfig) -> None:
    model = make_model(shape, shape.num_words, dropout=0.0, seed=0)
    model.set_attn_implementation("eager")
    ids_BT = torch.zeros(2, shape.seq_len, dtype=torch.long)
    with FlopCounterMode(display=False) as counter:
        compute_next_token_logits(model, ids_BT).sum().backward()
    assert estimate_flops_per_token(shape) * ids_BT.numel() == counter.get_total_flops()


def test_410m_preset_has_expected_size_and_token_budget() -> None:
    config = make_410m_config()
    assert count_parameters(config) == 407_431_168  # 24 (12 D^2 + 13 D) + (2 V + T + 2) D
    assert 19 < config.tokens / count_parameters(config) < 21
    # About 6 FLOPs per parameter and token; attention and embeddings cause the deviation.
    assert estimate_training_flops(config) == pytest.approx(
        6 * count_parameters(config) * config.tokens, rel=0.15
    )


def test_memory_estimate_matches_hand_computed_value() -> None:
    config = RecipeConfig(
        layers=2, width=8, num_heads=2, seq_len=4, batch_size=6, micro_batch_size=3
    )
    rows = 3 * 4
    expected = 20 * count_parameters(config) + 34 * 2 * 8 * rows + 10 * 256 * rows
    assert estimate_memory_bytes(config, "bfloat16") == expected
    full_batch = dataclasses.replace(config, micro_batch_size=None)
    assert (
        estimate_memory_bytes(full_batch, "bfloat16") - expected == (34 * 2 * 8 + 10 * 256) * rows
    )
    assert (
        estimate_memory_bytes(config, "float32")
        < estimate_memory_bytes(config, "bfloat16") + 34 * 2 * 8 * rows
    )
