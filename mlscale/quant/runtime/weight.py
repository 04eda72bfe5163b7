"""Base module that stores an int8 weight and prepacks it for the fastest CPU backend.

The weight is packed on the first CPU matmul, and the packed form replaces the plain tensor. It is
unpacked when the module is saved, loaded, copied or moved, and packed again on the next matmul. A
lazy weight is never packed. A command, which runs few tokens, changes this with `defer_packing`.

Shape letters: T tokens; I input and O output features; K selected input features.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from mlscale.core.streaming.files import load_unless_chunked
from mlscale.core.streaming.tensor import LazyTensor, materialize
from mlscale.quant.runtime.kernels import (
    apply_token_scales_,
    dequantize_accumulators,
    int8_matmul,
    pad_row_stride,
    quantize_per_token,
)
from mlscale.quant.runtime.packing import PackedWeight, gather_packed_columns, select_cpu_backend
from mlscale.quant.runtime.split_matmul import multiply_split, prefers_split_matmul

MIN_PACKING_TOKENS = 1536
"""Packing a weight takes about as long as it saves on this many tokens."""
TOKENS_PER_CALL = 40
"""A call without packing also converts or reorders the weight, which costs this many tokens."""


class _PackingPolicy(NamedTuple):
    min_tokens: int
    keeps_codes: bool


_policies = [_PackingPolicy(0, keeps_codes=False)]


@contextlib.contextmanager
def defer_packing(*, keeps_codes: bool, min_tokens: int = MIN_PACKING_TOKENS) -> Iterator[None]:
    """Pack a weight only once it has received enough tokens. The outputs are the same.

    Args:
        keeps_codes: Whether the plain tensor stays as well, so that saving need not unpack it.
        min_tokens: The number of tokens.
    """
    _policies.append(_PackingPolicy(min_tokens, keeps_codes))
    try:
        yield
    finally:
        _policies.pop()


class Int8WeightModule(nn.Module):
    """Base class of the int8 linear layers: stores the weight and runs the matmul.

    Args:
        codes: (O, I) int8 weight.
        scale: (O,) float32 per-channel scales.
    """

    codes: Tensor | None
    scale: Tensor
    _num_tokens = 0

    def __init__(self, codes: Tensor, scale: Tensor) -> None:
        super().__init__()
        self.out_features, self.in_features = codes.shape
        is_lazy = isinstance(codes, LazyTensor)
        self.register_buffer("codes", codes if is_lazy else pad_row_stride(codes))
        self.register_buffer("scale", scale)
        self._packed: PackedWeight | None = None

    def get_int8_weight(self) -> Tensor:
        """Return the int8 weight (O, I) as a plain tensor, unpacking it if necessary."""
        codes = self.codes
        weight = self._get_stored_weight() if codes is None else codes
        return materialize(weight) if isinstance(weight, Tensor) else weight.unpack()

    def matmul(self, x_TI: Tensor, bias_O: Tensor | None) -> Tensor:
        """Quantize float32 inputs (T, I) per token, multiply by the weight and add the bias."""
        weight = self._packed or self._prepare_weight(x_TI)
        if isinstance(weight, Tensor):
            codes_TI, scale_T1 = quantize_per_token(x_TI)
            is_split = isinstance(self.codes, LazyTensor) and prefers_split_matmul(x_TI, weight)
            multiply = multiply_split if is_split else int8_matmul
            return dequantize_accumulators(multiply(codes_TI, weight), scale_T1, self.scale, bias_O)
        codes_TI, scale_T1 = quantize_per_token(x_TI, weight.input_dtype)
        return apply_token_scales_(
            weight.matmul(codes_TI, self._read_buffer("scale")), scale_T1, bias_O
        )

    def dequantize_columns(self, features_K: Tensor) -> Tensor:
        """Return the dequantized float32 weight columns (O, K) of the given input features."""
        weight = self._prepare_weight(features_K)
        if isinstance(weight, Tensor):
            return weight[:, features_K] * self.scale[:, None]
        return gather_packed_columns(features_K, weight, self.in_features, self.scale)

    def _read_buffer(self, name: str) -> Any:
        """Return a buffer without the failed lookup that precedes `nn.Module.__getattr__`."""
        buffers = self._buffers
        return buffers[name] if name in buffers else getattr(self, name)

    def _prepare_weight(self, other: Tensor) -> Tensor | PackedWeight:
        """Return the weight for a matmul on the device of `other`, prepacked if that is faster."""
        weight = self._get_stored_weight()
        if isinstance(weight, LazyTensor):
            return load_unless_chunked(weight)
        if not isinstance(weight, Tensor):
            return weight
        if not other.is_cpu or not weight.numel():
            return weight
        policy = _policies[-1]
        self._num_tokens += len(other) + TOKENS_PER_CALL
        if self._num_tokens < policy.min_tokens or (backend := select_cpu_backend()) is None:
            return weight
        packed = self._packed = backend(weight)
        if not policy.keeps_codes:
            self.codes = None
        return packed

    def _get_stored_weight(self) -> Tensor | PackedWeight:
        """Return the packed weight if there is one, and the plain int8 tensor otherwise."""
        codes, packed = self.codes, self._packed  # this read order is thread-safe
        if packed is not None:
            return packed
        assert codes is not None  # noqa: S101 - at least one of the two is set
        return codes

    def _unpack(self) -> None:
        """Restore the `codes` buffer before PyTorch saves, loads, copies or moves the module."""
        if self._packed is not None and self.codes is None:
            with torch.inference_mode(mode=False):  # inference tensors cannot be modified later
                self.codes = pad_row_stride(self._packed.unpack())
        self._packed = None
        self._num_tokens = 0

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Any:
        self._unpack()
        return super()._apply(fn, recurse)  # type: ignore[no-untyped-call]

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: Any) -> None:
        self._unpack()
        super()._save_to_state_dict(destination, prefix, keep_vars)

    def _load_from_state_dict(self, *args: Any) -> None:
        self._unpack()
        super()._load_from_state_dict(*args)

    def __getstate__(self) -> Any:
        """Unpack the weight and return the state for copying or pickling."""
        self._unpack()
        return self.__dict__.copy()
