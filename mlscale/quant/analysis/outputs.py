"""The second pass: what comes out of each matrix, and of the whole model, under every scheme.

Of single matrices the largest rows of a call are all looked at, and of the others a draw. Ratios
are of products without bias, which no scheme touches. Under a scheme the whole model runs with its
products taken over: weights are rounded when they are used and dropped again, so that no second
model is in memory.

Shape letters: R rows; S sampled rows; T tokens; I input and O output features.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import torch

from mlscale.quant.analysis.inputs import stratified
from mlscale.quant.metrics.outputs import decibels
from mlscale.quant.runtime.kernels import int_product, quantise_tokens, rescaled
from mlscale.quant.schemes.llm_int8 import THRESHOLD, MixedTokens, half, outlier_features
from mlscale.quant.schemes.quantizers import magnitude, quantise_rows, round_trip_rows
from mlscale.quant.schemes.registry import SCHEMES
from mlscale.quant.schemes.smoothquant import SmoothedTokens, Smoothquant, smoothing_scale

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from torch import Tensor

    from mlscale.quant.analysis.inputs import InputStatistics
    from mlscale.quant.analysis.intercept import Product
    from mlscale.quant.analysis.wiring import Wiring
    from mlscale.quant.linears import Linear
    from mlscale.quant.schemes.registry import Scheme


MOST_ROWS = 128
"""Rows of a call whose products are compared."""


@dataclass(slots=True)
class OutputStatistics:
    """The output of one matrix under every scheme.

    Attributes:
        signal: Sum of squares of the exact products.
        noise: By scheme, sum of squares of the errors.
        num_sampled: Rows looked at.
        num_calls: Times that rows came.
    """

    signal: float = 0.0
    noise: dict[str, float] = field(default_factory=dict)
    num_sampled: int = 0
    num_calls: int = 0

    def db(self) -> dict[str, float]:
        """Return the ratio in decibels by scheme; infinite without noise."""
        return {name: decibels(self.signal, noise) for name, noise in self.noise.items()}


class OutputPass:
    """Handles the products of the second pass.

    Args:
        inputs: What each matrix is fed, by name.
        scales: What smoothing divides by (I,), by the name of a matrix.
        schemes: Names of those to compare.

    Attributes:
        by_name: What was found by the name of a matrix.
    """

    def __init__(
        self,
        inputs: Mapping[str, InputStatistics],
        scales: Mapping[str, Tensor],
        schemes: Sequence[str],
    ) -> None:
        self._inputs, self._scales, self._schemes = inputs, scales, tuple(schemes)
        self.by_name = {name: OutputStatistics() for name in inputs}

    def __call__(self, product: Product) -> Tensor:
        """Compare products of some rows, and return the exact one."""
        name, x_RI, w_OI = product.linear.name, product.rows, product.linear.weight
        if not len(x_RI):  # an expert that no token was sent to
            return product.exact()
        found = self.by_name[name]
        sample = stratified(x_RI, MOST_ROWS, found.num_calls)
        found.num_calls += 1
        found.num_sampled += len(sample.index_S)
        x_SI, weight_S = x_RI[sample.index_S], sample.weight_S
        y_SO = x_SI @ w_OI.T
        found.signal += _weighted(y_SO, weight_S)
        for scheme, rounded_SO in products(
            x_SI,
            magnitude(x_RI, dim=0),
            w_OI,
            schemes=self._schemes,
            maxima_I=self._inputs[name].maxima_I,
            scale_I=self._scales[name],
        ):
            noise = _weighted(rounded_SO - y_SO, weight_S)
            found.noise[scheme] = found.noise.get(scheme, 0.0) + noise
        return product.exact()


def smoothing_scales(
    linears: Mapping[str, Linear], wiring: Wiring, inputs: Mapping[str, InputStatistics]
) -> dict[str, Tensor]:
    """Return what smoothing divides by (I,), by the name of a matrix: shared where a norm is.

    Args:
        linears: Matrices by name.
        wiring: Of the model.
        inputs: What each matrix is fed, by name.
    """
    scales: dict[str, Tensor] = {}
    for group in wiring.groups():
        weights = [linears[name].weight for name in group]
        scale_I = smoothing_scale(inputs[group[0]].maxima_I, weights)
        scales |= dict.fromkeys(group, scale_I)
    return scales


def _weighted(values_SO: Tensor, weight_S: Tensor) -> float:
    """Return the sum of squares, each row as often as it stands for others."""
    squares_S = torch.linalg.vector_norm(values_SO, dim=1).double().square_()
    return float(weight_S.double() @ squares_S)


BITSANDBYTES = "bitsandbytes"
"""LLM.int8() as the tool of that name computes it: outliers meet weights of 8 bit."""
MIXED = ("llm-int8", BITSANDBYTES)


def products(
    x_SI: Tensor,
    call_maxima_I: Tensor,
    w_OI: Tensor,
    *,
    schemes: Sequence[str],
    maxima_I: Tensor,
    scale_I: Tensor,
) -> Iterator[tuple[str, Tensor]]:
    """Yield each scheme's name and product (S, O) without bias.

    Args:
        x_SI: (S, I) rows.
        call_maxima_I: (I,) largest magnitudes of the call that the rows are from, which decide
            what LLM.int8() keeps in 16 bit.
        w_OI: (O, I) the weight.
        schemes: Names, that of bitsandbytes among them where it is asked about.
        maxima_I: (I,) calibrated largest magnitudes.
        scale_I: (I,) what smoothing divides by.
    """
    rounded_OI = round_trip_rows(w_OI)
    rounded_SI = round_trip_rows(x_SI)
    both_SO = rounded_SI @ rounded_OI.T
    for name in schemes:
        if name == "w8":
            yield name, x_SI @ rounded_OI.T
        elif name == "a8":
            yield name, rounded_SI @ w_OI.T
        elif name == "w8a8" or (name in MIXED and not _has_outliers(call_maxima_I)):
            yield name, both_SO
        elif name in MIXED:
            outliers_OI = w_OI if name == "llm-int8" else rounded_OI
            yield name, _mixed(x_SI, call_maxima_I, rounded_OI, outliers_OI)
        elif name == "smoothquant":
            yield name, SmoothedTokens(round_trip_rows(w_OI * scale_I), scale_I).output(x_SI)
        else:
            yield name, SCHEMES[name].prepare(w_OI, maxima_I).output(x_SI)


def _has_outliers(maxima_I: Tensor) -> bool:
    return bool((maxima_I >= THRESHOLD).any())


def _mixed(x_SI: Tensor, call_maxima_I: Tensor, rounded_OI: Tensor, w_OI: Tensor) -> Tensor:
    """Return LLM.int8()'s product; a row of maxima goes along, so that no outlier is missed."""
    rows = torch.cat((x_SI, call_maxima_I[None]))
    return MixedTokens(rounded_OI, w_OI, THRESHOLD).output(rows)[:-1]


