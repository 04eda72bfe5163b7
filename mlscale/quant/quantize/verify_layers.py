"""Compare one reloaded layer with its in-memory counterpart: parts 1 and 2 of `verify.py`.

Weights are compared a chunk at a time. Under `cache_products`, a layer's unrounded output is
computed once for all loaders whose models give it the same input.

Shape letters: T tokens, and S of them in a sample; I input and O output features.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from mlscale.core.streaming.chunked import are_equal_in_chunks, are_values_equal
from mlscale.core.streaming.files import iter_matmul_chunks
from mlscale.core.streaming.product_cache import multiply_cached
from mlscale.core.streaming.tensor import has_lazy_tensors, materialize
from mlscale.quant.analysis.inputs import WeightedSample, sample_rows_stratified
from mlscale.quant.equivalence import EQUIVALENCE_TOLERANCE, l2_norm, relative_error
from mlscale.quant.runtime.base import QuantizedLinear
from mlscale.quant.runtime.convolution import QuantizedConv
from mlscale.quant.schemes.quantizers import compute_row_scales

WEIGHT_TOLERANCE = 1e-6
"""Maximum relative error of a dequantized weight: a few float32 roundoffs."""
ROUNDING_ERROR_MARGIN = 3.0
"""Two independent roundings of the inputs differ by step / sqrt(6) per feature (RMS), which makes
step * ||W|| / sqrt(6) at the output. The limit of 3 * step * ||W|| is seven times that."""
FP8_RELATIVE_STEP = 1 / 8
"""The largest distance between adjacent normal E4M3 values, relative to their magnitude."""
MIN_FLOAT32_SUM = 1e-20
"""A smaller sum of squares may have lost terms to underflow."""
MAX_COMPARED_TOKENS = 32
"""A linear layer's own output is compared on a sample that includes its largest inputs."""


class ExportMismatchError(Exception):
    """The reloaded model differs from the in-memory model."""


@dataclass(frozen=True)
class ReferenceLayer:
    """The in-memory layer that a reloaded layer must reproduce.

    Args:
        layer: In-memory quantized layer or convolution.
        part: Index of the output block; OPT splits GPT-2's fused projection into three layers.
        num_parts: Number of equal output blocks.
    """

    layer: Any
    part: int = 0
    num_parts: int = 1

    @property
    def is_convolution(self) -> bool:
        """Whether the layer is a convolution."""
        return isinstance(self.layer, QuantizedConv)

    @property
    def bias(self) -> Tensor | None:
        """The bias of the reloaded layer."""
        return None if self.layer.bias is None else self.select(self.layer.bias, 0)

    @property
    def weight_shape(self) -> tuple[int, ...]:
        """The shape of the reloaded layer's weight."""
        if self.is_convolution:
            return tuple(self.layer.weight.shape)
        return self.layer.out_features // self.num_parts, self.layer.in_features

    def select(self, values: Tensor, dim: int) -> Tensor:
        """Return the block of output features that belongs to the reloaded layer."""
        return values.chunk(self.num_parts, dim)[self.part]

    def iter_weight_chunks(self) -> Iterator[tuple[slice, Tensor]]:
        """Yield the reloaded layer's float32 weight in chunks of rows, each with its range."""
        if self.is_convolution or self.num_parts > 1:
            yield from iter_matmul_chunks(self.select(self.layer.weight, 0))
        else:
            yield from self.layer.iter_weight_chunks()

    @functools.cached_property
    def column_norms(self) -> Tensor:
        """The float64 norm (I,) of the weights of each input feature."""
        squares = [_sum_column_squares(chunk.flatten(1)) for _, chunk in self.iter_weight_chunks()]
        return torch.stack(squares).sum(0).sqrt()

    def compute_unrounded(self, x: Tensor) -> Tensor:
        """Return the output without activation rounding."""
        if self.is_convolution:
            y: Tensor = self.layer.convolve(x)
            return y
        return multiply_cached(self, x, self._multiply)

    def _multiply(self, x: Tensor) -> Tensor:
        x_IT = x.reshape(-1, x.shape[-1]).T.contiguous()
        parts = [chunk_OI @ x_IT for _, chunk_OI in self.iter_weight_chunks()]
        y_TO = torch.cat(parts).T.contiguous()
        if (bias_O := self.bias) is not None:
            y_TO += bias_O
        return y_TO.view(*x.shape[:-1], y_TO.shape[1])


