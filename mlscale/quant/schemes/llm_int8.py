"""llm-int8: input features with a large value stay in 16 bit, the rest is w8a8.

Which features are outliers is decided by the tokens of a call: those where any token reaches the
threshold. They are left out of the tokens' scales and of the integer product, and are multiplied
in float16. Values that float16 cannot hold stay what they are, as bfloat16 would hold them.

Shape letters: T tokens; I input and O output features; K outlier features.

Source: Dettmers et al. 2022, LLM.int8(). Deviation: the scales of the weights cover all features,
so that weights are rounded once.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from mlscale.quant.schemes.quantizers import magnitude, round_trip_rows

THRESHOLD = 6.0


@dataclass(frozen=True, slots=True)
class MixedTokens:
    """Tokens of which some features are kept out of int8.

    Args:
        weight_OI: (O, I) the weight after its round trip.
        full_OI: (O, I) the weight as it was.
        threshold: Magnitude from which on a feature is an outlier.
    """

    weight_OI: Tensor
    full_OI: Tensor
    threshold: float

    def output(self, x_TI: Tensor) -> Tensor:
        """Return the product (T, O)."""
        outliers_K = outlier_features(x_TI, self.threshold)
        if not len(outliers_K):
            return round_trip_rows(x_TI) @ self.weight_OI.T
        inliers_TI = x_TI.index_fill(1, outliers_K, 0.0)
        y_TO = round_trip_rows(inliers_TI) @ self.weight_OI.T
        x_TK, w_OK = x_TI[:, outliers_K], self.full_OI[:, outliers_K]
        return y_TO.addmm_(half(x_TK), half(w_OK).T)


@dataclass(frozen=True, slots=True)
class LlmInt8:
    """Weights and activations, outlier features apart.

    Args:
        threshold: Magnitude from which on a feature is an outlier.
    """

    threshold: float = THRESHOLD
    name: str = "llm-int8"

    def prepare(self, w_OI: Tensor, maxima_I: Tensor | None) -> MixedTokens:
        """Return the weight side; maxima are not used."""
        return MixedTokens(round_trip_rows(w_OI), w_OI, self.threshold)


def outlier_features(x_TI: Tensor, threshold: float = THRESHOLD) -> Tensor:
    """Return the features (K,) where any token reaches the threshold; NaN reaches none."""
    if not len(x_TI):
        return torch.empty(0, dtype=torch.int64)
    return (magnitude(x_TI, dim=0) >= threshold).nonzero().flatten()


def half(x: Tensor) -> Tensor:
    """Return what float16 leaves of values, as float32; those beyond it as they are."""
    halved = x.half().float()
    return torch.where(halved.isinf(), x, halved)
