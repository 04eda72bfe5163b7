"""What quantization does to outputs: the signal to noise ratio, divergence, perplexity.

Shape letters: T positions; V words of the vocabulary; S sequences; N positions of a sequence.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch.nn import functional as F

from mlscale.core import intervals

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor

    from mlscale.core.intervals import Interval

MIN_SEQUENCES = 3
"""Sequences needed for an interval; with two, its half-width is 12.7 standard errors."""


class Sqnr:
    """10 log10(sum y^2 / sum (y - y')^2), over all that was added.

    Attributes:
        signal: Sum of the squares of the exact values.
        noise: Sum of the squares of the errors.
    """

    def __init__(self) -> None:
        self.signal = 0.0
        self.noise = 0.0

    def add(self, y: Tensor, y_hat: Tensor) -> None:
        """Take in exact values and those of the same shape that are judged."""
        self.signal += sum_of_squares(y)
        self.noise += sum_of_squares(y - y_hat)

    @property
    def db(self) -> float:
        """Decibels; infinite without any error, NaN where a value was NaN or infinite."""
        return decibels(self.signal, self.noise)


def sqnr_db(y: Tensor, y_hat: Tensor) -> float:
    """Return the ratio in decibels of values and those of the same shape that are judged."""
    return decibels(sum_of_squares(y), sum_of_squares(y - y_hat))


def sum_of_squares(x: Tensor) -> float:
    """Return the sum of the squares of all values, the rows' sums added up in float64."""
    return float(x.square().sum(dim=-1).cpu().sum(dtype=torch.float64))  # not all GPUs have it


def decibels(signal: float, noise: float) -> float:
    """Return 10 log10(signal / noise): infinite without noise, NaN where one is not finite."""
    if not (math.isfinite(signal) and math.isfinite(noise)):
        return math.nan
    if noise == 0:
        return math.inf
    return 10 * math.log10(signal / noise) if signal > 0 else -math.inf


def unless_exact(db: float) -> float | None:
    """Return decibels, but None where nothing was lost: in a metric, infinity means failure."""
    return None if db == math.inf else db


CHUNK_VALUES = 1 << 18
"""Logits whose probabilities are held at once: they stay in a processor's cache."""


@dataclass(frozen=True, slots=True)
class Change:
    """A relative change and what it would be on other sequences.

    Args:
        value: Such that 0.02 is 2 % more.
        ci95: Ends of the 95 % interval; None with too few sequences for one.
    """

    value: float
    ci95: tuple[float, float] | None


def kl_rows(reference_TV: Tensor, logits_TV: Tensor) -> Tensor:
    """Return the divergence sum p log(p / q) at each position (T,), in nats.

    Args:
        reference_TV: (T, V) logits of p, the exact model.
        logits_TV: (T, V) logits of q.
    """
    chunk = max(1, CHUNK_VALUES // reference_TV.shape[1])
    pairs = zip(torch.split(reference_TV, chunk), torch.split(logits_TV, chunk), strict=True)
    return torch.cat([_kl_rows(p_TV, q_TV) for p_TV, q_TV in pairs])


def _kl_rows(reference_TV: Tensor, logits_TV: Tensor) -> Tensor:
    log_p_TV = F.log_softmax(reference_TV.float(), dim=1)
    log_q_TV = F.log_softmax(logits_TV.float(), dim=1)
    p_TV = log_p_TV.exp()
    terms_TV = log_p_TV.sub_(log_q_TV).mul_(p_TV)
    kl_T = terms_TV.sum(dim=1)
    if kl_T.isnan().any():  # seldom, and the mask costs as much as all else
        return terms_TV.masked_fill_(p_TV == 0, 0.0).sum(dim=1)  # 0 log 0 is 0
    return kl_T


def agreement_rows(reference_TV: Tensor, logits_TV: Tensor) -> Tensor:
    """Return at which positions (T,) both have the same most likely word."""
    # NumPy's argmax is vectorized, and seven times as fast as torch's
    p_T, q_T = (one.float().numpy(force=True).argmax(axis=1) for one in (reference_TV, logits_TV))
    return torch.from_numpy(p_T == q_T)


def nll_rows(logits_TV: Tensor, targets_T: Tensor) -> Tensor:
    """Return the negative log-likelihood of the words that came (T,), in nats."""
    chunk = max(1, CHUNK_VALUES // logits_TV.shape[1])
    pairs = zip(torch.split(logits_TV, chunk), torch.split(targets_T, chunk), strict=True)
    return torch.cat([F.cross_entropy(z_TV.float(), t_T, reduction="none") for z_TV, t_T in pairs])


def perplexity_change(reference: Sequence[Tensor], quantised: Sequence[Tensor]) -> Change:
    """Return exp(mean NLL quantized - mean NLL reference) - 1, paired position by position.

    Args:
        reference: One (N,) of each sequence, nats, of the exact model; lengths may differ.
        quantised: The same positions' nats, of the quantized model.

    Raises:
        ValueError: The two do not have the same positions, or there are none.
    """
    if [len(nll_N) for nll_N in reference] != [len(nll_N) for nll_N in quantised]:
        raise ValueError("expected the same positions of both models")
    pairs = zip(reference, quantised, strict=True)
    changes = [q_N.double() - p_N.double() for p_N, q_N in pairs]
    if not sum(map(len, changes)):
        raise ValueError("expected at least one position, got none")
    ends = mean_interval(changes)
    return Change(
        float(np.expm1(float(torch.cat(changes).mean()))),
        None if ends is None else (float(np.expm1(ends[0])), float(np.expm1(ends[1]))),
    )


def mean_interval(values: Sequence[Tensor], *, log_scale: bool = False) -> Interval | None:
    """Return the 95% t-interval of the mean over positions.

    The unit is the sequence, because positions within a sequence are correlated.

    Args:
        values: One (N,) tensor per sequence.
        log_scale: Compute the interval for the logarithm of the mean (delta method). This keeps
            the bounds of a positive, right-skewed metric such as KL divergence above zero.

    Returns:
        None for fewer than `MIN_SEQUENCES` sequences or for non-finite values.
    """
    sequences = [values_N.double() for values_N in values if len(values_N)]
    if len(sequences) < MIN_SEQUENCES:
        return None
    means_S = [float(values_N.mean()) for values_N in sequences]
    ci95 = intervals.mean_interval(means_S, [len(values_N) for values_N in sequences])
    if ci95 is None or not log_scale or min(means_S) < 0 or max(means_S) == 0:
        return ci95
    mean = (ci95[0] + ci95[1]) / 2
    factor = float(np.exp(ci95[1] / mean - 1))
    return mean / factor, mean * factor
