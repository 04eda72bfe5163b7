"""Ways to compute a linear layer with fewer bits: what every scheme offers, and all by name.

Fake quantization: a weight is prepared once, values are rounded as integers would be and multiplied
in float32.

Shape letters, here and in all schemes: T tokens; I input and O output features.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from mlscale.quant.schemes.fp8 import Fp8
from mlscale.quant.schemes.hadamard import Rotated
from mlscale.quant.schemes.llm_int8 import LlmInt8
from mlscale.quant.schemes.per_tensor import PerTensor
from mlscale.quant.schemes.plain import A8, W8, W8A8, W4Column, W4Group
from mlscale.quant.schemes.smoothquant import Smoothquant

if TYPE_CHECKING:
    from torch import Tensor


class Prepared(Protocol):
    """A weight as a scheme keeps it."""

    def output(self, x_TI: Tensor) -> Tensor:
        """Return the product (T, O) of tokens and weight, without bias, in float32."""


class Scheme(Protocol):
    """A way to compute a linear layer with fewer bits."""

    @property
    def name(self) -> str:
        """What flags and tables call it."""

    def prepare(self, w_OI: Tensor, maxima_I: Tensor | None) -> Prepared:
        """Return the weight side of the product.

        Args:
            w_OI: (O, I) the weight, float32.
            maxima_I: (I,) calibrated largest magnitude of each input feature; None when there is
                no calibration, which only smoothquant cannot do without.

        Raises:
            ValueError: The scheme needs maxima and there are none.
        """


_ALL: tuple[Scheme, ...] = (
    W8(),
    A8(),
    W8A8(),
    LlmInt8(),
    Smoothquant(),
    PerTensor(),
    Rotated(),
    Fp8(),
    W4Column(),
    W4Group(),
)
SCHEMES: dict[str, Scheme] = {scheme.name: scheme for scheme in _ALL}
DEFAULT_SCHEMES = ("w8", "a8", "w8a8", "llm-int8", "smoothquant")
FULL_SCHEMES = (*DEFAULT_SCHEMES, "per-tensor", "hadamard", "fp8", "w4-column", "w4-group")
