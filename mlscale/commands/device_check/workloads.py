"""Small workloads whose results on a working device are close to those on the CPU.

Devices round differently, and cuDNN convolves in TF32. Rounding flips quantization codes, so
the workloads return quantization errors instead of codes. The networks have no ReLU or max pooling,
whose gradients are discontinuous. All random numbers come from the CPU's global generator.

Shape suffixes: N samples; I input and O output features.
"""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from transformers import LlamaConfig, LlamaForCausalLM

from mlscale.commands.device_check.comparison import Quantity
from mlscale.core.system.hub_kernels import disable_hub_kernels
from mlscale.core.training.precision import autocast
from mlscale.core.training.step import ManagedOptimizer, build_optimizer
from mlscale.decentral import Gossip, OverlappedGossip
from mlscale.quant import probe_model
from mlscale.quant.schemes.ggml.block_types import BLOCK_TYPES
from mlscale.quant.schemes.ggml.encode import encode_matrix, predict_row_errors
from mlscale.quant.schemes.gptq import factor_hessian

VOCAB_SIZE = 256
SEQ_LEN = 64
BATCH_SIZE = 4
NUM_CLASSES = 16
NUM_STEPS = 3
LR = 0.01
ADAM_EPS = 0.01
"""With the usual value, Adam would turn the rounding error of a tiny gradient into a full step."""
TOLERANCES = {"float32": 0.02, "float16": 0.02, "bfloat16": 0.1}
"""Tolerances of results that depend smoothly on rounding, by compute dtype."""
PROBE_TOLERANCE, GGUF_TOLERANCE = 0.15, 0.05
"""Tolerances of quantization errors, which change whenever a code flips."""
GGUF_TYPES = ("Q4_K", "Q6_K", "IQ4_NL", "Q8_0")
"""One type each with offsets, signed multipliers, nonlinear levels and plain blocks."""


def run_probe(device: str) -> Iterator[Quantity]:
    """Probe a Llama block with all quantization schemes."""
    model = _make_language_model().to(device)
    batch = {"input_ids": torch.randint(VOCAB_SIZE, (8, SEQ_LEN))}
    tables = probe_model(model, batch, full=True).tables
    layers = {layer["name"]: layer for layer in tables["layers"]}
    statistics = {
        f"{key} of {name}": layer[key]
        for name, layer in layers.items()
        for key in ("token_std", "max_abs", "spectral_norm")
    }
    yield Quantity("layer statistics", statistics, TOLERANCES["float32"])
    errors: dict[str, list[float]] = {}  # by scheme, because single layers vary too much
    for name in sorted(layers):
        for scheme, sqnr_db in layers[name]["sqnr_db"].items():
            errors.setdefault(scheme, []).append(10 ** (-sqnr_db / 20))
    yield Quantity("layer errors", errors, PROBE_TOLERANCE)
    scores = [layers[name]["rank_score"] for name in sorted(layers)]
    yield Quantity("sensitivity", {"the ranking's scores": scores}, PROBE_TOLERANCE)
    yield Quantity(
        "KL divergence", {row["scheme"]: row["kl"] for row in tables["model"]}, PROBE_TOLERANCE
    )


def run_gguf(device: str) -> Iterator[Quantity]:
    """Encode a matrix with and without GPTQ, and decode it with the `gguf` package."""
    w_OI = torch.randn(128, 256)
    x_NI = torch.randn(1024, 256) + torch.randn(1024, 8) @ torch.randn(8, 256)
    weight = w_OI.to(device)
    inputs = x_NI.to(device)
    factor = factor_hessian(inputs.T @ inputs)
    predicted = {
        name: predict_row_errors(weight, BLOCK_TYPES[name], factor).sum().sqrt().item()
        for name in GGUF_TYPES
    }
    yield Quantity("predicted errors", predicted, TOLERANCES["float32"])
    encoded = {
        (name, method): encode_matrix(weight, BLOCK_TYPES[name], method_factor).cpu().numpy()
        for name in GGUF_TYPES
        for method, method_factor in (("GPTQ", factor), ("round-to-nearest", None))
    }
    if importlib.util.find_spec("gguf") is None:
        yield Quantity("decoded errors", {}, GGUF_TOLERANCE, "decoding needs the gguf extra")
        return
    import gguf

    errors = {}
    for (name, method), rows in encoded.items():
        error_OI = torch.from_numpy(gguf.dequantize(rows, gguf.GGMLQuantizationType[name])) - w_OI
        minimized = x_NI @ error_OI.T if method == "GPTQ" else error_OI
        errors[f"{name} with {method}"] = minimized.norm().item()
    yield Quantity("decoded errors", errors, GGUF_TOLERANCE)


