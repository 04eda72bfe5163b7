"""Small models of several architectures."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
import torch
from transformers import (
    AlbertConfig,
    AlbertForMaskedLM,
    BertConfig,
    BertModel,
    GPT2Config,
    GPT2LMHeadModel,
    LlamaConfig,
    LlamaForCausalLM,
)

if TYPE_CHECKING:
    from collections.abc import Callable

MODEL_SIZES: dict[str, Any] = {
    "vocab_size": 50,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "max_position_embeddings": 64,
}


def _make_model(name: str) -> Any:
    """Build a model whose weights are large enough for quantization error to be measurable."""
    torch.manual_seed(0)
    models: dict[str, Any] = {
        "llama": lambda: LlamaForCausalLM(LlamaConfig(**MODEL_SIZES, num_key_value_heads=2)),
        "gpt2": lambda: GPT2LMHeadModel(
            GPT2Config(vocab_size=50, n_embd=32, n_layer=2, n_head=4, n_positions=64)
        ),
        "bert": lambda: BertModel(BertConfig(**MODEL_SIZES)),
        "bert without a pooler": lambda: BertModel(
            BertConfig(**MODEL_SIZES), add_pooling_layer=False
        ),
        "albert": lambda: AlbertForMaskedLM(AlbertConfig(**MODEL_SIZES, embedding_size=16)),
    }
    model = models[name]()
    for parameter in model.parameters():
        if parameter.dim() > 1:
            torch.nn.init.normal_(parameter, std=0.2)
    return model.eval()


@pytest.fixture
def make_model() -> Callable[[str], Any]:
    return _make_model


@pytest.fixture(autouse=True)
def one_thread() -> None:
    torch.set_num_threads(1)


@pytest.fixture
def ids() -> torch.Tensor:
    return torch.randint(3, 50, (2, 20), generator=torch.Generator().manual_seed(1))
