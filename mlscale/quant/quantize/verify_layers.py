"""Compare one reloaded layer with its in-memory counterpart: parts 1 and 2 of `verify.py`.

One visit to the weight, a chunk at a time, compares it and computes the unrounded output.

Shape letters: T tokens, and S of them in a sample; I input and O output features.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from mlscale.core.streaming.chunked import are_values_equal
from mlscale.core.streaming.files import load_unless_chunked
from mlscale.core.streaming.tensor import materialize
from mlscale.quant.analysis.inputs import sample_rows_stratified
from mlscale.quant.equivalence import EQUIVALENCE_TOLERANCE, l2_norm, relative_error
from mlscale.quant.runtime.convolution import QuantizedConv
from mlscale.quant.runtime.fp8 import Fp8Linear
from mlscale.quant.runtime.layers import Int8Linear, SmoothedInt8Linear
from mlscale.quant.schemes.quantizers import compute_row_scales

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

WEIGHT_TOLERANCE = 1e-6
"""Maximum relative error of a dequantized weight: a few float32 roundoffs."""
ROUNDING_ERROR_MARGIN = 3.0
"""Two independent roundings of the inputs differ by step / sqrt(6) per feature (RMS), which makes
step * ||W|| / sqrt(6) at the output. The limit of 3 * step * ||W|| is seven times that."""
FP8_RELATIVE_STEP = 1 / 8
"""The largest distance between adjacent normal E4M3 values, relative to their magnitude."""
MAX_COMPARED_TOKENS = 32
"""A linear layer's own output is compared on a sample that includes its largest inputs."""


class ExportMismatchError(Exception):
    """The reloaded model differs from the in-memory model."""


@dataclass(frozen=True, slots=True)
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
            yield slice(None), self.select(self.layer.weight, 0)
        else:
            yield from self.layer.iter_weight_chunks()

    def compute_unrounded(
        self, x: Tensor, chunks: Iterable[tuple[slice, Tensor]] | None = None
    ) -> Tensor:
        """Return the output without activation rounding, consuming `iter_weight_chunks`."""
        chunks = chunks or self.iter_weight_chunks()
        if self.is_convolution:
            list(chunks)
            y: Tensor = self.layer.convolve(x)
            return y
        x_IT = x.reshape(-1, x.shape[-1]).T.contiguous()
        y_TO = torch.cat([chunk_OI @ x_IT for _, chunk_OI in chunks]).T.contiguous()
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
        self._factor_S1 = torch.ones(())

    def sample_inputs(self, _: nn.Module, args: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        """Keep the layer's input, and let it run on a sample of the tokens."""
        x = self._x = args[0]
        self._factor_S1 = torch.ones(())
        if self._reference.is_convolution or math.prod(x.shape[:-1]) <= MAX_COMPARED_TOKENS:
            return args
        x_TI = x.reshape(-1, x.shape[-1])
        sample = sample_rows_stratified(x_TI, MAX_COMPARED_TOKENS, seed=0)
        self._factor_S1 = sample.weight_S.sqrt()[:, None]  # norms then estimate those of all tokens
        return x_TI[sample.index_S].view(*[1] * (x.dim() - 2), -1, x.shape[-1]), *args[1:]

    def replace_output(self, _: nn.Module, args: tuple[Tensor, ...], output: Tensor) -> Tensor:
        """Return the unrounded output for all tokens, after comparing the layer if it is new."""
        x, self._x = self._x, torch.empty(0)
        if self._is_checked or not output.numel():
            return self._reference.compute_unrounded(x)
        unrounded = self._reference.compute_unrounded(x, self._iter_compared_chunks())
        self._compare_output(args[0], output)
        return unrounded

    def finish(self) -> None:
        """Compare the weights if the layer was never called."""
        if not self._is_checked:
            for _ in self._iter_compared_chunks():
                pass

    def _iter_compared_chunks(self) -> Iterator[tuple[slice, Tensor]]:
        """Yield the chunks of the reference weight, after comparing each with the reloaded one."""
        self._is_checked = True
        reference = self._reference
        name = f"{self._name}.weight"
        module: Any = self.module
        if type(module) is type(reference.layer):  # its `weight` would be dequantized whole
            actual_chunks = ReferenceLayer(module).iter_weight_chunks()
            for (_, actual), (rows, expected) in zip(
                actual_chunks, reference.iter_weight_chunks(), strict=True
            ):
                compare_tensor(name, actual, expected)
                yield rows, expected
        else:
            weight = getattr(module, "weight", None)
            if weight is None or weight.shape != reference.weight_shape:
                raise _make_tensor_error(name, math.inf)
            weight = load_unless_chunked(weight.detach())
            for rows, expected in reference.iter_weight_chunks():
                compare_tensor(name, weight[rows], expected)
                yield rows, expected
        compare_tensor(f"{self._name}.bias", getattr(module, "bias", None), reference.bias)

    def _compare_output(self, x: Tensor, actual: Tensor) -> None:
        expected = self._reference.select(self._reference.layer.forward(x), -1)
        if actual.shape == expected.shape:
            factor_S1 = self._factor_S1
            x, actual, expected = factor_S1 * x, factor_S1 * actual, factor_S1 * expected
            excess = l2_norm(actual - expected) - EQUIVALENCE_TOLERANCE * l2_norm(expected)
            if excess <= 0 or excess <= _bound_rounding_error(x, expected, self._reference):
                return
        error = relative_error(actual, expected)
        raise ExportMismatchError(f"the output of {self._name} has relative error {error:.2g}")


def _bound_rounding_error(x: Tensor, output: Tensor, reference: ReferenceLayer) -> float:
    """Return an upper bound on the output error from rounding `x` to 8 bits differently."""
    is_convolution = reference.is_convolution
    layer = reference.layer.matrix if is_convolution else reference.layer
    if isinstance(layer, Fp8Linear) and not is_convolution:
        # Errors of different features are independent, unless the features have equal values.
        independent = l2_norm(x * _compute_column_norms(reference))
        return FP8_RELATIVE_STEP * max(independent, l2_norm(output))
    if not isinstance(layer, Int8Linear):
        return 0.0
    x_TI = x.flatten(1) if is_convolution else x.reshape(-1, x.shape[-1])
    norms_I = _compute_column_norms(reference)
    if isinstance(layer, SmoothedInt8Linear) and not is_convolution:
        x_TI = x_TI / layer.divisor
        norms_I = norms_I * layer.divisor
    num_out = reference.weight_shape[0]
    rows_per_step = output.numel() / (num_out * len(x_TI))
    bound = l2_norm(compute_row_scales(x_TI)) * l2_norm(norms_I) * math.sqrt(rows_per_step)
    # A single token is not rounded in memory, so the errors are not independent: the worst case
    return bound * (math.sqrt(len(norms_I)) if output.numel() == num_out else ROUNDING_ERROR_MARGIN)


def _compute_column_norms(reference: ReferenceLayer) -> Tensor:
    """Return the float64 norm (I,) of the weights of each input feature."""
    squares = []
    for _, chunk in reference.iter_weight_chunks():
        # The squares of very large or small weights are outside the range of float32.
        largest = max(float(chunk.amax()), -float(chunk.amin())) or 1.0
        squares.append((chunk.flatten(1) / largest).square_().sum(0).double() * largest**2)
    return torch.stack(squares).sum(0).sqrt()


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
