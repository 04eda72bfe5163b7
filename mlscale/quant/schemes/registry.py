"""The interface of fake-quantization schemes, and the registry of schemes by name.

In fake quantization, values are rounded to the integer grid but multiplied in float32. Each weight
is prepared once.

Shape letters, here and in all schemes: T tokens; I input and O output features.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from mlscale.quant.schemes.fp8 import Fp8Scheme
from mlscale.quant.schemes.hadamard import RotatedW8A8
from mlscale.quant.schemes.llm_int8 import LlmInt8
from mlscale.quant.schemes.per_tensor import PerTensor
from mlscale.quant.schemes.plain import A8, W8, W8A8, W4Column, W4Group
from mlscale.quant.schemes.smoothquant import SmoothQuant

if TYPE_CHECKING:
    from torch import Tensor


class FakeQuantLinear(Protocol):
    """A linear layer whose weight was prepared by a fake-quantization scheme."""

    def output(self, x_TI: Tensor) -> Tensor:
        """Return the float32 layer output (T, O) for inputs (T, I), without bias."""


class QuantizationScheme(Protocol):
    """A fake-quantization scheme for linear layers."""

    @property
    def name(self) -> str:
        """The scheme's name in flags and result tables."""

    def prepare(self, w_OI: Tensor, maxima_I: Tensor | None) -> FakeQuantLinear:
        """Fake-quantize a weight and return the layer that applies the scheme.

        Args:
            w_OI: (O, I) float32 weight.
            maxima_I: (I,) maximum magnitude of each input feature in calibration, or None. Only
                smoothquant requires it.

        Raises:
            ValueError: The scheme requires `maxima_I` and it is None.
        """


_ALL_SCHEMES: tuple[QuantizationScheme, ...] = (
    W8(),
    A8(),
    W8A8(),
    LlmInt8(),
    SmoothQuant(),
    PerTensor(),
    RotatedW8A8(),
    Fp8Scheme(),
    W4Column(),
    W4Group(),
)
SCHEMES: dict[str, QuantizationScheme] = {scheme.name: scheme for scheme in _ALL_SCHEMES}
DEFAULT_SCHEMES = ("w8", "a8", "w8a8", "llm-int8", "smoothquant")
FULL_SCHEMES = (*DEFAULT_SCHEMES, "per-tensor", "hadamard", "fp8", "w4-column", "w4-group")
