"""Tests of the rules that screen and compare PQN settings, against hand-computed values."""

import importlib
import itertools
import math
import sys
from pathlib import Path

import pytest
from scipy import stats


@pytest.fixture
def comparison(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "benchmarks")
    yield importlib.import_module("atari_comparison")
    for name in ("atari_comparison", "atari_screening", "measure"):
        del sys.modules[name]


@pytest.fixture
def screening(comparison):
    return comparison.screening


def test_screening_recovers_effects_and_costs_regardless_of_the_game(screening):
    truth = {"replay": (0.3, 1.2), "hadamax": (-0.1, 1.4), "spread": (0.05, 1.1)}
    records = [
        {
            "candidates": names,
            "hns": len(game) + sum(truth[name][0] for name in names),
            "cpu_s": len(game) * math.prod(truth[name][1] for name in names),
        }
        for game, names in screening.RUNS
    ]
    expected = {name: pytest.approx(values) for name, values in truth.items()}
    assert screening.compute_effects(records) == expected


@pytest.mark.parametrize(
    ("effects", "expected"),
    [
        ({"a": (0.1, 1.2), "b": (-0.1, 1.0), "c": (0.2, 1.2)}, ["a", "c"]),
        ({"a": (0.1, 1.1), "b": (0.3, 1.2), "c": (0.2, 1.2)}, ["b", "c"]),
        ({"a": (-0.2, 1.0), "b": (-0.1, 1.6)}, ["b"]),
    ],
)
def test_selection_keeps_the_largest_effects_within_the_cost_limit(screening, effects, expected):
    assert screening.select_candidates(effects) == expected


@pytest.mark.skipif(sys.platform == "win32", reason="requires flock")
def test_recorded_and_locked_runs_are_not_claimed(screening, tmp_path):
    runs = [{"game": "pong", "candidates": names} for names in ([], ["a"], ["a", "b"])]
    results = tmp_path / "results.jsonl"
    screening.append_record(results, runs[0] | {"hns": 1.0})
    first, second = (screening.claim_runs(runs, tmp_path, results) for _ in range(2))
    assert next(first) == (runs[1], tmp_path / "pong-a")
    assert [run for run, _ in second] == [runs[2]]
    first.close()


@pytest.mark.parametrize(
    ("gains", "cpu_s", "wins"),
    [((0.3, 0.4, 0.5), 150, True), ((0.3, 0.4, 0.5), 151, False), ((0.1, 0.4, 0.7), 100, False)],
)
def test_comparison_pairs_seeds_and_times_only_comparable_runs(comparison, gains, cpu_s, wins):
    records = []
    seeds = zip(comparison.SEEDS, gains, strict=True)
    for (seed, gain), (index, game) in itertools.product(seeds, enumerate(comparison.GAMES)):
        run = {"game": game, "seed": seed, "cpu": "x"}
        records.append(run | {"candidates": [], "hns": seed, "cpu_s": 100})
        records.append(run | {"candidates": ["a"], "hns": seed + index * gain, "cpu_s": cpu_s})
    records[0] |= {"cpu": "y", "cpu_s": 1}
    records[3]["cpu_s"] = None
    result = comparison.compare(records[::-1])
    assert result.difference == pytest.approx(0.4)
    assert result.ci95 == pytest.approx(tuple(stats.ttest_1samp(gains, 0).confidence_interval()))
    assert (result.cpu_ratio, result.num_timed_pairs, result.wins) == (cpu_s / 100, 7, wins)
