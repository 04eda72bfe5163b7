"""nanoGPT's state dicts, against a slow GPT of the same formulas.

Letters in shapes: B sequences; T positions; D width; H heads; h features of a head.
"""

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.nn import functional as F

from mlscale.quant.loading.load import load_checkpoint

WIDTH, HEADS, LAYERS, POSITIONS, VOCABULARY = 24, 3, 2, 16, 50
IDS = torch.tensor([[3, 7, 1, 44, 20], [9, 2, 2, 31, 0]])


def random_state(*, bias: bool) -> dict[str, torch.Tensor]:
    random = torch.Generator().manual_seed(3)

    def draw(*shape: int) -> torch.Tensor:
        return 0.2 * torch.randn(*shape, generator=random)

    state = {"transformer.wte.weight": draw(VOCABULARY, WIDTH)}
    state["transformer.wpe.weight"] = draw(POSITIONS, WIDTH)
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
        state[f"{name}.weight"] = 1 + draw(WIDTH)
        if bias:
            state[f"{name}.bias"] = draw(WIDTH)
    for layer in range(LAYERS):
        for name, shape in linears.items():
            state[f"transformer.h.{layer}.{name}.weight"] = draw(*shape)
            if bias:
                state[f"transformer.h.{layer}.{name}.bias"] = draw(shape[0])
    state["lm_head.weight"] = state["transformer.wte.weight"]
    return state


def logits(state: dict[str, torch.Tensor], ids_BT: torch.Tensor) -> torch.Tensor:
    """Return the logits by the formulas alone: exact GELU, epsilon 1e-5, linear layers (O, I)."""

    def norm(name: str, x: torch.Tensor) -> torch.Tensor:
        centred = x - x.mean(-1, keepdim=True)
        scaled = centred / (centred.pow(2).mean(-1, keepdim=True) + 1e-5).sqrt()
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
def test_logits_are_those_of_the_formulas(
    bias: bool, prefix: str, saved: Callable[..., Path]
) -> None:
    state = random_state(bias=bias)
    path = saved(
        {
            "model": {f"{prefix}{name}": each for name, each in state.items()},
            "optimizer": {"state": {}, "param_groups": []},
            "model_args": model_args(bias=bias),
            "iter_num": 100,
            "best_val_loss": torch.tensor(1.5),
            "config": {"dataset": "shakespeare", "learning_rate": 1e-3},
        },
        "ckpt.pt",
    )
    found = load_checkpoint(path)
    assert found.kind == "training dict"
    assert found.family == "gpt2"
    with torch.no_grad():
        output = found.model(input_ids=IDS).logits
    torch.testing.assert_close(output, logits(state, IDS), rtol=1e-5, atol=1e-5)
    assert any("in nanoGPT's layout" in note for note in found.notes)
    assert set(found.state) == set(state) - {"lm_head.weight"} or set(found.state) == set(state) - {
        "transformer.wte.weight"
    }


def test_masks_of_old_files_are_no_weights(saved: Callable[..., Path]) -> None:
    state = random_state(bias=True)
    for layer in range(LAYERS):
        mask = torch.ones(POSITIONS, POSITIONS).tril()[None, None]
        state[f"transformer.h.{layer}.attn.bias"] = mask
    found = load_checkpoint(saved(state), heads=HEADS)
    with torch.no_grad():
        output = found.model(input_ids=IDS).logits
    torch.testing.assert_close(output, logits(state, IDS), rtol=1e-5, atol=1e-5)
    assert not any(name.endswith(".attn.bias") for name in found.state)


def test_another_norm_is_not_taken_for_it(saved: Callable[..., Path]) -> None:
    state = {
        name.replace("ln_1.weight", "ln_1.gain"): each
        for name, each in random_state(bias=False).items()
    }
    found = load_checkpoint(saved(state), heads=HEADS)
    assert found.model is None
    assert "ln_1" in found.why_no_model
