"""Second analysis pass: per-layer and end-to-end output error under each scheme.

Per-layer SQNR is estimated from a stratified sample of each call's rows. It excludes the bias,
which no scheme quantizes. For end-to-end error, the model runs with its matmuls intercepted: each
weight is quantized on use, and kept only within a fixed memory budget.

Shape letters: R rows; S sampled rows; T tokens; I input and O output features; K outlier
features.
"""

from __future__ import annotations

import copy
import functools
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from mlscale.core.streaming.files import iter_matmul_chunks, load_unless_chunked
from mlscale.core.streaming.tensor import materialize
from mlscale.quant.analysis.convolution import prepare_convolution, select_example_peaks
from mlscale.quant.analysis.forward import ForwardOutput
from mlscale.quant.analysis.inputs import InputStatistics, sample_rows_stratified
from mlscale.quant.analysis.intercept import MatmulCall, MatmulHandler
from mlscale.quant.analysis.layer_inputs import ConvPatches, LayerInput
from mlscale.quant.analysis.weight_cache import Int8WeightCache, SimulatedInt8Weight
from mlscale.quant.analysis.wiring import LayerConnectivity
from mlscale.quant.metrics.outputs import power_ratio_db
from mlscale.quant.schemes.declarations import SCHEMES, Scheme
from mlscale.quant.schemes.llm_int8 import add_outlier_matmul_, find_outlier_features
from mlscale.quant.schemes.quantizers import absmax
from mlscale.quant.schemes.registry import SIMULATORS
from mlscale.quant.schemes.smoothquant import compute_smoothquant_scales
from mlscale.quant.structure.linears import LinearRef

MAX_OUTPUT_SAMPLE_ROWS = 128
"""Maximum number of rows per call that are sampled to estimate the SQNR."""


@dataclass(slots=True)
class OutputStatistics:
    """Running signal and noise energy of one layer's output under each scheme.

    Attributes:
        signal: Sum of squares of the unquantized output.
        noise: Sum of squared errors, by scheme.
        num_sampled: Number of rows sampled.
        num_calls: Number of calls seen.
    """

    signal: float = 0.0
    noise: dict[str, float] = field(default_factory=dict)
    num_sampled: int = 0
    num_calls: int = 0

    def db(self) -> dict[str, float]:
        """Return the SQNR in dB by scheme; infinite if there is no error."""
        return {name: power_ratio_db(self.signal, noise) for name, noise in self.noise.items()}


@dataclass(frozen=True, slots=True)
class SampledCall:
    """What `OutputSqnrPass` needs from one call of a layer.

    Args:
        linear: The layer.
        x_SI: (S, I) sampled input rows.
        weight_S: (S,) number of rows that each sampled row represents.
        maxima_I: (I,) feature maxima of all rows.
        y_SO: (S, O) unquantized product of the sampled rows, if the model's output provides it.
        peak_S1: (S, 1) for a convolution, the maximum magnitude in the example of each row.
    """

    linear: LinearRef
    x_SI: Tensor
    weight_S: Tensor
    maxima_I: Tensor
    y_SO: Tensor | None
    peak_S1: Tensor | None = None


def sample_call(product: MatmulCall, y: Tensor, seed: int) -> SampledCall:
    """Sample the rows of a call, given its unquantized output."""
    inputs = product.inputs
    sample = sample_rows_stratified(inputs, MAX_OUTPUT_SAMPLE_ROWS, seed)
    y_SO = None
    if product.is_plain_product and y.dtype == torch.float32:
        y_SO = y.reshape(len(inputs), -1)[sample.index_S]
    x_SI = inputs.select_rows(sample.index_S)
    peak_S1 = None
    if isinstance(inputs, ConvPatches):
        peak_S1 = select_example_peaks(inputs, sample.index_S)
    return SampledCall(product.linear, x_SI, sample.weight_S, inputs.maxima, y_SO, peak_S1)


