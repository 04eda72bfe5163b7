"""Quantized linear layers for the schemes of `mlscale quant quantize`.

- w8a8 quantizes activations dynamically, per token. Its weights take a quarter of the float32 size.
- w8 has the same weights, and dequantizes them on every call instead of rounding the inputs.
- smoothquant first divides each input feature by its scale, so no preceding module has to change.
  Runtimes that fold the scales into the preceding norm avoid this division.
- llm-int8 detects outlier features on each call and multiplies them in floating point. It stores
  float16 weights for the outliers seen in calibration. Other outliers use dequantized int8
  weights, as all do in runtimes that store only int8.
- w4-group stores two 4-bit weights per byte and dequantizes them on every call, which saves memory
  but not time.

Shape letters: T tokens; I input and O output features; K outlier features of a call; J features
with float16 weights; G groups per row; P bytes per row.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, ClassVar, Self

import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.core.streaming.chunked import list_row_ranges
from mlscale.core.streaming.files import iter_matmul_chunks
from mlscale.core.streaming.tensor import LazyTensor, materialize
from mlscale.quant.runtime.base import INT8_FORMAT, PACKED_FORMAT, CompressedFormat, QuantizedLinear
from mlscale.quant.runtime.fp8 import Fp8Linear
from mlscale.quant.runtime.weight import Int8WeightModule
from mlscale.quant.schemes.declarations import DEFAULT_GROUP_SIZE
from mlscale.quant.schemes.llm_int8 import (
    OUTLIER_THRESHOLD,
    find_outlier_features,
    round_to_float16,
)
from mlscale.quant.schemes.quantizers import QuantizedTensor, quantize_groups, quantize_rows

SMALL_LAYER_MAX_WEIGHTS = 700_000
"""Layers up to this size use a cached float32 weight for single-token inputs. Quantizing the token
takes ten operations of 1-2 microseconds each, which is longer than the float32 matmul.
"""


class Int8Linear(Int8WeightModule, QuantizedLinear):
    """A W8A8 linear layer: per-channel int8 weights and dynamic per-token int8 activations.

    The output matches fake quantization up to float32 rounding, with one exception: a small layer
    does not quantize a single-token input, and uses a cached float32 weight of at most 3 MB. The
    layer is not differentiable.

    Args:
        codes: (O, I) int8 weight.
        scale: (O,) float32 per-channel scales.
        bias: (O,) float32 bias, or None.

    Source: Ahmadian et al. 2023, equation 1; Dettmers et al. 2022 (vector-wise quantization).
    """

    kind = "int8"
    compressed_format: ClassVar[CompressedFormat | None] = INT8_FORMAT
    input_rounding = "int8"
    group = None

    def __init__(self, codes: Tensor, scale: Tensor, bias: Tensor | None = None) -> None:
        super().__init__(codes, scale)
        self.register_buffer("bias", bias)
        self._is_small = codes.numel() <= SMALL_LAYER_MAX_WEIGHTS
        self._small_weight: Tensor | None = None

    @classmethod
    def from_float(cls, w_OI: Tensor, bias: Tensor | None = None) -> Int8Linear:
        """Quantize a float weight (O, I) per output channel and build the layer."""
        quantized = quantize_rows(w_OI.float())
        return cls(quantized.codes, quantized.scale.flatten(), bias)

    @classmethod
    def from_stored(
        cls, entry: Mapping[str, Any], get_tensor: Callable[[str], Tensor], bias: Tensor | None
    ) -> Self:
        """Build the layer from its stored form."""
        return cls(get_tensor("codes"), get_tensor("scale"), bias)

    @property
    def weight(self) -> Tensor:
        """The dequantized float32 weight (O, I), computed on each access."""
        return self._dequantize(self.get_int8_weight(), slice(None))

    def iter_weight_chunks(self) -> Iterator[tuple[slice, Tensor]]:
        """Yield `weight` in chunks of rows, each with its range."""
        codes_OI = self.codes if isinstance(self.codes, LazyTensor) else self.get_int8_weight()
        for rows, chunk_OI in iter_matmul_chunks(codes_OI):
            yield rows, self._dequantize(chunk_OI, rows)

    def _dequantize(self, codes_OI: Tensor, rows: slice) -> Tensor:
        return QuantizedTensor(codes_OI, self.scale[rows, None], self.in_features).dequantize()

    def forward(self, x: Tensor) -> Tensor:
        """Return the outputs (..., O) for inputs (..., I), in the input dtype."""
        if x.requires_grad:
            x = x.detach()
        device_type = "cpu" if x.is_cpu else x.device.type
        if torch.is_autocast_enabled(device_type):  # the integer sums must stay exact
            with torch.autocast(device_type, enabled=False):
                return self.forward(x)
        if self._is_small and x.numel() == self.in_features:
            return self._forward_single_token(x)
        # With few tokens, even conversions that change nothing take a measurable time.
        if x.dtype is not torch.float32:
            return self.forward(x.float()).to(x.dtype)
        if x.dim() == 2:
            return self._matmul(x)
        y_TO = self._matmul(x.reshape(-1, self.in_features))
        return y_TO.view(*x.shape[:-1], self.out_features)

    def extra_repr(self) -> str:
        """Return the feature counts and bias flag for `repr`."""
        return f"{self.in_features}, {self.out_features}, bias={self.bias is not None}"

    def _matmul(self, x_TI: Tensor) -> Tensor:
        return self.matmul(x_TI, self._read_buffer("bias"))

    def _unpack(self) -> None:
        self._small_weight = None  # stale after the layer is moved or loaded
        super()._unpack()

    def _forward_single_token(self, x: Tensor) -> Tensor:
        weight_OI = self._small_weight
        if weight_OI is None:
            weight_OI = self.weight
            if not isinstance(self.codes, LazyTensor):
                self._small_weight = weight_OI
        if x.dtype is torch.float32:
            return F.linear(x, weight_OI, self.bias)
        return F.linear(x.float(), weight_OI, self.bias).to(x.dtype)


class SmoothedInt8Linear(Int8Linear):
    """A SmoothQuant W8A8 linear layer, which divides its inputs by per-channel smoothing scales.

    Args:
        codes: (O, I) int8 weight, quantized after multiplication by `divisor`.
        scale: (O,) float32 per-channel scales.
        divisor: (I,) float32 smoothing scales.
        bias: (O,) float32 bias, or None.

    Source: Xiao et al. 2022, SmoothQuant.
    """

    kind = "int8 smoothed"
    compressed_format = None
    divisor: Tensor

    def __init__(
        self, codes: Tensor, scale: Tensor, divisor: Tensor, bias: Tensor | None = None
    ) -> None:
        super().__init__(codes, scale, bias)
        self.register_buffer("divisor", divisor)

    @classmethod
    def from_float_smoothed(
        cls, w_OI: Tensor, divisor: Tensor, bias: Tensor | None = None
    ) -> SmoothedInt8Linear:
        """Build the layer from a float weight (O, I) and the smoothing scales (I,)."""
        quantized = quantize_rows(w_OI.float(), factor_C=divisor)
        return cls(quantized.codes, quantized.scale.flatten(), divisor, bias)

    @classmethod
    def from_stored(
        cls, entry: Mapping[str, Any], get_tensor: Callable[[str], Tensor], bias: Tensor | None
    ) -> Self:
        """Build the layer from its stored form."""
        return cls(get_tensor("codes"), get_tensor("scale"), get_tensor("divisor"), bias)

    @property
    def input_divisor(self) -> Tensor:
        """The smoothing scales (I,)."""
        return self.divisor

    def _dequantize(self, codes_OI: Tensor, rows: slice) -> Tensor:
        """Dequantize some rows, and undo the smoothing."""
        return super()._dequantize(codes_OI, rows) / self.divisor

    def _matmul(self, x_TI: Tensor) -> Tensor:
        return self.matmul(x_TI / self._read_buffer("divisor"), self._read_buffer("bias"))


class LlmInt8Linear(Int8Linear):
    """An LLM.int8() linear layer: an int8 matmul plus a float matmul for the outlier features.

    Args:
        codes: (O, I) int8 weight for all features.
        scale: (O,) float32 per-channel scales.
        kept: (J,) sorted int64 indices of the features that also have float weights.
        kept_weight: (O, J) float16 weights, or float32 if they overflow float16.
        bias: (O,) float32 bias, or None.
        threshold: Magnitude at or above which a feature is an outlier.

    Source: Dettmers et al. 2022, LLM.int8().
    """

    kind = "int8 mixed"
    compressed_format = None
    kept: Tensor
    kept_weight: Tensor

    def __init__(
        self,
        codes: Tensor,
        scale: Tensor,
        kept: Tensor,
        kept_weight: Tensor,
        bias: Tensor | None = None,
        threshold: float = OUTLIER_THRESHOLD,
    ) -> None:
        super().__init__(codes, scale, bias)
        self.threshold = threshold
        self.register_buffer("kept", kept)
        self.register_buffer("kept_weight", kept_weight)

    @classmethod
    def from_float_with_outliers(
        cls,
        w_OI: Tensor,
        maxima_I: Tensor | None = None,
        bias: Tensor | None = None,
        threshold: float = OUTLIER_THRESHOLD,
    ) -> LlmInt8Linear:
        """Quantize a float weight and build the layer, keeping float16 weights for known outliers.

        Args:
            w_OI: (O, I) weight.
            maxima_I: (I,) maximum magnitude of each input feature in calibration. If None, no
                float16 weights are kept.
            bias: (O,) bias, or None.
            threshold: Magnitude at or above which a feature is an outlier.
        """
        quantized = quantize_rows(w_OI.float())
        kept = torch.empty(0, dtype=torch.int64, device=w_OI.device)
        if maxima_I is not None:
            kept = find_outlier_features(maxima_I[None], threshold)
        kept_weight = w_OI[:, kept].float()
        half_weight = kept_weight.half()
        kept_weight = kept_weight if bool(half_weight.isinf().any()) else half_weight
        scale = quantized.scale.flatten()
        return cls(quantized.codes, scale, kept, kept_weight, bias, threshold)

    @classmethod
    def from_stored(
        cls, entry: Mapping[str, Any], get_tensor: Callable[[str], Tensor], bias: Tensor | None
    ) -> Self:
        """Build the layer from its stored form."""
        codes, scale, kept, kept_weight = map(get_tensor, ("codes", "scale", "kept", "kept_weight"))
        return cls(codes, scale, kept, kept_weight, bias, float(entry["threshold"]))

    def describe(self) -> dict[str, Any]:
        """Add the threshold and the stored outlier features to the layer's entry."""
        options = {"threshold": self.threshold, "kept_features": self.kept.tolist()}
        return super().describe() | options

    def _dequantize(self, codes_OI: Tensor, rows: slice) -> Tensor:
        """Dequantize some rows, and restore the stored outlier columns."""
        kept_OJ = self.kept_weight[rows].float()
        return super()._dequantize(codes_OI, rows).index_copy_(1, self.kept, kept_OJ)

    def extra_repr(self) -> str:
        """Add the number of stored outlier features and the threshold to `repr`."""
        return f"{super().extra_repr()}, kept={len(self.kept)}, threshold={self.threshold}"

    def _matmul(self, x_TI: Tensor) -> Tensor:
        bias_O = self._read_buffer("bias")
        outliers_K = find_outlier_features(x_TI, self.threshold)
        if not outliers_K.numel():
            return self.matmul(x_TI, bias_O)
        y_TO = self.matmul(x_TI.index_fill(1, outliers_K, 0.0), bias_O)
        x_TK = round_to_float16(x_TI.index_select(1, outliers_K))
        return y_TO.addmm_(x_TK, self._get_outlier_weights(outliers_K))

    def _get_outlier_weights(self, outliers_K: Tensor) -> Tensor:
        """Return the float32 weights (K, O) of outlier features, stored or dequantized."""
        kept_J = self.kept
        if not kept_J.numel():
            return self.dequantize_columns(outliers_K).T
        index_K = torch.searchsorted(kept_J, outliers_K).clamp_max_(kept_J.numel() - 1)
        nearest_K = kept_J.index_select(0, index_K)
        w_KO = self.kept_weight.t().index_select(0, index_K).float()
        if not torch.equal(nearest_K, outliers_K):
            # Reading a column of a packed weight costs as much as multiplying a token by it.
            is_missing_K = nearest_K != outliers_K
            w_KO[is_missing_K] = self.dequantize_columns(outliers_K[is_missing_K]).T
        return w_KO


