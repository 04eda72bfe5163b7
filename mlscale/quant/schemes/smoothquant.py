"""smoothquant: input features are made smaller and their weights larger, then w8a8.

Feature j is divided by s_j = max|X_j|^alpha / max_o|W_oj|^(1 - alpha), which makes no difference
before rounding: X W^T = (X / s)(W s)^T. Layers fed by the same norm must share s, so that it can go
into the norm's gains; their weights' largest magnitudes count together.

Shape letters: T tokens; I input and O output features.

Source: Xiao et al. 2022, SmoothQuant; the floor of s is its authors' code's. A feature that
never was anything but zero has s = 1 here.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from mlscale.quant.schemes.quantizers import magnitude, round_trip_rows

if TYPE_CHECKING:
    from collections.abc import Sequence

ALPHA = 0.5
SMALLEST = 1e-5


@dataclass(frozen=True, slots=True)
class SmoothedTokens:
    """Tokens divided feature by feature, then rounded to int8 with a scale each.

    Args:
        weight_OI: (O, I) the weight, multiplied by `scale_I` and after its round trip.
        scale_I: (I,) what each feature is divided by.
    """

    weight_OI: Tensor
    scale_I: Tensor

    def output(self, x_TI: Tensor) -> Tensor:
        """Return the product (T, O)."""
        return round_trip_rows(x_TI / self.scale_I) @ self.weight_OI.T


@dataclass(frozen=True, slots=True)
class Smoothquant:
    """Weights and activations, smoothed.

    Args:
        scale_I: (I,) s, shared by the layers that one norm feeds; None to find it from the layer's
            own weight and calibrated maxima.
        alpha: How much of the difficulty goes from tokens to weights, 0 to 1.
    """

    scale_I: Tensor | None = None
    alpha: float = ALPHA
    name: str = "smoothquant"

    def prepare(self, w_OI: Tensor, maxima_I: Tensor | None) -> SmoothedTokens:
        """Return the weight side.

        Raises:
            ValueError: There are neither a shared scale nor maxima.
        """
        scale_I = self.scale_I
        if scale_I is None:
            scale_I = smoothing_scale(need_maxima(maxima_I, self.name), [w_OI], self.alpha)
        return SmoothedTokens(round_trip_rows(w_OI * scale_I), scale_I)


def smoothing_scale(maxima_I: Tensor, weights: Sequence[Tensor], alpha: float = ALPHA) -> Tensor:
    """Return s (I,), what each input feature is divided by.

    Args:
        maxima_I: (I,) largest magnitude of each feature over the calibration text.
        weights: The weights (O, I) of all layers that are fed the same, O may differ.
        alpha: 0 leaves the tokens, 1 makes all features equally large.

    Source: Xiao et al. 2022, SmoothQuant.
    """
    largest_I = functools.reduce(
        torch.maximum, (magnitude(w_OI, dim=0) for w_OI in weights)
    ).clamp_min(SMALLEST)
    scale_I = (maxima_I.float().pow(alpha) / largest_I.pow(1 - alpha)).clamp_min(SMALLEST)
    return torch.where(maxima_I == 0, 1.0, scale_I)


def need_maxima(maxima_I: Tensor | None, name: str) -> Tensor:
    """Return the calibrated maxima (I,).

    Raises:
        ValueError: There are none.
    """
    if maxima_I is None:
        raise ValueError(f"{name} needs calibrated maxima, got None")
    return maxima_I
