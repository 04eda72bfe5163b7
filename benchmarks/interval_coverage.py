"""Simulate the coverage of the stratified bootstrap intervals of Atari scores.

Usage: python benchmarks/interval_coverage.py

Shape letters: R seeds; G games; B resamples; N scores of all games; K statistics.
"""

from __future__ import annotations

import argparse
import functools

import numpy as np
from tiny_mode import IS_TINY, parse_arguments

from mlscale.core.statistics import bootstrap as stats

NUM_TRIALS = 10 if IS_TINY else 1_000
NUM_RESAMPLES = 100 if IS_TINY else 1_000
NUM_REFERENCE_SEEDS = 1_000 if IS_TINY else 200_000
"""Seeds of the sample that stands in for the population IQM."""


def sample_scores(
    rng: np.random.Generator, means_G: stats.FloatArray, distribution: str, num_seeds: int
) -> stats.FloatArray:
    """Return (R, G) scores with the given mean for each game."""
    shape = num_seeds, len(means_G)
    if distribution == "normal":
        return means_G * (1 + 0.3 * rng.normal(size=shape))
    return means_G * rng.lognormal(-0.125, 0.5, shape)


def compute_aggregates(x_BN: stats.FloatArray, num_runs_G: stats.IntArray) -> stats.FloatArray:
    """Return the mean, IQM and median (B, K) of each resample."""
    means_BG = stats.game_means_rows(x_BN, num_runs_G)
    return np.stack([means_BG.mean(axis=1), stats.iqm_rows(x_BN), np.median(means_BG, axis=1)], 1)


def main() -> None:
    """Print the coverage by number of games, score distribution and number of seeds."""
    parser = argparse.ArgumentParser(description=__doc__)
    parse_arguments(parser)
    rng = np.random.default_rng(0)
    print("| games | distribution | seeds | mean | IQM | median |")
    print("| --- " * 6 + "|")
    for num_games in (1, 5, 26):
        means_G = rng.lognormal(0, 1, num_games)
        for distribution in ("normal", "log-normal"):
            sample = functools.partial(sample_scores, rng, means_G, distribution)
            true_iqm = stats.iqm(sample(NUM_REFERENCE_SEEDS))
            truth_K = np.array([means_G.mean(), true_iqm, np.median(means_G)])
            for num_seeds in (3, 5, 10):
                num_runs_G = np.full(num_games, num_seeds)
                statistic = functools.partial(compute_aggregates, num_runs_G=num_runs_G)
                hits_K = np.zeros(len(truth_K))
                for trial in range(NUM_TRIALS):
                    intervals = stats.stratified_bootstrap(
                        sample(num_seeds), statistic, num_resamples=NUM_RESAMPLES, seed=trial
                    )
                    if intervals is not None:
                        hits_K += (intervals.low <= truth_K) & (truth_K <= intervals.high)
                cells = " | ".join(f"{hits / NUM_TRIALS:.0%}" for hits in hits_K)
                print(f"| {num_games} | {distribution} | {num_seeds} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