class Int8WeightOnlyLinear(QuantizedLinear):
    """A linear layer with per-channel int8 weights, which computes in floating point.

    Args:
        codes: (O, I) int8 weight.
        scale: (O,) float32 per-channel scales.
        bias: (O,) float32 bias, or None.
    """

    kind = "int8 weight-only"
    compressed_format = None
    input_rounding = "none"
    group = None
    codes: Tensor
    scale: Tensor

    def __init__(self, codes: Tensor, scale: Tensor, bias: Tensor | None = None) -> None:
        super().__init__()
        self.out_features, self.in_features = codes.shape
        self.register_buffer("codes", codes)
        self.register_buffer("scale", scale)
        self.register_buffer("bias", bias)

    @classmethod
    def from_float(cls, w_OI: Tensor, bias: Tensor | None = None) -> Self:
        """Quantize a float weight (O, I) per output channel and build the layer."""
        quantized = quantize_rows(w_OI.float())
        return cls(quantized.codes, quantized.scale.flatten(), bias)

    @classmethod
    def from_stored(
        cls, entry: Mapping[str, Any], get_tensor: Callable[[str], Tensor], bias: Tensor | None
    ) -> Self:
        """Build the layer from its stored form."""
        return cls(get_tensor("codes"), get_tensor("scale"), bias)

    @property
    def weight(self) -> Tensor:
        """The dequantized float32 weight (O, I), computed on each access."""
        return materialize(self.codes) * materialize(self.scale)[:, None]

    def iter_weight_chunks(self) -> Iterator[tuple[slice, Tensor]]:
        """Yield `weight` in chunks of rows, each with its range."""
        scale_O = materialize(self.scale)
        for rows, chunk_OI in iter_matmul_chunks(self.codes):
            yield rows, chunk_OI * scale_O[rows, None]

    def forward(self, x: Tensor) -> Tensor:
        """Return the outputs (..., O) for inputs (..., I), in the input dtype."""
        return F.linear(x.float(), self.weight, self.bias).to(x.dtype)

    def extra_repr(self) -> str:
        """Return the feature counts and bias flag for `repr`."""
        return f"{self.in_features}, {self.out_features}, bias={self.bias is not None}"


