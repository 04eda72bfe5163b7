"""Optional rounding differences and faults of an emulated device. See `strict_device`."""

from __future__ import annotations

import os
import signal
import threading

import numpy as np
import torch

CUBLAS_OPS = {"mm", "addmm", "bmm", "baddbmm", "matmul", "linear"}
CUDNN_OPS = {"conv2d", "convolution", "convolution_backward"}
INEXACT_OPS = CUBLAS_OPS | CUDNN_OPS | {
    "div", "reciprocal", "sqrt", "rsqrt", "exp", "log", "sum", "mean", "linalg_vector_norm",
    "softmax", "_softmax", "log_softmax", "_log_softmax", "logsumexp", "gelu", "silu", "mv",
}  # fmt: skip
TF32_MASK = -(1 << 13)
"""Keeps 10 of the 23 mantissa bits. Truncation is biased, and so worse than rounding."""

_rng = np.random.default_rng(0)


def _is_float32(value: object) -> bool:
    return isinstance(value, torch.Tensor) and value.dtype == torch.float32 and not value.is_sparse


def _truncate(value):
    return (
        (value.view(torch.int32) & TF32_MASK).view(torch.float32) if _is_float32(value) else value
    )


def _inject_fault(kind: str, result) -> None:
    if kind == "raise":
        raise RuntimeError("CUDA error: injected fault")
    if kind == "crash":
        signal.raise_signal(signal.SIGKILL)
    if kind == "hang":
        threading.Event().wait()
    for output in result if isinstance(result, tuple) else [result]:
        if output is not None:
            output.copy_(output * float(kind))


def run_kernel(func, name: str, args, kwargs, device: str):
    """Run an operator with the effects of STRICT_ROUNDING and STRICT_FAULTS."""
    base_name = name.removesuffix("_")
    rounds = base_name in INEXACT_OPS and os.environ.get("STRICT_ROUNDING")
    if rounds and (
        name in CUDNN_OPS
        or (name in CUBLAS_OPS and torch.backends.cuda.matmul.fp32_precision == "tf32")
    ):
        num_addends = int("add" in name)
        args = (*args[:num_addends], *map(_truncate, args[num_addends:]))
    result = func(*args, **kwargs)
    if rounds and _is_float32(result):
        result.mul_(torch.tensor(1 + _rng.integers(-4, 5, result.shape) * 2.0**-23).float())
    for fault in os.environ.get("STRICT_FAULTS", "").split():
        target, kind = fault.split("=")
        operator, _, faulty_device = target.partition("@")
        if operator in (name, base_name) and faulty_device in ("", device):
            _inject_fault(kind, result)
    return result
