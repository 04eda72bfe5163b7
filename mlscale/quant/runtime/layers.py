"""Linear layers in integers, one for each scheme that `mlscale quant quantize` offers.

w8a8 rounds its tokens as they come; its weights take a quarter of float32's memory. smoothquant
divides each input feature first, as tokens come, so that nothing before the layer has to change;
runtimes that put the division into the norm before save it.

llm-int8 multiplies outlier features in float. Which those are is decided as tokens come. For those
that were so in calibration the weights of float16 are kept, the rest come from the codes: outliers
that calibration did not see have weights of 8 bit, as all have in runtimes that keep only codes.

w4-group keeps weights in four bits, two to a byte. It saves memory, not time: the weight is made
anew in float32 at every call.

Shape letters: T tokens; I input and O output features; K outlier features of a call; J features
whose weights are kept; G groups of a row; P pairs of a row.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from mlscale.quant.runtime.weight import IntegerWeight
from mlscale.quant.schemes.llm_int8 import THRESHOLD, half, outlier_features
from mlscale.quant.schemes.plain import GROUP
from mlscale.quant.schemes.quantizers import (
    Quantised,
    quantise_groups,
    quantise_rows,
)

SMALL = 700_000
"""Weights up to which float32 copies are kept. A single token is not rounded for them: that takes
ten operations of a microsecond or two each, and so few weights are multiplied faster."""


class Int8Linear(IntegerWeight):
    """A linear layer that multiplies int8 codes of tokens and weights.

    What it computes is what the scheme's fake quantization does, to the rounding of float32. A
    single token on a small weight is the exception: it is not rounded. Small weights are kept as
    float32 too where that is faster, three megabytes at most. No gradient goes through a layer:
    rounding has none.

    Args:
        codes: (O, I) int8.
        scale: (O,) float32, the step of each output feature.
        bias: (O,) float32, or None.

    Source: Ahmadian et al. 2023, equation 1; Dettmers et al. 2022 (vector-wise quantization).
    """

    bias: Tensor | None

    def __init__(self, codes: Tensor, scale: Tensor, bias: Tensor | None = None) -> None:
        super().__init__(codes, scale)
        self.register_buffer("bias", bias)
        self._is_small = codes.numel() <= SMALL
        self._small_weight: Tensor | None = None

    @classmethod
    def rounded(cls, w_OI: Tensor, bias: Tensor | None = None) -> Int8Linear:
        """Return the layer of a weight (O, I), which is rounded."""
        quantised = quantise_rows(w_OI.float())
        return cls(quantised.codes, quantised.scale.flatten(), bias)

    @property
    def weight(self) -> Tensor:
        """The weight (O, I) float32 that a token not rounded would be multiplied by; made anew."""
        return Quantised(self.dense_codes(), self.scale[:, None], self.in_features).dequantise()

    def forward(self, x: Tensor) -> Tensor:
        """Return the outputs (..., O) of inputs (..., I), in their type."""
        if x.requires_grad:
            x = x.detach()
        if self._is_small and x.numel() == self.in_features:
            return self._one_token(x)
        y_TO = self._product(x.reshape(-1, self.in_features).float())
        return y_TO.view(*x.shape[:-1], self.out_features).to(x.dtype)

    def extra_repr(self) -> str:
        """Return what `print` shows of it."""
        return f"{self.in_features}, {self.out_features}, bias={self.bias is not None}"

    def _product(self, x_TI: Tensor) -> Tensor:
        return self.product(x_TI, self.bias)

    def _unpack(self) -> None:
        self._small_weight = None  # what was moved or loaded may differ
        super()._unpack()

    def _one_token(self, x: Tensor) -> Tensor:
        weight_OI = self._small_weight
        if weight_OI is None:
            weight_OI = self._small_weight = self.weight
        if x.dtype is torch.float32:
            return F.linear(x, weight_OI, self.bias)
        return F.linear(x.float(), weight_OI, self.bias).to(x.dtype)


class SmoothedInt8Linear(Int8Linear):
    """A linear layer of int8 codes whose input features are divided first.

    Args:
        codes: (O, I) int8, of the weight after multiplication by the divisor.
        scale: (O,) float32.
        divisor: (I,) float32, what input features are divided by.
        bias: (O,) float32, or None.

    Source: Xiao et al. 2022, SmoothQuant.
    """

    divisor: Tensor

    def __init__(
        self, codes: Tensor, scale: Tensor, divisor: Tensor, bias: Tensor | None = None
    ) -> None:
        super().__init__(codes, scale, bias)
        self.register_buffer("divisor", divisor)

    @classmethod
    def smoothed(
        cls, w_OI: Tensor, divisor: Tensor, bias: Tensor | None = None
    ) -> SmoothedInt8Linear:
        """Return the layer of a weight (O, I), multiplied by a divisor (I,) and then rounded."""
        quantised = quantise_rows(w_OI.float() * divisor)
        return cls(quantised.codes, quantised.scale.flatten(), divisor, bias)

    @property
    def weight(self) -> Tensor:
        """The weight (O, I) float32 that a token not rounded would be multiplied by; made anew."""
        return super().weight / self.divisor

    def _product(self, x_TI: Tensor) -> Tensor:
        return super()._product(x_TI / self.divisor)


class MixedInt8Linear(Int8Linear):
    """A linear layer of int8 codes beside float products for large input features.

    Args:
        codes: (O, I) int8, of all features.
        scale: (O,) float32.
        kept: (J,) int64, ascending, the features whose weights are kept.
        kept_weight: (O, J) float16, or float32 where float16 cannot hold them.
        bias: (O,) float32, or None.
        threshold: Magnitude from which on a feature is an outlier.

    Source: Dettmers et al. 2022, LLM.int8().
    """

    kept: Tensor
    kept_weight: Tensor

    def __init__(
        self,
        codes: Tensor,
        scale: Tensor,
        kept: Tensor,
        kept_weight: Tensor,
        bias: Tensor | None = None,
        threshold: float = THRESHOLD,
    ) -> None:
        super().__init__(codes, scale, bias)
        self.threshold = threshold
        self.register_buffer("kept", kept)
        self.register_buffer("kept_weight", kept_weight)

    @classmethod
    def mixed(
        cls,
        w_OI: Tensor,
        maxima_I: Tensor | None = None,
        bias: Tensor | None = None,
        threshold: float = THRESHOLD,
    ) -> MixedInt8Linear:
        """Return the layer of a weight (O, I), which is rounded.

        Args:
            w_OI: (O, I) the weight.
            maxima_I: (I,) largest magnitude of each input feature in calibration; None keeps the
                weights of none.
            bias: (O,) or None.
            threshold: Magnitude from which on a feature is an outlier.
        """
        quantised = quantise_rows(w_OI.float())
        kept = torch.empty(0, dtype=torch.int64, device=w_OI.device)
        if maxima_I is not None:
            kept = outlier_features(maxima_I[None], threshold)
        kept_weight = w_OI[:, kept].float()
        halved = kept_weight.half()
        kept_weight = kept_weight if bool(halved.isinf().any()) else halved
        scale = quantised.scale.flatten()
        return cls(quantised.codes, scale, kept, kept_weight, bias, threshold)

    @property
    def weight(self) -> Tensor:
        """The weight (O, I) float32 that a token not rounded would be multiplied by; made anew."""
        return super().weight.index_copy_(1, self.kept, self.kept_weight.float())

    def extra_repr(self) -> str:
        """Return what `print` shows of it."""
        return f"{super().extra_repr()}, kept={len(self.kept)}, threshold={self.threshold}"

    def _product(self, x_TI: Tensor) -> Tensor:
        outliers_K = outlier_features(x_TI, self.threshold)
        if not len(outliers_K):
            return super()._product(x_TI)
        y_TO = super()._product(x_TI.index_fill(1, outliers_K, 0.0))
        return y_TO.addmm_(half(x_TI[:, outliers_K]), self._outlier_weights(outliers_K).T)

    def _outlier_weights(self, outliers_K: Tensor) -> Tensor:
        """Return weights (O, K) of features, float32: kept ones, or what codes stand for."""
        w_OK = self.columns(outliers_K)
        if len(self.kept):
            place_K = torch.searchsorted(self.kept, outliers_K).clamp_max_(len(self.kept) - 1)
            is_kept_K = self.kept[place_K] == outliers_K
            w_OK[:, is_kept_K] = self.kept_weight[:, place_K[is_kept_K]].float()
        return w_OK


OFFSET = 8
"""Added to a code, -7 to 7, so that it is four bits without a sign."""


class Int4Linear(nn.Module):
    """A linear layer of weights in four bits, a scale for every few of them.

    Args:
        pairs: (O, P) uint8, the even feature's code in the lower half; the last pair of an odd row
            is filled up.
        scale: (O, G) float32.
        in_features: I.
        group: Features that share a scale.
        bias: (O,) float32, or None.
    """

    pairs: Tensor
    scale: Tensor
    bias: Tensor | None

    def __init__(
        self,
        pairs: Tensor,
        scale: Tensor,
        in_features: int,
        group: int = GROUP,
        bias: Tensor | None = None,
    ) -> None:
        super().__init__()
        self.in_features, self.out_features, self.group = in_features, len(pairs), group
        self.register_buffer("pairs", pairs)
        self.register_buffer("scale", scale)
        self.register_buffer("bias", bias)

    @classmethod
    def rounded(cls, w_OI: Tensor, bias: Tensor | None = None, group: int = GROUP) -> Int4Linear:
        """Return the layer of a weight (O, I), which is rounded."""
        quantised = quantise_groups(w_OI.float(), group)
        return cls(packed(quantised.codes), quantised.scale, w_OI.shape[1], group, bias)

    @property
    def weight(self) -> Tensor:
        """The weight (O, I) float32, made anew."""
        codes = unpacked(self.pairs, self.in_features)
        return Quantised(codes, self.scale, self.group).dequantise()

    def forward(self, x: Tensor) -> Tensor:
        """Return the outputs (..., O) of inputs (..., I), in their type."""
        return F.linear(x.float(), self.weight, self.bias).to(x.dtype)

    def extra_repr(self) -> str:
        """Return what `print` shows of it."""
        bias = self.bias is not None
        return f"{self.in_features}, {self.out_features}, bias={bias}, group={self.group}"


def packed(codes_OI: Tensor) -> Tensor:
    """Return int8 codes of four bits two to a byte (O, P) uint8."""
    even_OI = F.pad(codes_OI, (0, codes_OI.shape[1] % 2)).add(OFFSET).to(torch.uint8)
    return even_OI[:, ::2] | (even_OI[:, 1::2] << 4)


def unpacked(pairs_OP: Tensor, num_features: int) -> Tensor:
    """Return the codes (O, I) int8 of pairs."""
    both_OP2 = torch.stack((pairs_OP & 15, pairs_OP >> 4), dim=2)
    return both_OP2.flatten(1)[:, :num_features].to(torch.int8).sub_(OFFSET)
