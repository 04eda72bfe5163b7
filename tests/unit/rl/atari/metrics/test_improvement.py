"""Vectorized P(X > Y), checked pair by pair against `stats`, which agrees with rliable."""

import itertools

import numpy as np
import pytest

from mlscale.core.statistics import bootstrap as stats
from mlscale.rl.atari.metrics import improvement
from mlscale.rl.atari.metrics.improvement import (
    compute_improvement_probabilities,
    select_comparison_pairs,
)

GENERATOR = np.random.default_rng(0)
# Unequal run counts, partly overlapping games, and many ties.
AGENTS = [
    (name, {game: GENERATOR.integers(0, 6, size).astype(float) for game, size in sizes.items()})
    for name, sizes in (
        ("a", {"alien": 5, "pong": 4, "krull": 3}),
        ("b", {"alien": 5, "pong": 4, "krull": 3}),
        ("c", {"pong": 4, "krull": 3, "alien": 5}),
        ("d", {"pong": 6, "alien": 3}),
        ("e", {"pong": 2}),
        ("f", {"hero": 3}),
    )
]


@pytest.mark.parametrize("limits", [{}, {"MAX_RUN_PAIRS": 20}, {"MAX_WIN_MATRIX_ELEMENTS": 1}])
@pytest.mark.parametrize("method", ["t", "percentile"])
def test_improvement_probabilities_match_pairwise_stats(
    method: stats.IntervalMethod, monkeypatch: pytest.MonkeyPatch, limits: dict[str, int]
) -> None:
    for name, value in limits.items():
        monkeypatch.setattr(improvement, name, value)
    pairs = list(itertools.combinations(range(len(AGENTS)), 2))
    rows = compute_improvement_probabilities(
        AGENTS, pairs, method=method, num_resamples=300, seed=3
    )
    name_pairs = [(row["x"], row["y"]) for row in rows]
    assert name_pairs == list(itertools.permutations("abcdef", 2))
    by_name, row_by_pair = dict(AGENTS), dict(zip(name_pairs, rows, strict=True))
    for x, y in itertools.combinations("abcdef", 2):
        games = [game for game in by_name[x] if game in by_name[y]]
        row, mirror = row_by_pair[x, y], row_by_pair[y, x]
        assert row["num_games"] == mirror["num_games"] == len(games)
        if not games:
            assert row["probability"] is row["ci95"] is mirror["probability"] is None
            continue
        runs = [[by_name[name][game] for game in games] for name in (x, y)]
        assert row["probability"] == pytest.approx(stats.probability_of_improvement(*runs))
        assert mirror["probability"] == pytest.approx(1 - row["probability"])
        expected = stats.compute_improvement_interval(
            *runs, method=method, num_resamples=300, seed=3
        )
        assert row["ci95"] == (pytest.approx(expected) if expected else None)


def test_select_comparison_pairs_uses_first_and_best_for_many_agents(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(improvement, "MAX_AGENTS_FOR_ALL_PAIRS", 4)
    assert select_comparison_pairs(4, best=2).pairs == tuple(itertools.combinations(range(4), 2))
    assert select_comparison_pairs(4, best=2).against is None
    many = select_comparison_pairs(5, best=2)
    assert many.against == (0, 2)
    assert many.pairs == ((0, 1), (0, 2), (0, 3), (0, 4), (1, 2), (2, 3), (2, 4))