def run_training(device: str, dtype: str = "float32") -> Iterator[Quantity]:
    """Train a Llama block with AdamW and a CNN with SGD, both with gradient clipping."""
    losses: dict[str, float] = {}
    updates: dict[str, Any] = {}
    for name, model, compute_loss, optimizer_name, options in (
        ("llama", _make_language_model(), _compute_text_loss, "adamw", {"eps": ADAM_EPS}),
        ("cnn", _make_cnn(), _compute_image_loss, "sgd", {"momentum": 0.9}),
    ):
        initial = _copy_parameters(model, name)
        params = model.to(device).parameters()
        optimizer = ManagedOptimizer(
            build_optimizer(optimizer_name, params, lr=LR, **options), [model], dtype
        )
        for step in range(NUM_STEPS):
            with autocast(dtype, device):
                loss = compute_loss(model, device)
            torch.autograd.backward(optimizer.scaler.scale(loss))
            norm = optimizer.unscale_and_clip(0.5)
            optimizer.step(LR)
            optimizer.zero_grad()
            losses[f"the {name} loss at step {step}"] = loss.item()
            losses[f"the {name} gradient norm at step {step}"] = norm.item()
        updates |= _compute_updates(model, name, initial)
    yield Quantity("loss, grad norm", losses, TOLERANCES[dtype])
    yield Quantity("updates", updates, TOLERANCES[dtype])


def run_gossip(device: str) -> Iterator[Quantity]:
    """Train a CNN with gossip, on different data on each rank of the default process group."""
    for name, gossip_type in (("updates", Gossip), ("overlapped updates", OverlappedGossip)):
        model = _make_cnn().to(device)
        gossip = gossip_type(model, build_optimizer("sgd", model.parameters(), lr=LR))
        initial = _copy_parameters(model, "cnn")
        torch.default_generator.manual_seed(int(torch.randint(2**31, ())) + dist.get_rank())
        for _ in range(NUM_STEPS):
            gossip.zero_grad()
            torch.autograd.backward(_compute_image_loss(model, device))
            gossip.step()
        yield Quantity(name, _compute_updates(model, "cnn", initial), TOLERANCES["float32"])


def _make_language_model() -> nn.Module:
    config = LlamaConfig(
        vocab_size=VOCAB_SIZE,
        hidden_size=64,
        intermediate_size=128,
        num_hidden_layers=1,
        num_attention_heads=2,
        initializer_range=0.1,  # large enough for KL divergences far above float32 rounding
    )
    with disable_hub_kernels():
        return LlamaForCausalLM(config)


def _make_cnn() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(3, 8, 3),
        nn.GELU(),
        nn.Conv2d(8, 16, 3, stride=2),
        nn.GELU(),
        nn.Flatten(),
        nn.Linear(16 * 3 * 3, NUM_CLASSES),
    )


def _compute_text_loss(model: nn.Module, device: str) -> Tensor:
    tokens = torch.randint(VOCAB_SIZE, (BATCH_SIZE, SEQ_LEN)).to(device)
    loss: Tensor = model(input_ids=tokens, labels=tokens, use_cache=False).loss
    return loss


def _compute_image_loss(model: nn.Module, device: str) -> Tensor:
    # With this batch size, the gradients stay well below 1, where float16 loss scaling overflows.
    images = torch.randn(32, 3, 9, 9)
    labels = torch.randint(NUM_CLASSES, (32,))
    return nn.functional.cross_entropy(model(images.to(device)), labels.to(device))


def _copy_parameters(model: nn.Module, prefix: str) -> dict[str, Any]:
    return {name: param.numpy(force=True).copy() for name, param in model.named_parameters(prefix)}


def _compute_updates(model: nn.Module, prefix: str, initial: dict[str, Any]) -> dict[str, Any]:
    return {name: value - initial[name] for name, value in _copy_parameters(model, prefix).items()}
