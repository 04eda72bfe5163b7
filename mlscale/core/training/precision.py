"""Mixed-precision training with autocast. Weights and optimizer states stay in float32."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch

from mlscale.core.errors import UserError
from mlscale.core.resources.devices import is_bfloat16_emulated


def autocast(dtype: str, device: str | torch.device) -> contextlib.AbstractContextManager[Any]:
    """Return the context for a forward pass and its loss. With float32, it does nothing."""
    if dtype == "float32":
        return contextlib.nullcontext()
    return torch.autocast(torch.device(device).type, getattr(torch, dtype))


@contextlib.contextmanager
def allow_tf32(device: str | torch.device) -> Iterator[None]:
    """Let float32 matmuls on CUDA round their inputs to TF32, and so use the tensor cores.

    Use it only for mlscale's own networks, and around their backward pass too.
    """
    if torch.device(device).type != "cuda":
        yield
        return
    matmul = torch.backends.cuda.matmul
    # The older `allow_tf32` cannot be read once a user has set this switch.
    previous = matmul.fp32_precision
    matmul.fp32_precision = "tf32"
    try:
        yield
    finally:
        matmul.fp32_precision = "none"  # inherit from the backend, if that gave the value
        if matmul.fp32_precision != previous:
            matmul.fp32_precision = previous


def make_grad_scaler(dtype: str, device: str | torch.device) -> torch.amp.GradScaler:
    """Create a dynamic loss scaler, which is enabled only for float16."""
    return torch.amp.GradScaler(torch.device(device).type, enabled=dtype == "float16")


def suggest_wider_dtype(device: str | torch.device) -> str:
    """Return the option to suggest if training overflows float16."""
    return "--dtype float32" if is_bfloat16_emulated(str(device)) else "--dtype bfloat16"


def check_dtype_supported(dtype: str, device: str) -> None:
    """Raise `UserError` if training in `dtype` is not possible on the device."""
    if dtype == "bfloat16" and device.startswith("cuda") and not torch.cuda.is_bf16_supported():
        raise UserError(f"{device} does not support bfloat16", "use --dtype float16")
    if dtype == "float16" and device == "mps":
        raise UserError(
            "--dtype float16 is not supported on MPS",
            "use --dtype bfloat16",
        )