class LayerCheck:
    """Forward hooks that compare a reloaded layer once, and replace its outputs by unrounded ones.

    Args:
        name: Name of the layer in the reloaded model.
        module: The reloaded layer.
        reference: What it must reproduce.
    """

    def __init__(self, name: str, module: nn.Module, reference: ReferenceLayer) -> None:
        self._name = name
        self.module = module
        self._reference = reference
        self._is_checked = False
        self._x = torch.empty(0)
        self._sample: WeightedSample | None = None

    def sample_inputs(self, _: nn.Module, args: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        """Keep the layer's input, and let it run on a sample of the tokens."""
        x = self._x = args[0]
        self._sample = None
        if not self._reference.is_convolution and math.prod(x.shape[:-1]) > MAX_COMPARED_TOKENS:
            self._sample = sample_rows_stratified(x.flatten(0, -2), MAX_COMPARED_TOKENS, seed=0)
        return self._select_tokens(x), *args[1:]

    def replace_output(self, _: nn.Module, args: tuple[Tensor, ...], output: Tensor) -> Tensor:
        """Return the unrounded output for all tokens, after comparing the layer if it is new."""
        unrounded = self._reference.compute_unrounded(self._x)
        self._x = torch.empty(0)
        if not self._is_checked and output.numel():
            self._compare_weights()
            self._compare_output(args[0], output, self._select_tokens(unrounded))
        return unrounded

    def finish(self) -> None:
        """Compare the weights if the layer was never called."""
        if not self._is_checked:
            self._compare_weights()

    def _select_tokens(self, values: Tensor) -> Tensor:
        if self._sample is None:
            return values
        rows = values.flatten(0, -2)[self._sample.index_S]
        return rows.view(*[1] * (values.dim() - 2), *rows.shape)

    def _compare_weights(self) -> None:
        self._is_checked = True
        reference = self._reference
        if _have_equal_streamed_state(self.module, reference.layer):
            return
        chunks = zip(self._iter_reloaded_chunks(), reference.iter_weight_chunks(), strict=True)
        for (_, actual), (_, expected) in chunks:
            compare_tensor(f"{self._name}.weight", actual, expected)
        compare_tensor(f"{self._name}.bias", getattr(self.module, "bias", None), reference.bias)

    def _iter_reloaded_chunks(self) -> Iterator[tuple[slice, Tensor]]:
        """Return the reloaded weight in the chunks of `ReferenceLayer.iter_weight_chunks`."""
        reference = self._reference
        if type(self.module) is type(reference.layer):  # its `weight` would be dequantized whole
            return ReferenceLayer(self.module).iter_weight_chunks()
        weight = getattr(self.module, "weight", None)
        if weight is None or weight.shape != reference.weight_shape:
            raise _make_tensor_error(f"{self._name}.weight", math.inf)
        return iter_matmul_chunks(weight)

    def _compare_output(self, x: Tensor, actual: Tensor, unrounded: Tensor) -> None:
        if self._is_within_rounding(x, actual, unrounded):
            return
        # If many features have equal values, their rounding errors add up beyond the bound.
        expected = self._reference.select(self._reference.layer.forward(x), -1)
        if not self._is_within_rounding(x, actual, expected):
            error = relative_error(actual, expected)
            raise ExportMismatchError(f"the output of {self._name} has relative error {error:.2g}")

    def _is_within_rounding(self, x: Tensor, actual: Tensor, expected: Tensor) -> bool:
        if actual.shape != expected.shape:
            return False
        if self._sample is not None:  # the norms then estimate those of all tokens
            factor_S1 = self._sample.weight_S.sqrt()[:, None].to(x.device)
            x, actual, expected = factor_S1 * x, factor_S1 * actual, factor_S1 * expected
        excess = l2_norm(actual - expected) - EQUIVALENCE_TOLERANCE * l2_norm(expected)
        return excess <= 0 or excess <= _bound_rounding_error(x, expected, self._reference)


def _have_equal_streamed_state(actual: nn.Module, expected: nn.Module) -> bool:
    """Return whether two streamed layers have the same class, settings, codes and scales."""
    if type(actual) is not type(expected) or repr(actual) != repr(expected):
        return False
    if not has_lazy_tensors(expected):
        return False
    first, second = actual.state_dict(), expected.state_dict()
    return first.keys() == second.keys() and all(
        are_equal_in_chunks(first[name], second[name]) for name in first
    )


def _bound_rounding_error(x: Tensor, output: Tensor, reference: ReferenceLayer) -> float:
    """Return an upper bound on the output error from rounding `x` to 8 bits differently."""
    is_convolution = reference.is_convolution
    layer: QuantizedLinear = reference.layer.matrix if is_convolution else reference.layer
    if layer.input_rounding == "fp8" and not is_convolution:
        # Errors of different features are independent, unless the features have equal values.
        independent = l2_norm(x * reference.column_norms)
        return FP8_RELATIVE_STEP * max(independent, l2_norm(output))
    if layer.input_rounding != "int8":
        return 0.0
    # The values that share a scale are a token, or the channels and positions of a sample.
    num_scaled_dims = 1 + len(reference.layer.kernel) if is_convolution else 1
    x_TI = x.reshape(-1, x.shape[-num_scaled_dims:].numel())
    norms_I = reference.column_norms
    if (divisor_I := layer.input_divisor) is not None and not is_convolution:
        x_TI = x_TI / divisor_I
        norms_I = norms_I * divisor_I
    num_out = reference.weight_shape[0]
    rows_per_step = output.numel() / (num_out * len(x_TI))
    bound = l2_norm(compute_row_scales(x_TI)) * l2_norm(norms_I) * math.sqrt(rows_per_step)
    # A single token is not rounded in memory, so the errors are not independent: the worst case
    return bound * (math.sqrt(len(norms_I)) if output.numel() == num_out else ROUNDING_ERROR_MARGIN)


def _sum_column_squares(w_OI: Tensor) -> Tensor:
    """Return the float64 sums of squares (I,), computed in float32 unless they exceed its range."""
    sums_I = w_OI.square().sum(0)
    if MIN_FLOAT32_SUM < float(sums_I.max()) < math.inf:
        return sums_I.double()
    return w_OI.double().square_().sum(0)


def compare_tensor(name: str, actual: Tensor | None, expected: Tensor | None) -> None:
    """Raise `ExportMismatchError` if a reloaded tensor differs by more than float32 rounding."""
    if actual is None and expected is None:
        return
    if actual is None or expected is None:
        raise _make_tensor_error(name, math.inf)
    actual = materialize(actual.detach()).float()
    if not are_values_equal(actual, expected):  # several times faster than the error
        error = relative_error(actual, expected)
        if error > WEIGHT_TOLERANCE:
            raise _make_tensor_error(name, error)


def _make_tensor_error(name: str, error: float) -> ExportMismatchError:
    return ExportMismatchError(f"the reloaded tensor {name} has relative error {error:.2g}")
