"""Parameters, operations and memory against the model itself and torch's counter."""

import dataclasses

import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

from mlscale.quant.recipe.config import RecipeConfig, m410
from mlscale.quant.recipe.model import logits_of, make_model
from mlscale.quant.recipe.plan import flops, flops_per_token, memory_bytes, num_parameters

SHAPES = [
    RecipeConfig(layers=1, width=16, heads=2, length=8),
    RecipeConfig(layers=3, width=24, heads=3, length=32, vocabulary=300),
]


@pytest.mark.parametrize("shape", SHAPES)
def test_parameters_are_those_of_the_model(shape: RecipeConfig) -> None:
    model = make_model(shape, shape.num_words, dropout=0.0, seed=0)
    assert num_parameters(shape) == sum(one.numel() for one in model.parameters())


@pytest.mark.parametrize("shape", SHAPES)
def test_operations_are_those_that_torch_counts(shape: RecipeConfig) -> None:
    model = make_model(shape, shape.num_words, dropout=0.0, seed=0)
    model.set_attn_implementation("eager")
    ids_BT = torch.zeros(2, shape.length, dtype=torch.long)
    with FlopCounterMode(display=False) as counter:
        logits_of(model, ids_BT).sum().backward()
    assert flops_per_token(shape) * ids_BT.numel() == counter.get_total_flops()


def test_the_large_preset_is_what_its_name_says() -> None:
    config = m410()
    assert num_parameters(config) == 407_431_168  # 24 (12 D^2 + 13 D) + (2 V + T + 2) D
    assert 19 < config.tokens / num_parameters(config) < 21
    # Six operations a weight and token, and what attention and embeddings make of it.
    assert flops(config) == pytest.approx(6 * num_parameters(config) * config.tokens, rel=0.15)


def test_memory_by_hand() -> None:
    config = RecipeConfig(layers=2, width=8, heads=2, length=4, batch=6, micro_batch=3)
    rows = 3 * 4
    by_hand = 20 * num_parameters(config) + 34 * 2 * 8 * rows + 10 * 256 * rows
    assert memory_bytes(config, "bfloat16") == by_hand
    whole = dataclasses.replace(config, micro_batch=None)
    assert memory_bytes(whole, "bfloat16") - by_hand == (34 * 2 * 8 + 10 * 256) * rows
    assert memory_bytes(config, "float32") < memory_bytes(config, "bfloat16") + 34 * 2 * 8 * rows