class Swap:
    """Handles products by computing them with fewer bits.

    Args:
        scheme: Its name.
        inputs: What each matrix is fed, by name.
        scales: What smoothing divides by (I,), by the name of a matrix.
        kept: Names of matrices that stay as they are.
    """

    def __init__(
        self,
        scheme: str,
        inputs: Mapping[str, InputStatistics],
        scales: Mapping[str, Tensor],
        kept: Collection[str] = (),
    ) -> None:
        self._scheme, self._inputs, self._scales = scheme, inputs, scales
        self._kept = frozenset(kept)

    def __call__(self, product: Product) -> Tensor:
        """Return the quantized product."""
        name = product.linear.name
        if name in self._kept or not len(product.rows):  # an expert that no token was sent to
            return product.exact()
        return product.shaped(self._quantised(name, product.rows, product.linear.weight))

    def _quantised(self, name: str, x_TI: Tensor, w_OI: Tensor) -> Tensor:
        if self._scheme in BY_INTEGERS:
            return integer_product(self._scheme, x_TI, w_OI, self._scales[name])
        return self._of(name).prepare(w_OI, self._inputs[name].maxima_I).output(x_TI)

    def _of(self, name: str) -> Scheme:
        if self._scheme == "smoothquant":
            return Smoothquant(self._scales[name])
        return SCHEMES[self._scheme]


BY_INTEGERS = ("w8a8", "llm-int8", "smoothquant")


def integer_product(scheme: str, x_TI: Tensor, w_OI: Tensor, scale_I: Tensor) -> Tensor:
    """Return the product (T, O) without bias.

    Args:
        scheme: One of `BY_INTEGERS`.
        x_TI: (T, I) float32.
        w_OI: (O, I) float32.
        scale_I: (I,) what smoothing divides by.
    """
    if scheme == "smoothquant":
        return _rounded(x_TI / scale_I, w_OI * scale_I)
    if scheme == "w8a8":
        return _rounded(x_TI, w_OI)
    outliers_K = outlier_features(x_TI)
    if not len(outliers_K):
        return _rounded(x_TI, w_OI)
    y_TO = _rounded(x_TI.index_fill(1, outliers_K, 0.0), w_OI)
    return y_TO.addmm_(half(x_TI[:, outliers_K]), half(w_OI[:, outliers_K]).T)


def _rounded(x_TI: Tensor, w_OI: Tensor) -> Tensor:
    weight = quantise_rows(w_OI)
    codes_TI, scale_T1 = quantise_tokens(x_TI)
    return rescaled(int_product(codes_TI, weight.codes), scale_T1, weight.scale.flatten(), None)
