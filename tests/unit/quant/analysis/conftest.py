"""Fixtures: small randomly initialized models and random token sequences."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
import torch
from torch import nn
from transformers import (
    AlbertConfig,
    AlbertModel,
    BertConfig,
    BertForMaskedLM,
    BertForSequenceClassification,
    BertModel,
    GPT2Config,
    GPT2LMHeadModel,
    LlamaConfig,
    LlamaForCausalLM,
)

from mlscale.quant.calibration.sequences import load_sequences

if TYPE_CHECKING:
    from collections.abc import Callable

    from mlscale.quant.calibration.examples import CalibrationData

VOCAB_SIZE = 64
SIZES: dict[str, Any] = {
    "vocab_size": VOCAB_SIZE,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "max_position_embeddings": 64,
}


def _build_model(name: str) -> nn.Module:
    if name == "llama":
        return LlamaForCausalLM(LlamaConfig(**SIZES, num_key_value_heads=2))
    if name == "gpt2":
        config = GPT2Config(vocab_size=VOCAB_SIZE, n_embd=32, n_layer=3, n_head=4, n_positions=64)
        return GPT2LMHeadModel(config)
    if name == "albert":
        return AlbertModel(AlbertConfig(**SIZES, embedding_size=16))
    kinds = {
        "bert": BertModel,
        "bert for masks": BertForMaskedLM,
        "bert for classes": BertForSequenceClassification,
    }
    return kinds[name](BertConfig(**SIZES))


@pytest.fixture
def make_model() -> Callable[[str], nn.Module]:
    """Return a factory of small models whose weights are large enough to give measurable error."""

    def make(name: str) -> nn.Module:
        torch.manual_seed(0)
        model = _build_model(name).eval()
        for parameter in model.parameters():
            if parameter.dim() > 1:
                nn.init.normal_(parameter, std=0.3)
        return model

    return make


@pytest.fixture
def make_sequences() -> Callable[..., CalibrationData]:
    """Return a factory of random token sequences."""

    def make(num_sequences: int, length: int) -> CalibrationData:
        return load_sequences(
            "", tokenizer=None, vocabulary=VOCAB_SIZE, seq_len=length, num_sequences=num_sequences
        )

    return make
