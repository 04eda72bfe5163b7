"""Schemes that only round: w8, a8, w8a8, w4-column and w4-group.

Weights have a scale for each output channel, or for every few features of a row (the usual
round-to-nearest; Ahmadian et al. have no groups). Tokens are in int8, each with its own scale found
as it comes, or stay in float32.

Source: Ahmadian et al. 2023, equation 1; Dettmers et al. 2022 (vector-wise quantization).
"""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from mlscale.quant.schemes.quantizers import quantise_groups, round_trip_rows


@dataclass(frozen=True, slots=True)
class FloatTokens:
    """Tokens as they are.

    Args:
        weight_OI: (O, I) the weight after its round trip.
    """

    weight_OI: Tensor

    def output(self, x_TI: Tensor) -> Tensor:
        """Return the product (T, O)."""
        return x_TI @ self.weight_OI.T


@dataclass(frozen=True, slots=True)
class Int8Tokens:
    """Tokens rounded to int8, each with its own scale.

    Args:
        weight_OI: (O, I) the weight, after its round trip if it has one.
    """

    weight_OI: Tensor

    def output(self, x_TI: Tensor) -> Tensor:
        """Return the product (T, O)."""
        return round_trip_rows(x_TI) @ self.weight_OI.T


@dataclass(frozen=True, slots=True)
class W8:
    """Weights only."""

    name: str = "w8"

    def prepare(self, w_OI: Tensor, maxima_I: Tensor | None) -> FloatTokens:
        """Return the weight side; maxima are not used."""
        return FloatTokens(round_trip_rows(w_OI))


@dataclass(frozen=True, slots=True)
class A8:
    """Activations only."""

    name: str = "a8"

    def prepare(self, w_OI: Tensor, maxima_I: Tensor | None) -> Int8Tokens:
        """Return the weight side; maxima are not used."""
        return Int8Tokens(w_OI)


@dataclass(frozen=True, slots=True)
class W8A8:
    """Weights and activations."""

    name: str = "w8a8"

    def prepare(self, w_OI: Tensor, maxima_I: Tensor | None) -> Int8Tokens:
        """Return the weight side; maxima are not used."""
        return Int8Tokens(round_trip_rows(w_OI))


@dataclass(frozen=True, slots=True)
class W4Column:
    """Weights only, four bits."""

    name: str = "w4-column"

    def prepare(self, w_OI: Tensor, maxima_I: Tensor | None) -> FloatTokens:
        """Return the weight side; maxima are not used."""
        return FloatTokens(round_trip_rows(w_OI, bits=4))


GROUP = 64


def group_of(num_in: int, most: int = GROUP) -> int:
    """Return how many input features of a matrix share a scale of four-bit weights.

    All groups are of that size, as other tools want them.
    """
    return next((size for size in range(most, 15, -1) if num_in % size == 0), num_in)


@dataclass(frozen=True, slots=True)
class W4Group:
    """Weights only, four bits.

    Args:
        group: Input features that share a scale, at most.
    """

    group: int = GROUP
    name: str = "w4-group"

    def prepare(self, w_OI: Tensor, maxima_I: Tensor | None) -> FloatTokens:
        """Return the weight side; maxima are not used."""
        group = group_of(w_OI.shape[1], self.group)
        return FloatTokens(quantise_groups(w_OI, group).dequantise())