class ReferenceCache:
    """Matmul handler that keeps what the second pass needs from the unquantized model.

    Args:
        handler: The handler of the first pass, which returns the unquantized output.
        max_bytes: Size above which everything is discarded, so that the model has to run again.

    Attributes:
        calls: The sampled rows of every call, by the example numbers of its batch.
        outputs: The model's output for each batch.
    """

    def __init__(self, handler: MatmulHandler, max_bytes: int) -> None:
        self._handler = handler
        self._free_bytes = max_bytes
        self._num_calls: Counter[str] = Counter()
        self._numbers: tuple[int, ...] = ()
        self.calls: dict[tuple[int, ...], list[SampledCall]] = {}
        self.outputs: list[ForwardOutput] = []

    def begin(self, numbers: tuple[int, ...]) -> None:
        """Prepare for a forward pass on the examples with these numbers."""
        self._numbers = numbers

    @property
    def is_complete(self) -> bool:
        """Whether everything fit."""
        return self._free_bytes > 0

    def __call__(self, product: MatmulCall) -> Tensor:
        """Call the handler, and sample the layer's rows."""
        y = self._handler(product)
        if self.is_complete and len(product.inputs):
            call = sample_call(product, y, self._num_calls[product.linear.name])
            self.calls.setdefault(self._numbers, []).append(call)
            self._num_calls[product.linear.name] += 1
            self._reserve(call.x_SI.nbytes + (0 if call.y_SO is None else call.y_SO.nbytes))
        return y

    def add_output(self, output: ForwardOutput, *, is_reusable: bool) -> None:
        """Keep the output of a batch. If it is not reusable, discard everything."""
        self.outputs.append(output)
        self._reserve(output.num_bytes if is_reusable else self._free_bytes)

    def _reserve(self, num_bytes: int) -> None:
        self._free_bytes -= num_bytes
        if not self.is_complete:
            self.calls = {}
            self.outputs = []


class OutputSqnrPass:
    """Matmul handler for the second pass, which measures each layer's output SQNR.

    Args:
        inputs: Input statistics by layer name.
        scales: SmoothQuant scales (I,) by layer name.
        schemes: Names of the schemes to evaluate.
        weights: Int8 weights to share with other handlers. Default: keep none.

    Attributes:
        by_name: Output statistics by layer name.
    """

    def __init__(
        self,
        inputs: Mapping[str, InputStatistics],
        scales: Mapping[str, Tensor],
        schemes: Sequence[str],
        weights: Int8WeightCache | None = None,
    ) -> None:
        self._inputs = inputs
        self._scales = scales
        self._schemes = tuple(schemes)
        self._weights = weights or Int8WeightCache()
        self.by_name = {name: OutputStatistics() for name in inputs}

    def with_calibration(
        self, inputs: Mapping[str, InputStatistics], scales: Mapping[str, Tensor]
    ) -> OutputSqnrPass:
        """Return a handler that adds to the same statistics, but calibrates on other data."""
        other = copy.copy(self)
        other._inputs = inputs
        other._scales = scales
        return other

    def __call__(self, product: MatmulCall) -> Tensor:
        """Measure each scheme's error on sampled rows and return the unquantized output."""
        y = product.exact()
        if len(product.inputs):  # an expert may receive no tokens
            self.add(sample_call(product, y, self.by_name[product.linear.name].num_calls))
        return y

    def add(self, call: SampledCall) -> None:
        """Measure each scheme's error on the sampled rows of one call."""
        name = call.linear.name
        x_SI = call.x_SI
        weight_S = call.weight_S
        stats = self.by_name[name]
        w_OI = load_unless_chunked(call.linear.weight).float()
        stats.num_calls += 1
        stats.num_sampled += len(x_SI)
        y_SO = x_SI @ w_OI.T if call.y_SO is None else call.y_SO
        stats.signal += _weighted_sum_of_squares(y_SO, weight_S)
        for scheme, quantized_SO in self._iter_outputs(call, w_OI):
            noise = _weighted_sum_of_squares(quantized_SO - y_SO, weight_S)
            stats.noise[scheme] = stats.noise.get(scheme, 0.0) + noise

    def _iter_outputs(self, call: SampledCall, w_OI: Tensor) -> Iterator[tuple[str, Tensor]]:
        name = call.linear.name
        maxima_I = self._inputs[name].maxima_I
        if call.peak_S1 is not None:
            for scheme in self._schemes:
                layer = prepare_convolution(scheme, materialize(w_OI), maxima_I, self._scales[name])
                yield scheme, layer.multiply_patches(call.x_SI, call.peak_S1)
            return
        yield from iter_quantized_outputs(
            call.x_SI,
            call.maxima_I,
            w_OI,
            schemes=self._schemes,
            maxima_I=maxima_I,
            scale_I=self._scales[name],
            quantize=functools.partial(self._weights.quantize, name),
        )


