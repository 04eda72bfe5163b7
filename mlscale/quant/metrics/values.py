"""What values look like, as int8 sees them: tokens, gains, weights, outliers.

The four measures of Ahmadian et al. 2023 are the error of the int8 round trip and the standard
deviation of tokens, that of gains, and the spectral norm of weights.

Kurtosis is 3 for Gaussian values. Papers have other conventions, not interchangeable: print the
one used. Values that are all equal have none: such tokens are left out of means, and NaN is what is
left when there are no others. NaN and infinite values give NaN.

Outlier features are large in many layers, at many positions: in at least 25 % of the sites and at
6 % of the positions. The papers do not say how positions are pooled over layers; here a feature's
share of positions is the mean of its shares at all sites. The other reading, any one site, is given
beside it. The sites are the inputs of attention projections and of the first matrix of the
feed-forward block; what else is added is not what the rule was made for.

Shape letters: T tokens; I input and O output features; S sites; B columns iterated on at once.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch

from mlscale.quant.metrics.outputs import sum_of_squares
from mlscale.quant.schemes.quantizers import magnitude, round_trip_rows

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch import Tensor

    Marks = Callable[[Tensor], Tensor]

    """From tokens (T, I) to which of their values are large (T, I)."""


def crest_rows(x_TI: Tensor) -> Tensor:
    """Return max|x| / rms(x) of each token (T,); 1, the least there is, for a token of zeros."""
    peak_T = magnitude(x_TI, dim=1)
    rms_T = x_TI.square().mean(dim=1).sqrt_()
    return torch.where(peak_T == 0, 1.0, peak_T / rms_T)


def predicted_a8_db(crest: float) -> float:
    """Return the SQNR in decibels that int8 activations of a crest would have.

    Rounding errors are taken as uniform within a step of max|x| / 127, so that the noise is a
    twelfth of the step's square.
    """
    return 10 * math.log10(12 * 127**2) - 20 * math.log10(crest)


EACH_ROW = "per token: E[(x - mean)^4] / std^4 over features, mean over tokens"

FLAT = 1e-6
"""A standard deviation below this share of the root mean square is rounding, not spread."""


def kurtosis_rows(x_TI: Tensor) -> Tensor:
    """Return E[(x - mean)^4] / std^4 over the features of each token (T,).

    NaN for tokens whose values are all equal, or not all finite.
    """
    centred_TI = x_TI - x_TI.mean(dim=1, keepdim=True)
    std_T1 = centred_TI.square().mean(dim=1, keepdim=True).sqrt_()
    rms_T1 = x_TI.square().mean(dim=1, keepdim=True).sqrt_()
    std_T1 = torch.where(std_T1 <= FLAT * rms_T1, math.nan, std_T1)
    return (centred_TI / std_T1).square_().square_().mean(dim=1)


@dataclass(slots=True)
class RoundTripError:
    """The error of the int8 round trip of tokens, over all that was added.

    Attributes:
        squares: Sum of the squares of the values.
        errors: Sum of the squares of what the round trip changed.
        count: Values.
    """

    squares: float = 0.0
    errors: float = 0.0
    count: int = 0

    def add(self, x_TI: Tensor) -> None:
        """Take in tokens."""
        self.squares += sum_of_squares(x_TI)
        self.errors += sum_of_squares(x_TI - round_trip_rows(x_TI))
        self.count += x_TI.numel()

    @property
    def rmse(self) -> float:
        """Root mean square error, in the unit of the values; the paper's."""
        return float((self.errors / self.count) ** 0.5) if self.count else 0.0

    @property
    def relative(self) -> float:
        """The same over the root mean square of the values; 0 for zeros."""
        return float((self.errors / self.squares) ** 0.5) if self.squares != 0 else 0.0


def token_std_rows(x_TI: Tensor) -> Tensor:
    """Return the standard deviation (T,) of each token's features, that of the population.

    Source: Ahmadian et al. 2023, who take the mean over tokens.
    """
    # Two vectorized passes: torch.std goes value by value and takes twenty times as long.
    return (x_TI - x_TI.mean(dim=1, keepdim=True)).square_().mean(dim=1).sqrt_()


def gain_std(gains_I: Tensor) -> float:
    """Return the standard deviation of a norm's gains (I,), that of the population.

    Zero where gains were never trained; a norm without any has no such number.

    Source: Ahmadian et al. 2023.
    """
    return float(gains_I.float().std(correction=0))


COLUMNS = 8
MOST_ROUNDS = 100
TOLERANCE = 1e-5


def spectral_norm(
    w_OI: Tensor, *, tolerance: float = TOLERANCE, most_rounds: int = MOST_ROUNDS, seed: int = 0
) -> float:
    """Return the largest singular value, by power iteration on a few columns at once.

    It is approached from below. Several columns tell apart values that a single one would take
    long to.

    Args:
        w_OI: (O, I) the weight.
        tolerance: The iteration ends when the value grows by no more than this share of itself.
        most_rounds: Rounds after which it ends anyway.
        seed: Of the columns that it starts from.

    Returns:
        The value; NaN where a weight is not finite.

    Source: Halko, Martinsson and Tropp 2011 (subspace iteration).
    """
    if not bool(w_OI.isfinite().all()):
        return float("nan")
    num_columns = min(COLUMNS, *w_OI.shape)
    if num_columns == 0:
        return 0.0
    rng = torch.Generator().manual_seed(seed)
    v_IB = torch.randn(w_OI.shape[1], num_columns, generator=rng)
    largest = 0.0
    for _ in range(most_rounds):
        v_IB = torch.linalg.qr(v_IB).Q
        u_OB = (v_IB.T @ w_OI.T).T  # with the thin factor first: up to ten times as fast
        before, largest = largest, float(torch.linalg.matrix_norm(u_OB, ord=2))
        if largest - before <= tolerance * largest:
            break
        v_IB = (u_OB.T @ w_OI).T
    return largest


