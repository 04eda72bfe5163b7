"""Tests of the vectorized bootstrap against direct resampling."""

from __future__ import annotations

import numpy as np
import pytest

from mlscale.tokenize.evaluation.bootstrap import (
    bootstrap_sums,
    percentile_interval,
    warn_about_small_samples,
)


def test_bootstrap_sums_match_distribution_of_direct_resampling() -> None:
    rng = np.random.default_rng(5)
    counts_WK = rng.integers(0, 3, (60, 2))
    sums_BK = bootstrap_sums(counts_WK, num_resamples=20_000, seed=1)
    reference_BK = counts_WK[rng.integers(0, 60, (20_000, 60))].sum(1)
    assert sums_BK.shape == (20_000, 2)
    assert sums_BK.mean(0) == pytest.approx(reference_BK.mean(0), rel=0.01)
    assert np.cov(sums_BK.T) == pytest.approx(np.cov(reference_BK.T), rel=0.05, abs=1)


def test_bootstrap_sums_are_determined_by_seed() -> None:
    counts_WK = np.arange(20).reshape(10, 2)
    first, again, other = (bootstrap_sums(counts_WK, num_resamples=9, seed=s) for s in (1, 1, 2))
    assert (first == again).all()
    assert (first != other).any()


def test_percentile_interval_covers_central_95_percent() -> None:
    assert percentile_interval(np.arange(1001.0), 200) == pytest.approx((25, 975))
    assert percentile_interval(np.array([1.0, np.nan]), 200) is None


def test_percentile_interval_covers_the_mean_of_a_small_sample() -> None:
    rng = np.random.default_rng(0)
    num_covered = 0
    for seed in range(1000):
        counts_W1 = rng.binomial(100, 0.5, (10, 1))
        means_B = bootstrap_sums(counts_W1, num_resamples=1000, seed=seed)[:, 0] / 10
        low, high = percentile_interval(means_B, 10)
        num_covered += low <= 50 <= high
    assert 930 <= num_covered <= 970


def test_warn_about_small_samples_names_only_small_samples() -> None:
    notes: list[str] = []
    warn_about_small_samples([("words in tiny", 9), ("parallel lines", 10)], notes.append)
    (note,) = notes
    assert "words in tiny" in note
