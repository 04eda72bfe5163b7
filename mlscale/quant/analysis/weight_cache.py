"""Int8 weights that are kept between the passes over a model, as far as memory allows.

Shape letters: I input and O output features.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.quant.schemes.quantizers import quantize_rows

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.quant.schemes.quantizers import QuantizedTensor


def quantize_weight(w_OI: Tensor, scale_I: Tensor | None) -> QuantizedTensor:
    """Quantize a weight (O, I) per output channel, after applying any SmoothQuant scales (I,)."""
    return quantize_rows(w_OI if scale_I is None else w_OI * scale_I)


class Int8WeightCache:
    """Quantizes weights per output channel, and keeps the first results that fit in `max_bytes`."""

    def __init__(self, max_bytes: int = 0) -> None:
        self._free_bytes = max_bytes
        self._weights: dict[tuple[str, bool], QuantizedTensor] = {}

    def quantize(self, name: str, w_OI: Tensor, scale_I: Tensor | None = None) -> QuantizedTensor:
        """Return a layer's int8 weight. Its arguments must be the same in every call.

        Args:
            name: Name of the layer.
            w_OI: (O, I) float32 weight.
            scale_I: (I,) SmoothQuant scales that multiply the weight, or None.
        """
        key = (name, scale_I is not None)
        if key in self._weights:
            return self._weights[key]
        weight = quantize_weight(w_OI, scale_I)
        if weight.codes.nbytes <= self._free_bytes:
            self._free_bytes -= weight.codes.nbytes
            self._weights[key] = weight
        return weight
