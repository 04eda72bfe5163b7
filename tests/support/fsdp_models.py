"""Small models, data and comparisons for the FSDP2 tests."""

from __future__ import annotations

import warnings
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

VOCABULARY = 11


class Network(nn.Module):
    """A token classifier with tied, frozen and unused parameters, and uneven and empty shards."""

    def __init__(self, seed: int = 0, dtype: torch.dtype = torch.float64) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.embed = nn.Embedding(VOCABULARY, 5)
        self.blocks = nn.ModuleList([nn.Linear(5, 5), nn.Linear(5, 5)])
        self.gate, self.unused = nn.Linear(5, 1), nn.Linear(2, 3)
        self.head = nn.Linear(5, VOCABULARY)
        self.head.weight = self.embed.weight
        self.blocks[0].bias.requires_grad_(False)
        self.register_buffer("offset", torch.randn(5))
        self.to(dtype)

    def forward(self, ids: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        hidden = self.embed(ids)
        for block in self.blocks:
            hidden = block(hidden + self.offset.to(hidden.dtype)).tanh()
        logits = self.head(hidden * self.gate(hidden).sigmoid())
        losses = nn.functional.cross_entropy(
            logits.to(torch.promote_types(logits.dtype, torch.float32)), labels, reduction="none"
        )
        is_labeled = labels >= 0
        return (losses * is_labeled / is_labeled.sum()).sum()  # NaN without labels


def shard(model: Network, mesh: Any, **options: Any) -> Network:
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh, **options)
    return model


def make_batch(ranks: list[int], step: int, sizes: str = "equal") -> tuple[torch.Tensor, ...]:
    """Return the concatenated micro-batches of some ranks. `sizes` says where label counts vary."""
    inputs, targets = [], []
    for rank in ranks:
        ids = torch.randint(
            VOCABULARY, (6,), generator=torch.Generator().manual_seed(99 * step + rank)
        )
        labels = (3 * ids + 1) % VOCABULARY
        labels[{"equal": 6, "steps": 1 + step % 5, "ranks": (step + 2 * rank) % 7}[sizes] :] = -100
        inputs.append(ids)
        targets.append(labels)
    return torch.cat(inputs), torch.cat(targets)


def gather(state: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    return {
        name: value.full_tensor() if isinstance(value, DTensor) else value
        for name, value in state.items()
    }


def assert_same_weights(model: nn.Module, expected: nn.Module, tolerance: float = 1e-9) -> None:
    torch.testing.assert_close(
        gather(model.state_dict()), gather(expected.state_dict()), atol=tolerance, rtol=tolerance
    )


def make_llama() -> Any:
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=8,
        intermediate_size=9,
        num_hidden_layers=2,
        num_attention_heads=2,
        tie_word_embeddings=True,
        use_cache=False,
    )
    return LlamaForCausalLM(config)


def shard_llama(model: Any, mesh: Any) -> Any:
    with warnings.catch_warnings(action="ignore", category=FutureWarning):  # renamed in 5.x
        model.gradient_checkpointing_enable()
    for module in (*model.model.layers, model):
        fully_shard(module, mesh=mesh)
    return model
