"""Tests for Meta's Llama layout, against a reference implementation with interleaved RoPE.

Shape letters: B sequences; T positions; D hidden size; H heads; h head size.
"""

import json
import math
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from mlscale.quant.loading.families.llama_meta import permute_rope_pairs_to_halves
from mlscale.quant.loading.load import load_checkpoint

WIDTH, FEED, HEADS, LAYERS, VOCABULARY = 32, 40, 4, 2, 50
IDS = torch.tensor([[3, 7, 1, 44, 20, 6], [9, 2, 2, 31, 0, 49]])


def random_state(kv_heads: int, *, tied: bool) -> dict[str, torch.Tensor]:
    random = torch.Generator().manual_seed(5)

    def sample(*shape: int) -> torch.Tensor:
        return 0.2 * torch.randn(*shape, generator=random)

    keys = kv_heads * WIDTH // HEADS
    shapes = {
        "attention.wq": (WIDTH, WIDTH),
        "attention.wk": (keys, WIDTH),
        "attention.wv": (keys, WIDTH),
        "attention.wo": (WIDTH, WIDTH),
        "feed_forward.w1": (FEED, WIDTH),
        "feed_forward.w2": (WIDTH, FEED),
        "feed_forward.w3": (FEED, WIDTH),
    }
    state = {"tok_embeddings.weight": sample(VOCABULARY, WIDTH), "norm.weight": 1 + sample(WIDTH)}
    for layer in range(LAYERS):
        for name, shape in shapes.items():
            state[f"layers.{layer}.{name}.weight"] = sample(*shape)
        for name in ("attention_norm", "ffn_norm"):
            state[f"layers.{layer}.{name}.weight"] = 1 + sample(WIDTH)
    state["output.weight"] = state["tok_embeddings.weight"] if tied else sample(VOCABULARY, WIDTH)
    return state


def apply_interleaved_rope(x_BTHh: torch.Tensor, base: float) -> torch.Tensor:
    """Rotate features 2i and 2i + 1 of each head, as a complex number, by t * base^(-2i/h)."""
    head_dim = x_BTHh.shape[-1]
    positions = torch.arange(x_BTHh.shape[1], dtype=torch.float64)
    speeds = base ** (-torch.arange(0, head_dim, 2, dtype=torch.float64) / head_dim)
    angles_Th = torch.outer(positions, speeds)
    pairs = torch.view_as_complex(x_BTHh.double().unflatten(-1, (-1, 2)).contiguous())
    turn = torch.polar(torch.ones_like(angles_Th), angles_Th)[None, :, None]
    return torch.view_as_real(pairs * turn).flatten(-2).to(x_BTHh.dtype)


def compute_reference_logits(
    state: dict[str, torch.Tensor], kv_heads: int, base: float, eps: float
) -> torch.Tensor:
    def norm(name: str, x: torch.Tensor) -> torch.Tensor:
        return x / (x.pow(2).mean(-1, keepdim=True) + eps).sqrt() * state[f"{name}.weight"]

    length, head_dim = IDS.shape[1], WIDTH // HEADS
    x_BTD = state["tok_embeddings.weight"][IDS]
    for layer in range(LAYERS):

        def linear(name: str, x: torch.Tensor, layer: int = layer) -> torch.Tensor:
            return x @ state[f"layers.{layer}.{name}.weight"].T

        inner = norm(f"layers.{layer}.attention_norm", x_BTD)
        q = apply_interleaved_rope(
            linear("attention.wq", inner).unflatten(-1, (HEADS, head_dim)), base
        )
        k = apply_interleaved_rope(
            linear("attention.wk", inner).unflatten(-1, (kv_heads, head_dim)), base
        )
        v = linear("attention.wv", inner).unflatten(-1, (kv_heads, head_dim))
        mixed = torch.zeros_like(q)
        for head in range(HEADS):
            shared = head * kv_heads // HEADS
            scores = q[:, :, head] @ k[:, :, shared].transpose(-1, -2) / math.sqrt(head_dim)
            future = torch.ones(length, length, dtype=torch.bool).triu(1)
            weights = scores.masked_fill(future, -math.inf).softmax(-1)
            mixed[:, :, head] = weights @ v[:, :, shared]
        x_BTD = x_BTD + linear("attention.wo", mixed.flatten(2))
        inner = norm(f"layers.{layer}.ffn_norm", x_BTD)
        gate = linear("feed_forward.w1", inner)
        gated = gate * torch.sigmoid(gate) * linear("feed_forward.w3", inner)
        x_BTD = x_BTD + linear("feed_forward.w2", gated)
    return norm("norm", x_BTD) @ state["output.weight"].T


@pytest.mark.parametrize("kv_heads", [4, 2])
@pytest.mark.parametrize("tied", [True, False])
def test_meta_llama_logits_match_reference_implementation(
    kv_heads: int, tied: bool, save_checkpoint: Callable[..., Path]
) -> None:
    state = random_state(kv_heads, tied=tied)
    arguments = {"dim": WIDTH, "n_layers": LAYERS, "n_heads": HEADS, "n_kv_heads": kv_heads}
    checkpoint = load_checkpoint(
        save_checkpoint({"model": state, "model_args": arguments, "iter_num": 1})
    )
    assert checkpoint.family == "llama"
    with torch.no_grad():
        output = checkpoint.model(input_ids=IDS).logits
    wanted = compute_reference_logits(state, kv_heads, 10000.0, 1e-5)
    torch.testing.assert_close(output, wanted, rtol=1e-4, atol=1e-5)
    assert any("in Meta's layout" in note for note in checkpoint.notes)


def test_meta_llama_reads_hyperparameters_from_params_json(
    save_checkpoint: Callable[..., Path], tmp_path: Path
) -> None:
    state = random_state(2, tied=False)
    params = {"dim": WIDTH, "n_heads": HEADS, "norm_eps": 1e-3, "rope_theta": 50.0}
    (tmp_path / "params.json").write_text(json.dumps(params))
    checkpoint = load_checkpoint(save_checkpoint(state, "consolidated.00.pth"))
    with torch.no_grad():
        output = checkpoint.model(input_ids=IDS).logits
    torch.testing.assert_close(
        output, compute_reference_logits(state, 2, 50.0, 1e-3), rtol=1e-4, atol=1e-5
    )
    assert any("are from params.json" in note for note in checkpoint.notes)


def test_rope_permutation_reorders_rows_within_each_head() -> None:
    rows = torch.arange(12.0)[:, None]  # two heads of six rows, one input feature
    permuted = permute_rope_pairs_to_halves(rows, 6)
    assert permuted[:, 0].tolist() == [0, 2, 4, 1, 3, 5, 6, 8, 10, 7, 9, 11]


def test_meta_llama_returns_only_weights_without_num_heads(
    save_checkpoint: Callable[..., Path],
) -> None:
    checkpoint = load_checkpoint(save_checkpoint(random_state(4, tied=True)))
    assert checkpoint.model is None
    assert "--num-heads N" in checkpoint.why_no_model