SMALLEST = 100.0
TIMES_MEDIAN = 1_000.0


@dataclass(frozen=True, slots=True)
class Massive:
    """One of them.

    Args:
        token: Its row.
        feature: Its column.
        value: What it is.
        times_median: Its magnitude over the median magnitude of the hidden states.
    """

    token: int
    feature: int
    value: float
    times_median: float


def massive_activations(x_TI: Tensor) -> list[Massive]:
    """Return the values beyond 100 and beyond 1,000 medians in magnitude, the largest first.

    Args:
        x_TI: (T, I) hidden states, the output of a block.

    Source: Sun et al. 2024, with the thresholds of a later study's code.
    """
    magnitude_TI = x_TI.abs()
    if not x_TI.numel() or float(magnitude_TI.max()) <= SMALLEST:
        return []
    median = float(magnitude_TI.median())
    hits = (magnitude_TI > max(SMALLEST, TIMES_MEDIAN * median)).nonzero().tolist()
    found = [
        Massive(token, feature, value, abs(value) / median if median else float("inf"))
        for token, feature in hits
        for value in [float(x_TI[token, feature])]
    ]
    return sorted(found, key=lambda hit: -abs(hit.value))


SHARE_OF_SITES = 0.25
SHARE_OF_POSITIONS = 0.06
POOLING = "mean share over sites"


def at_least(threshold: float = 6.0) -> Marks:
    """Return the mark of values of at least a magnitude: 6.0 in LLM.int8(), 4.2 tried beside it."""
    return lambda x_TI: x_TI.abs() >= threshold


def beyond_deviations(number: float = 4.0) -> Marks:
    """Return the mark of values beyond the mean of their token by so many standard deviations.

    Source: Ahmadian et al. 2023, who look at large positive values only.
    """

    def marks(x_TI: Tensor) -> Tensor:
        centred_TI = x_TI - x_TI.mean(dim=1, keepdim=True)
        return centred_TI > number * token_std_rows(x_TI)[:, None]

    return marks


@dataclass(frozen=True, slots=True)
class OutlierFeature:
    """A feature that qualifies.

    Args:
        feature: Its number.
        share_of_sites: Of all sites, those where it is marked at any position.
        share_of_positions: Of positions, those where it is marked, as the rule pools them.
        largest_share: The same at the site where it is largest.
    """

    feature: int
    share_of_sites: float
    share_of_positions: float
    largest_share: float


class OutlierFeatures:
    """Counts of marked values by site and feature."""

    def __init__(self, marks: Marks | None = None) -> None:
        self._marks = marks or at_least()
        self._counts: dict[str, Tensor] = {}
        self._tokens: dict[str, int] = {}

    def add(self, site: str, x_TI: Tensor) -> None:
        """Take in tokens at a site; all sites have the same features."""
        counts_I = self._marks(x_TI).sum(dim=0)
        self._counts[site] = self._counts[site] + counts_I if site in self._counts else counts_I
        self._tokens[site] = self._tokens.get(site, 0) + len(x_TI)

    def shares(self) -> Tensor:
        """Return the share of positions at which each feature is marked (S, I), site by site.

        Raises:
            ValueError: Sites have different numbers of features.
        """
        sizes = {len(counts_I) for counts_I in self._counts.values()}
        if len(sizes) > 1:
            raise ValueError(f"expected sites of one width, got {sorted(sizes)}")
        if not sizes:
            return torch.zeros(0, 0)
        rows = [counts_I / max(1, self._tokens[site]) for site, counts_I in self._counts.items()]
        return torch.stack(rows)

    def pooled(self) -> list[OutlierFeature]:
        """Return what qualifies by the mean share over sites, the largest share first."""
        return self._qualifying(lambda shares_SI: shares_SI.mean(dim=0))

    def any_site(self) -> list[OutlierFeature]:
        """Return what qualifies by the share at its largest site, the largest share first."""
        return self._qualifying(lambda shares_SI: shares_SI.amax(dim=0))

    def _qualifying(self, pool: Callable[[Tensor], Tensor]) -> list[OutlierFeature]:
        shares_SI = self.shares()
        if not shares_SI.numel():
            return []
        sites_I, positions_I = (shares_SI > 0).float().mean(dim=0), pool(shares_SI)
        largest_I = shares_SI.amax(dim=0)
        qualifies_I = (sites_I >= SHARE_OF_SITES) & (positions_I >= SHARE_OF_POSITIONS)
        found = [
            OutlierFeature(
                feature,
                float(sites_I[feature]),
                float(positions_I[feature]),
                float(largest_I[feature]),
            )
            for feature in qualifies_I.nonzero().flatten().tolist()
        ]
        return sorted(found, key=lambda one: (-one.share_of_positions, one.feature))