INT4_ZERO_POINT = 8
"""Added to values in [-8, 7] to store them as unsigned 4-bit integers."""


class Int4Linear(QuantizedLinear):
    """A weight-only 4-bit linear layer with group-wise scales.

    Args:
        pairs: (O, P) uint8 packed weight, with the even feature in the low nibble. Rows of odd
            length are padded.
        scale: (O, G) float32 group scales.
        in_features: Number of input features.
        group: Number of input features that share a scale.
        bias: (O,) float32 bias, or None.
    """

    kind = "int4 grouped"
    compressed_format = PACKED_FORMAT
    input_rounding = "none"
    group: int
    pairs: Tensor
    scale: Tensor

    def __init__(
        self,
        pairs: Tensor,
        scale: Tensor,
        in_features: int,
        group: int = DEFAULT_GROUP_SIZE,
        bias: Tensor | None = None,
    ) -> None:
        super().__init__()
        self.in_features = in_features
        self.out_features = len(pairs)
        self.group = group
        self.register_buffer("pairs", pairs)
        self.register_buffer("scale", scale)
        self.register_buffer("bias", bias)

    @classmethod
    def from_float(
        cls, w_OI: Tensor, bias: Tensor | None = None, group: int = DEFAULT_GROUP_SIZE
    ) -> Int4Linear:
        """Quantize a float weight (O, I) with round-to-nearest and build the layer."""
        quantized = quantize_groups(w_OI.float(), group)
        return cls(pack_int4(quantized.codes), quantized.scale, w_OI.shape[1], group, bias)

    @classmethod
    def from_stored(
        cls, entry: Mapping[str, Any], get_tensor: Callable[[str], Tensor], bias: Tensor | None
    ) -> Self:
        """Build the layer from its stored form."""
        pairs, scale = get_tensor("pairs"), get_tensor("scale")
        return cls(pairs, scale, int(entry["in"]), int(entry["group"]), bias)

    @property
    def weight(self) -> Tensor:
        """The dequantized float32 weight (O, I), computed on each access."""
        return self._dequantize(materialize(self.pairs), materialize(self.scale))

    def iter_weight_chunks(self) -> Iterator[tuple[slice, Tensor]]:
        """Yield `weight` in chunks of rows, each with its range."""
        scale_OG = materialize(self.scale)
        pairs_OP = materialize(self.pairs)
        # The chunks must be those of a float weight, which has twice as many elements.
        for rows in list_row_ranges(pairs_OP[:, :1].expand(-1, self.in_features)):
            yield rows, self._dequantize(pairs_OP[rows], scale_OG[rows])

    def _dequantize(self, pairs_OP: Tensor, scale_OG: Tensor) -> Tensor:
        codes_OI = unpack_int4(pairs_OP, self.in_features)
        return QuantizedTensor(codes_OI, scale_OG, self.group).dequantize()

    def forward(self, x: Tensor) -> Tensor:
        """Return the outputs (..., O) for inputs (..., I), in the input dtype."""
        return F.linear(x.float(), self.weight, self.bias).to(x.dtype)

    def extra_repr(self) -> str:
        """Return the feature counts, bias flag and group size for `repr`."""
        bias = self.bias is not None
        return f"{self.in_features}, {self.out_features}, bias={bias}, group={self.group}"


LAYER_CLASSES: dict[str, type[QuantizedLinear]] = {
    layer.kind: layer
    for layer in (
        Int8Linear,
        Int8WeightOnlyLinear,
        SmoothedInt8Linear,
        LlmInt8Linear,
        Int4Linear,
        Fp8Linear,
    )
}
"""The layers that an export can have, by their kind in its metadata file."""


def pack_int4(codes_OI: Tensor) -> Tensor:
    """Pack 4-bit values from int8 (O, I) into uint8 (O, P), two per byte."""
    even_OI = F.pad(codes_OI, (0, codes_OI.shape[1] % 2)).add(INT4_ZERO_POINT).to(torch.uint8)
    return even_OI[:, ::2] | (even_OI[:, 1::2] << 4)


def unpack_int4(pairs_OP: Tensor, num_features: int) -> Tensor:
    """Unpack uint8 (O, P) into signed 4-bit values (O, I), stored as int8."""
    both_OP2 = torch.stack((pairs_OP & 15, pairs_OP >> 4), dim=2)
    return both_OP2.flatten(1)[:, :num_features].to(torch.int8).sub_(INT4_ZERO_POINT)
