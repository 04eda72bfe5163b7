"""Tiny models, padded batches and state snapshots for testing the in-memory probe and monitor."""

import random

import numpy as np
import pytest
import torch
from torch import nn
from transformers import LlamaConfig, LlamaForCausalLM

# The new name, `activation_checkpointing`, is missing from older supported Transformers versions.
IGNORE_CHECKPOINTING_RENAME = pytest.mark.filterwarnings("ignore:`gradient_checkpointing")
VOCAB_SIZE, OUTLIER_FEATURE = 40, 5
SIZES = {
    "vocab_size": VOCAB_SIZE,
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "max_position_embeddings": 48,
}


def make_llama():
    """Return a Llama in training mode, with dropout and one planted outlier feature."""
    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(**SIZES, attention_dropout=0.2, use_cache=False))
    with torch.no_grad():
        for layer in model.model.layers:
            layer.input_layernorm.weight[OUTLIER_FEATURE] = 30.0
    return model


def make_sequences(lengths=(20, 9, 20), seed=0):
    rng = torch.Generator().manual_seed(seed)
    return [torch.randint(3, VOCAB_SIZE, (length,), generator=rng) for length in lengths]


def pad(sequences, value=0, side="right"):
    return nn.utils.rnn.pad_sequence(
        sequences, batch_first=True, padding_value=value, padding_side=side
    )


def collate(sequences, side="right"):
    ids = pad(sequences, side=side)
    return {
        "input_ids": ids,
        "attention_mask": (ids > 0).long(),
        "labels": pad(sequences, -100, side),
    }


def take_snapshot(model):
    """Describe everything that analyzing a model must leave unchanged."""

    def describe(value):
        if isinstance(value, torch.Tensor):
            grad = describe(value.grad) if value.is_leaf else None
            return id(value), value.dtype, value.requires_grad, value._version, value.tolist(), grad
        if isinstance(value, dict):
            return id(value), {key: describe(item) for key, item in value.items()}
        return repr(value) if isinstance(value, bool | int | list | None) else id(value)

    return (
        [describe(vars(module)) for module in model.modules()],
        torch.get_rng_state().tolist(),
        repr(np.random.get_state()),  # noqa: NPY002
        random.getstate(),
    )


def assert_same_weights(first, second):
    for actual, expected in zip(
        first.state_dict().values(), second.state_dict().values(), strict=True
    ):
        assert torch.equal(actual, expected)