def compute_weight_maxima(
    linears: Mapping[str, LinearRef], wiring: LayerConnectivity
) -> dict[tuple[str, ...], Tensor]:
    """Return the largest weight magnitudes (I,) of each group of layers that share a norm."""
    maxima = {}
    for group in wiring.groups():
        chunk_maxima = (
            absmax(chunk_OI.float(), dim=0)
            for name in group
            for _, chunk_OI in iter_matmul_chunks(linears[name].weight)
        )
        maxima[tuple(group)] = functools.reduce(torch.maximum, chunk_maxima)
    return maxima


def compute_smoothing_scales(
    weight_maxima: Mapping[tuple[str, ...], Tensor], inputs: Mapping[str, InputStatistics]
) -> dict[str, Tensor]:
    """Compute each layer's SmoothQuant scales (I,). The layers of a group share scales."""
    scales: dict[str, Tensor] = {}
    for group, maxima_I in weight_maxima.items():
        scale_I = compute_smoothquant_scales(inputs[group[0]].maxima_I, [maxima_I[None]])
        scales |= dict.fromkeys(group, scale_I)
    return scales


def _weighted_sum_of_squares(values_SO: Tensor, weight_S: Tensor) -> float:
    """Return the sum of squares with each row multiplied by its sampling weight."""
    squares_S = torch.linalg.vector_norm(values_SO, dim=1).cpu().double().square_()
    return float(weight_S.double() @ squares_S)


def _uses_int8_kernel(scheme: Scheme) -> bool:
    """Return whether `SimulatedInt8Weight.matmul` computes the scheme's product.

    It is faster than the scheme's simulator, and its weights are cached and may be lazy.
    """
    return scheme.has_int8_weights and scheme.input_scale == "token" and not scheme.rotates


def iter_quantized_outputs(
    x_SI: Tensor,
    call_maxima_I: Tensor,
    w_OI: Tensor,
    *,
    schemes: Sequence[str],
    maxima_I: Tensor,
    scale_I: Tensor,
    quantize: Callable[[Tensor, Tensor | None], SimulatedInt8Weight] = SimulatedInt8Weight,
) -> Iterator[tuple[str, Tensor]]:
    """Yield each scheme's name and its quantized matmul result (S, O), without bias.

    Args:
        x_SI: (S, I) sampled input rows.
        call_maxima_I: (I,) feature maxima of the whole call, which determine the features that
            LLM.int8() keeps in 16-bit precision.
        w_OI: (O, I) weight, which may be lazy.
        schemes: Scheme names.
        maxima_I: (I,) calibrated feature maxima.
        scale_I: (I,) SmoothQuant scales.
        quantize: `SimulatedInt8Weight`, or a cached version of it.
    """
    weight = quantize(w_OI, None)
    w8a8_SO = weight.matmul(x_SI)
    outliers_K = find_outlier_features(call_maxima_I[None])
    inliers_SO = None
    for name in schemes:
        scheme = SCHEMES[name]
        if scheme.has_int8_weights and scheme.is_weight_only:
            yield name, weight.matmul_weight_only(x_SI)
        elif scheme.is_activation_only:  # the weight is used as it is, so it can stay lazy
            yield name, SIMULATORS[name].prepare(w_OI, maxima_I).output(x_SI)
        elif not _uses_int8_kernel(scheme):
            yield name, SIMULATORS[name].prepare(materialize(w_OI), maxima_I).output(x_SI)
        elif scheme.smooths:
            yield name, quantize(w_OI, scale_I).matmul(x_SI / scale_I)
        elif scheme.keeps_outliers and len(outliers_K):
            if inliers_SO is None:
                inliers_SO = weight.matmul(x_SI.index_fill(1, outliers_K, 0.0))
            if scheme.rounds_outlier_weights:
                yield name, weight.add_outlier_matmul_(inliers_SO.clone(), x_SI, outliers_K)
            else:
                yield name, add_outlier_matmul_(inliers_SO.clone(), x_SI, w_OI, outliers_K)
        else:
            yield name, w8a8_SO


