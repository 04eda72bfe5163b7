"""per-tensor: one scale for all tokens, weights in int8 with a scale for each output channel.

With calibrated maxima the scale is fixed beforehand, as in static runtimes, and tokens beyond it
are cut off; without, it is that of the tokens of the call.
"""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from mlscale.quant.schemes.quantizers import round_trip_rows, round_trip_tensor, row_scales


@dataclass(frozen=True, slots=True)
class PerTensorTokens:
    """Tokens rounded to int8 with one scale.

    Args:
        weight_OI: (O, I) the weight after its round trip.
        scale: (1, 1) the step of the tokens; None to find it from them.
    """

    weight_OI: Tensor
    scale: Tensor | None

    def output(self, x_TI: Tensor) -> Tensor:
        """Return the product (T, O)."""
        scale = row_scales(x_TI.reshape(1, -1)) if self.scale is None else self.scale
        return round_trip_tensor(x_TI, scale) @ self.weight_OI.T


@dataclass(frozen=True, slots=True)
class PerTensor:
    """Weights and activations, the latter as badly as can be."""

    name: str = "per-tensor"

    def prepare(self, w_OI: Tensor, maxima_I: Tensor | None) -> PerTensorTokens:
        """Return the weight side, with the scale of the tokens where maxima (I,) are given."""
        scale = None if maxima_I is None else row_scales(maxima_I.reshape(1, -1))
        return PerTensorTokens(round_trip_rows(w_OI), scale)
