"""The first pass: the inputs of each matrix, and the outputs of layers.

The largest magnitude of each feature is taken over all tokens; what is a mean over tokens is taken
over a fair draw of them. Matrices that one norm feeds are fed the same and share their statistics.

Shape letters: R rows, as in tokens; S sampled rows; I features; B sequences; N positions; T tokens
of a batch.
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from mlscale.quant.metrics.values import (
    SHARE_OF_POSITIONS,
    OutlierFeatures,
    RoundTripError,
    at_least,
    beyond_deviations,
    crest_rows,
    kurtosis_rows,
    massive_activations,
    predicted_a8_db,
    token_std_rows,
)
from mlscale.quant.schemes.quantizers import magnitude

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from torch import nn

    from mlscale.quant.analysis.intercept import Product
    from mlscale.quant.analysis.wiring import Wiring


MOST_ROWS = 256
"""Rows of a call whose means are taken."""
RULES = {"6.0": at_least(6.0), "4.2": at_least(4.2), "mean + 4 std": beyond_deviations(4.0)}
OUTLIER = 6.0


@dataclass(slots=True)
class InputStatistics:
    """What one matrix, or several that are fed the same, were fed.

    Attributes:
        maxima_I: (I,) largest magnitude of each feature over all rows.
        outliers_I: (I,) sampled rows where a feature is an outlier by LLM.int8()'s threshold.
        most_rows: Rows of a call whose means are taken; None for all.
        num_rows: Rows that came.
        num_sampled: Rows of which the means are.
        num_calls: Times that rows came.
        error: Of the int8 round trip.
        crest_sum: Over sampled rows.
        std_sum: The same.
        kurtosis_sum: Over those that have one.
        num_kurtosis: How many have.
    """

    maxima_I: Tensor
    outliers_I: Tensor
    most_rows: int | None = MOST_ROWS
    num_rows: int = 0
    num_sampled: int = 0
    num_calls: int = 0
    error: RoundTripError = field(default_factory=RoundTripError)
    crest_sum: float = 0.0
    std_sum: float = 0.0
    kurtosis_sum: float = 0.0
    num_kurtosis: int = 0

    def add(self, x_RI: Tensor) -> Tensor:
        """Take in rows and return those that were sampled (S, I)."""
        self.maxima_I = torch.maximum(self.maxima_I, magnitude(x_RI, dim=0))
        x_SI = x_RI
        if self.most_rows is not None:
            x_SI = x_RI[draw(len(x_RI), self.most_rows, self.num_calls)]
        self.num_rows += len(x_RI)
        self.num_sampled += len(x_SI)
        self.num_calls += 1
        self.outliers_I = self.outliers_I + (x_SI.abs() >= OUTLIER).sum(dim=0)
        self.error.add(x_SI)
        self.crest_sum += float(crest_rows(x_SI).sum())
        self.std_sum += float(token_std_rows(x_SI).sum())
        kurtosis_S = kurtosis_rows(x_SI)
        known_S = kurtosis_S[~kurtosis_S.isnan()]
        self.kurtosis_sum += float(known_S.sum())
        self.num_kurtosis += len(known_S)
        return x_SI

    def row(self) -> dict[str, Any]:
        """Return the measures by name; all None where no row came."""
        if not self.num_sampled:
            return dict.fromkeys(MEASURES)
        crest = self.crest_sum / self.num_sampled
        shares_I = self.outliers_I / self.num_sampled
        return {
            "crest": crest,
            "predicted_a8_db": predicted_a8_db(crest),
            "relative_rmse": self.error.relative,
            "rmse": self.error.rmse,
            "token_std": self.std_sum / self.num_sampled,
            "max_abs": float(self.maxima_I.max()),
            "kurtosis": self.kurtosis_sum / self.num_kurtosis if self.num_kurtosis else math.nan,
            "num_outlier_features": int((shares_I >= SHARE_OF_POSITIONS).sum()),
        }


MEASURES = (
    "crest", "predicted_a8_db", "relative_rmse", "rmse", "token_std", "max_abs", "kurtosis",
    "num_outlier_features",
)  # fmt: skip


class InputPass:
    """Handles the products of the first pass.

    Args:
        wiring: Of the model.
        features_in: By the name of a matrix, how many features it is fed.

    Attributes:
        by_name: Statistics by the name of a matrix; matrices fed the same have the same.
        outliers: By rule, the outlier features at the sites.
        sites: Matrices at whose inputs outlier features are looked for: those in layers that a
            norm feeds, one of those fed the same.
    """

    def __init__(self, wiring: Wiring, features_in: dict[str, int]) -> None:
        self.by_name: dict[str, InputStatistics] = {}
        self.outliers = {rule: OutlierFeatures(marks) for rule, marks in RULES.items()}
        self._firsts: set[str] = set()
        self._calls: dict[str, int] = {}
        for first, *others in wiring.groups():
            zeros_I = torch.zeros(features_in[first])
            statistics = InputStatistics(zeros_I, zeros_I)
            self.by_name |= dict.fromkeys((first, *others), statistics)
            self._firsts.add(first)
        self.sites = _sites(wiring, features_in)

    def begin(self) -> None:
        """Begin a run of the model: its calls are counted from the first again."""
        self._calls.clear()

    def __call__(self, product: Product) -> Tensor:
        """Take in the inputs, and return the exact product."""
        name = product.linear.name
        if name in self._firsts and len(product.rows):
            x_SI = self.by_name[name].add(product.rows)
            call = self._calls[name] = self._calls.get(name, 0) + 1
            if name in self.sites:
                for found in self.outliers.values():
                    found.add(f"{name} call {call}", x_SI)
        return product.exact()


def _sites(wiring: Wiring, features_in: dict[str, int]) -> tuple[str, ...]:
    """Return the sites, all of the commonest width."""
    inside = tuple(f"{block}." for block in wiring.blocks) or ("",)
    firsts = [
        group[0]
        for group in wiring.groups()
        if wiring.fed_by[group[0]] and group[0].startswith(inside)
    ]
    widths = Counter(features_in[first] for first in firsts)
    return tuple(one for one in firsts if features_in[one] == widths.most_common(1)[0][0])


MOST_POSITIONS = 8
"""So many positions of a massive activation are named."""


@dataclass(slots=True)
class _Found:
    """One feature of one layer's output.

    Attributes:
        hits: Tokens at which it is massive.
        value: The largest in magnitude.
        times_median: The same over the median magnitude of its batch.
        positions: Of the hits, in their sequences.
        sequences: Of the hits.
    """

    hits: int
    value: float
    times_median: float
    positions: set[int]
    sequences: set[int]


class Residual:
    """Watches the outputs of layers."""

    def __init__(self, model: nn.Module, blocks: Sequence[str]) -> None:
        self._blocks = {name: model.get_submodule(name) for name in blocks}
        self._found: dict[tuple[str, int], _Found] = {}
        self._largest: dict[str, float] = {}
        self._sequences: tuple[int, ...] = ()
        self._calls: dict[str, int] = {}

    @contextlib.contextmanager
    def watching(self, sequences: tuple[int, ...]) -> Iterator[None]:
        """Take in the outputs of layers while a batch of these sequences runs."""
        self._sequences = sequences
        self._calls = dict.fromkeys(self._blocks, 0)
        handles = [
            block.register_forward_hook(self._hook(name)) for name, block in self._blocks.items()
        ]
        try:
            yield
        finally:
            for handle in handles:
                handle.remove()

    def _hook(self, name: str) -> Any:
        def hook(module: nn.Module, inputs: Any, output: Any) -> None:
            hidden = output[0] if isinstance(output, tuple) else output
            self._calls[name] += 1
            if isinstance(hidden, Tensor) and hidden.dim() == 3:
                self._add(f"{name} call {self._calls[name]}", hidden)

        return hook

    def _add(self, site: str, x_BNI: Tensor) -> None:
        num_positions = x_BNI.shape[1]
        largest = float(x_BNI.abs().max())
        self._largest[site] = max(self._largest.get(site, 0.0), largest)
        for hit in massive_activations(x_BNI.flatten(0, 1)):
            place, position = divmod(hit.token, num_positions)
            found = self._found.setdefault((site, hit.feature), _Found(0, 0.0, 0.0, set(), set()))
            found.hits += 1
            found.positions.add(position)
            # The first dimension may also count windows of each example.
            found.sequences.add(self._sequences[place * len(self._sequences) // len(x_BNI)])
            if abs(hit.value) > abs(found.value):
                found.value, found.times_median = hit.value, hit.times_median

    def massive(self) -> list[dict[str, Any]]:
        """Return the massive activations by layer and feature, layers in their order."""
        return [
            {
                "site": _without_single_call(site, self._calls),
                "feature": feature,
                "hits": found.hits,
                "sequences": len(found.sequences),
                "positions": sorted(found.positions)[:MOST_POSITIONS],
                "value": found.value,
                "times_median": found.times_median,
            }
            for (site, feature), found in self._found.items()
        ]

    def largest(self) -> list[dict[str, Any]]:
        """Return the largest magnitude in the output of each layer."""
        return [
            {"site": _without_single_call(site, self._calls), "max_abs": value}
            for site, value in self._largest.items()
        ]


def _without_single_call(site: str, calls: dict[str, int]) -> str:
    name, _, _ = site.partition(" call ")
    return name if calls[name] == 1 else site


LARGEST_SHARE = 0.25
"""Of the sampled rows, those that are there for their size."""


@dataclass(frozen=True, slots=True)
class Sample:
    """Rows of a larger set.

    Args:
        index_S: (S,) their numbers, ascending.
        weight_S: (S,) how many rows each stands for.
    """

    index_S: Tensor
    weight_S: Tensor


def draw(num_rows: int, most: int, seed: int) -> Tensor:
    """Return the numbers (S,) of so many rows at most, each as likely, in ascending order."""
    if num_rows <= most:
        return torch.arange(num_rows)
    rng = torch.Generator().manual_seed(seed)
    return torch.randperm(num_rows, generator=rng)[:most].sort().values


def stratified(x_RI: Tensor, most: int, seed: int) -> Sample:
    """Return the largest rows, each for itself, and a draw that stands for the others.

    Args:
        x_RI: (R, I) all rows; their sizes are compared by their norms.
        most: Rows to return at most.
        seed: Of the draw.

    Source: Cochran 1977 (stratified sampling); sums weighted so are right on average.
    """
    num_rows = len(x_RI)
    if num_rows <= most:
        return Sample(torch.arange(num_rows), torch.ones(num_rows))
    num_largest = int(LARGEST_SHARE * most)
    size_R = torch.linalg.vector_norm(x_RI, dim=1).nan_to_num_(float("inf"))
    order_R = size_R.argsort(descending=True, stable=True)
    largest, others = order_R[:num_largest], order_R[num_largest:].sort().values
    drawn = others[draw(len(others), most - num_largest, seed)]
    index_S, place_S = torch.cat((largest, drawn)).sort()
    weight_S = torch.ones(most)
    weight_S[num_largest:] = len(others) / len(drawn)
    return Sample(index_S, weight_S[place_S])