def simulate_uncalibrated(scheme: str, inputs: LayerInput, w_OI: Tensor) -> Tensor:
    """Return the product (R, O) of a call under a scheme that needs no calibration."""
    if isinstance(inputs, ConvPatches):
        maxima_I = inputs.maxima if SCHEMES[scheme].input_scale == "tensor" else None
        return prepare_convolution(scheme, w_OI, maxima_I).convolve(inputs)
    return SIMULATORS[scheme].prepare(w_OI, None).output(inputs.rows)


class QuantizingHandler:
    """Matmul handler that replaces each layer's output with its quantized output.

    Args:
        scheme: Name of the quantization scheme.
        inputs: Input statistics by layer name.
        scales: SmoothQuant scales (I,) by layer name.
        kept: Names of the layers to leave unquantized.
        weights: Int8 weights to share with other handlers. Default: keep none.
    """

    def __init__(
        self,
        scheme: str,
        inputs: Mapping[str, InputStatistics],
        scales: Mapping[str, Tensor],
        kept: Collection[str] = (),
        weights: Int8WeightCache | None = None,
    ) -> None:
        self._scheme = scheme
        self._inputs = inputs
        self._scales = scales
        self._kept = frozenset(kept)
        self._weights = weights or Int8WeightCache()

    def __call__(self, product: MatmulCall) -> Tensor:
        """Return the layer's quantized output."""
        name = product.linear.name
        if name in self._kept or not len(product.inputs):  # an expert may receive no tokens
            return product.exact()
        w_OI = product.linear.weight.float()  # it is not read if its codes are cached
        if isinstance(product.inputs, ConvPatches):
            maxima_I = self._inputs[name].maxima_I
            layer = prepare_convolution(
                self._scheme, materialize(w_OI), maxima_I, self._scales[name]
            )
            return product.shaped(layer.convolve(product.inputs))
        matmul = self._prepare_matmul(name, product.inputs, w_OI)
        return product.shaped(product.inputs.map_rows(matmul))

    def _prepare_matmul(
        self, name: str, inputs: LayerInput, w_OI: Tensor
    ) -> Callable[[Tensor], Tensor]:
        """Return the quantized product (T, I) -> (T, O) for any rows of one call."""
        scheme = SCHEMES[self._scheme]
        if not _uses_int8_kernel(scheme) or scheme.rounds_outlier_weights:
            simulator = SIMULATORS[scheme.name]
            return simulator.prepare(materialize(w_OI), self._inputs[name].maxima_I).output
        if scheme.smooths:
            scale_I = self._scales[name]
            smoothed = self._weights.quantize(name, w_OI, scale_I)
            return lambda x_TI: smoothed.matmul(x_TI / scale_I)
        if scheme.keeps_outliers and len(outliers_K := find_outlier_features(inputs.maxima[None])):
            w_OI = load_unless_chunked(w_OI)
            weight = self._weights.quantize(name, w_OI)
            return lambda x_TI: add_outlier_matmul_(
                weight.matmul(x_TI.index_fill(1, outliers_K, 0.0)), x_TI, w_OI, outliers_K
            )
        return self._weights.quantize(name, w_OI).matmul
