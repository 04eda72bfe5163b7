"""Tests for nanoGPT state dicts, against a reference GPT implementation.

Shape letters: B sequences; T positions; D hidden size; H heads; h head size.
"""

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.nn import functional as F

import mlscale
from mlscale.quant.loading.load import load_checkpoint

WIDTH, HEADS, LAYERS, POSITIONS, VOCABULARY = 24, 3, 2, 16, 50
IDS = torch.tensor([[3, 7, 1, 44, 20], [9, 2, 2, 31, 0]])


def random_state(*, bias: bool) -> dict[str, torch.Tensor]:
    random = torch.Generator().manual_seed(3)

    def sample(*shape: int) -> torch.Tensor:
        return 0.2 * torch.randn(*shape, generator=random)

    state = {"transformer.wte.weight": sample(VOCABULARY, WIDTH)}
    state["transformer.wpe.weight"] = sample(POSITIONS, WIDTH)
    linears = {
        "attn.c_attn": (3 * WIDTH, WIDTH),
        "attn.c_proj": (WIDTH, WIDTH),
        "mlp.c_fc": (4 * WIDTH, WIDTH),
        "mlp.c_proj": (WIDTH, 4 * WIDTH),
    }
    norms = [
        f"transformer.h.{layer}.{name}" for layer in range(LAYERS) for name in ("ln_1", "ln_2")
    ]
    for name in [*norms, "transformer.ln_f"]:
        state[f"{name}.weight"] = 1 + sample(WIDTH)
        if bias:
            state[f"{name}.bias"] = sample(WIDTH)
    for layer in range(LAYERS):
        for name, shape in linears.items():
            state[f"transformer.h.{layer}.{name}.weight"] = sample(*shape)
            if bias:
                state[f"transformer.h.{layer}.{name}.bias"] = sample(shape[0])
    state["lm_head.weight"] = state["transformer.wte.weight"]
    return state


def compute_reference_logits(state: dict[str, torch.Tensor], ids_BT: torch.Tensor) -> torch.Tensor:
    """Compute GPT logits directly, with exact GELU, epsilon 1e-5 and (O, I) linear weights."""

    def norm(name: str, x: torch.Tensor) -> torch.Tensor:
        centered = x - x.mean(-1, keepdim=True)
        scaled = centered / (centered.pow(2).mean(-1, keepdim=True) + 1e-5).sqrt()
        return scaled * state[f"{name}.weight"] + state.get(f"{name}.bias", 0)

    def linear(name: str, x: torch.Tensor) -> torch.Tensor:
        return x @ state[f"{name}.weight"].T + state.get(f"{name}.bias", 0)

    length = ids_BT.shape[1]
    x_BTD = state["transformer.wte.weight"][ids_BT] + state["transformer.wpe.weight"][:length]
    for layer in range(LAYERS):
        block = f"transformer.h.{layer}"
        fused = linear(f"{block}.attn.c_attn", norm(f"{block}.ln_1", x_BTD))
        heads = [part.unflatten(-1, (HEADS, -1)).transpose(1, 2) for part in fused.split(WIDTH, -1)]
        q_BHTh, k_BHTh, v_BHTh = heads
        scores = q_BHTh @ k_BHTh.transpose(-1, -2) / math.sqrt(WIDTH // HEADS)
        future = torch.ones(length, length, dtype=torch.bool).triu(1)
        mixed = scores.masked_fill(future, -math.inf).softmax(-1) @ v_BHTh
        x_BTD = x_BTD + linear(f"{block}.attn.c_proj", mixed.transpose(1, 2).flatten(2))
        inner = F.gelu(linear(f"{block}.mlp.c_fc", norm(f"{block}.ln_2", x_BTD)))
        x_BTD = x_BTD + linear(f"{block}.mlp.c_proj", inner)
    return norm("transformer.ln_f", x_BTD) @ state["lm_head.weight"].T


def model_args(*, bias: bool) -> dict[str, Any]:
    sizes = {"n_layer": LAYERS, "n_head": HEADS, "n_embd": WIDTH, "block_size": POSITIONS}
    return {**sizes, "bias": bias, "vocab_size": VOCABULARY, "dropout": 0.0}


@pytest.mark.parametrize("bias", [True, False])
@pytest.mark.parametrize("prefix", ["", "_orig_mod."])
def test_nanogpt_logits_match_reference_implementation(
    bias: bool, prefix: str, save_checkpoint: Callable[..., Path]
) -> None:
    state = random_state(bias=bias)
    path = save_checkpoint(
        {
            "model": {f"{prefix}{name}": tensor for name, tensor in state.items()},
            "optimizer": {"state": {}, "param_groups": []},
            "model_args": model_args(bias=bias),
            "iter_num": 100,
            "best_val_loss": torch.tensor(1.5),
            "config": {"dataset": "shakespeare", "learning_rate": 1e-3},
        },
        "ckpt.pt",
    )
    checkpoint = load_checkpoint(path)
    assert checkpoint.kind == "training dict"
    assert checkpoint.family == "gpt2"
    with torch.no_grad():
        output = checkpoint.model(input_ids=IDS).logits
    torch.testing.assert_close(output, compute_reference_logits(state, IDS), rtol=1e-5, atol=1e-5)
    assert any("in nanoGPT's layout" in note for note in checkpoint.notes)
    assert set(checkpoint.state) == set(state) - {"lm_head.weight"} or set(checkpoint.state) == set(
        state
    ) - {"transformer.wte.weight"}


@pytest.mark.parametrize("is_nano", [True, False])
def test_probe_reports_conv1d_only_if_the_checkpoint_has_it(is_nano, save_checkpoint, tmp_path):
    state = random_state(bias=True)
    if not is_nano:
        state = {k: v.T if ".h." in k and v.dim() == 2 else v for k, v in state.items()}
    options = {"num_heads": HEADS, "num_sequences": 1, "report": False, "quiet": True}
    result = mlscale.run("quant.probe", ckpt=save_checkpoint(state), out=tmp_path / "r", **options)
    assert any("Conv1D" in note for note in result.notes) != is_nano
    assert ("note" in result.tables["advice"]["settings"]["torchao"]) != is_nano


def test_nanogpt_causal_mask_buffers_are_not_treated_as_weights(
    save_checkpoint: Callable[..., Path],
) -> None:
    state = random_state(bias=True)
    for layer in range(LAYERS):
        mask = torch.ones(POSITIONS, POSITIONS).tril()[None, None]
        state[f"transformer.h.{layer}.attn.bias"] = mask
    checkpoint = load_checkpoint(save_checkpoint(state), num_heads=HEADS)
    with torch.no_grad():
        output = checkpoint.model(input_ids=IDS).logits
    torch.testing.assert_close(output, compute_reference_logits(state, IDS), rtol=1e-5, atol=1e-5)
    assert not any(name.endswith(".attn.bias") for name in checkpoint.state)


def test_nanogpt_with_custom_norm_is_not_loaded_as_gpt2(
    save_checkpoint: Callable[..., Path],
) -> None:
    state = {
        name.replace("ln_1.weight", "ln_1.gain"): tensor
        for name, tensor in random_state(bias=False).items()
    }
    checkpoint = load_checkpoint(save_checkpoint(state), num_heads=HEADS)
    assert checkpoint.model is None
    assert "ln_1" in checkpoint.why_no_model
