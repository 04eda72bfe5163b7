"""Tests for means, paired differences, effects and correlations, against hand-computed values."""

import dataclasses
import itertools
from typing import Any

import pytest

from mlscale.quant.recipe.conditions import RecipeCondition, make_conditions
from mlscale.quant.recipe.config import RecipeConfig
from mlscale.quant.recipe.effects import compute_error_correlations, compute_factor_effects
from mlscale.quant.recipe.results import FINAL_RECORD_METRICS, build_condition_rows
from mlscale.quant.recipe.verdict import summarize_findings

GRID = RecipeConfig(
    weight_decays=(0.1, 0.001), max_grad_norms=(1.0, 0.0), dropouts=(0.0,), dtypes=("bfloat16",)
)
A, B, C, D = (
    RecipeCondition(0.1, 1.0, 0.0, "bfloat16"),
    RecipeCondition(0.1, 0.0, 0.0, "bfloat16"),
    RecipeCondition(0.001, 0.0, 0.0, "bfloat16"),
    RecipeCondition(0.001, 1.0, 0.0, "bfloat16"),
)
KL = {A: [1.0, 2.0, 3.0], B: [2.0, 3.5, 4.0], C: [5.0, 6.0, 7.5], D: [4.0, 5.0, 6.0]}
CREST = {A: [4.0, 4.0, 4.0], B: [5.0, 5.0, 3.0], C: [7.0, 7.0, 7.0], D: [6.0, 6.0, 6.0]}


def make_records(condition: RecipeCondition, seed: int, **metrics: Any) -> list[dict[str, Any]]:
    names = {**condition.to_dict(), "seed": seed}
    periodic = {
        "steps": 5,
        "train_loss": 3.0,
        "grad_norm": 1.0,
        "largest_grad_norm": 2.0,
        "large": 2,
        "skipped": 0,
    }
    last = {**dict.fromkeys(FINAL_RECORD_METRICS, 0.5), **metrics}
    return [
        {**names, "step": 5, **periodic},
        {**names, "step": 8, **periodic, "steps": 3, "grad_norm": 2.0, "skipped": 1, "large": 1},
        {**names, "outcome": "trained", **last},
    ]


def make_grid_records() -> list[dict[str, Any]]:
    return list(
        itertools.chain.from_iterable(
            make_records(
                condition,
                seed,
                w8a8_kl=KL[condition][seed],
                crest=CREST[condition][seed],
                w8a8_change=KL[condition][seed],
            )
            for condition in (D, C, B, A)
            for seed in (2, 0, 1)
        )
    )


@pytest.fixture
def rows() -> list[dict[str, Any]]:
    return build_condition_rows(make_grid_records(), GRID)


def test_condition_rows_are_ordered_by_condition_and_seed(rows: list[dict[str, Any]]) -> None:
    assert make_conditions(GRID) == (A, B, C, D)
    assert [(row["label"], row["seeds"]) for row in rows] == [
        (condition.label, [0, 1, 2]) for condition in (A, B, C, D)
    ]


def test_training_metrics_are_weighted_by_step_count() -> None:
    (row,) = build_condition_rows(make_records(A, 0), GRID)
    assert row["clipped"]["mean"] == pytest.approx(3 / 8)
    assert row["grad_norm"]["mean"] == pytest.approx((5 * 1.0 + 2 * 2.0) / 7)
    assert row["skipped"]["mean"] == 1
    assert row["crest"]["mean"] == 0.5


def test_condition_rows_have_means_and_paired_differences(rows: list[dict[str, Any]]) -> None:
    control, *others = rows
    assert control["is_control"]
    assert control["difference"] == {}
    assert control["w8a8_kl"]["mean"] == pytest.approx(2.0)
    assert control["w8a8_kl"]["ci95"] == pytest.approx((2 - 2.4841377, 2 + 2.4841377))
    assert [row["difference"]["w8a8_kl"]["values"] for row in others] == [
        [1.0, 1.5, 1.0],
        [4.0, 4.0, 4.5],
        [3.0, 3.0, 3.0],
    ]
    # Pairing removes the variance between seeds.
    assert others[1]["difference"]["w8a8_kl"]["ci95"] == pytest.approx((3.44956, 4.88378), abs=1e-4)
    assert rows[2]["axes"] == ["weight decay", "gradient clipping"]
    assert control["curve"] == {"step": [5, 8], "train_loss": [3.0, 3.0]}


def test_factor_effects_average_matched_pairs_per_seed(rows: list[dict[str, Any]]) -> None:
    effects = {(row["factor"], row["level"]): row for row in compute_factor_effects(rows)}
    assert effects.keys() == {("weight_decay", 0.001), ("max_grad_norm", 0.0)}
    decay, clip = effects["weight_decay", 0.001], effects["max_grad_norm", 0.0]
    assert (decay["pairs"], clip["pairs"]) == (2, 2)
    # D - A and C - B; then B - A and C - D.
    assert decay["w8a8_kl"]["values"] == [(3 + 3) / 2, (3 + 2.5) / 2, (3 + 3.5) / 2]
    assert clip["w8a8_kl"]["values"] == [(1 + 1) / 2, (1.5 + 1) / 2, (1 + 1.5) / 2]
    assert clip["reference"] == 1.0


def test_error_correlations_are_computed_per_seed(rows: list[dict[str, Any]]) -> None:
    correlations = {
        (row["metric"], row["error_metric"]): row for row in compute_error_correlations(rows)
    }
    crest = correlations["crest", "w8a8_kl"]
    assert crest["values"] == pytest.approx([1.0, 1.0, 0.8])  # seed 2 has A and B swapped
    assert crest["conditions"] == 4
    assert crest["ci95"] == (
        pytest.approx(0.6464, abs=1e-4),
        1.0,
    )  # the unclipped t-interval reaches 1.22
    assert ("kurtosis", "w8a8_kl") not in correlations  # the same in all conditions


def test_error_correlations_require_at_least_four_conditions(rows: list[dict[str, Any]]) -> None:
    assert compute_error_correlations(rows[:3]) == []


def test_condition_means_exclude_diverged_and_unfinished_runs() -> None:
    records = [*make_records(A, 0, w8a8_kl=1.0), *make_records(A, 1, w8a8_kl=3.0)]
    records += [
        *make_records(B, 0)[:1],
        {**B.to_dict(), "seed": 0, "outcome": "diverged", "why": "x"},
    ]
    records += [*make_records(B, 1, w8a8_kl=7.0), *make_records(C, 0)[:2]]
    a, b, c = build_condition_rows(records, GRID)
    assert (b["seeds"], b["diverged"], b["why"], c["unfinished"]) == ([1], [0], ["x"], [0])
    assert b["difference"]["w8a8_kl"] == {
        "seeds": [1],
        "values": [4.0],
        "mean": 4.0,
        "ci95": None,
        "is_biased": True,
    }
    assert c["w8a8_kl"] is None
    assert c["difference"]["w8a8_kl"] is None
    findings = summarize_findings([a, b, c], compute_factor_effects([a, b, c]), [])
    assert "decay 0.1, no clipping, dropout 0, bfloat16 in 1 of 2 seeds" in findings["diverged"]
    assert (
        "W8A8 inconclusive, because more seeds of one side diverged, 4,000.000 (no"
        in findings["gradient clipping"]
    )


def test_condition_rows_without_control_have_no_differences() -> None:
    rows = build_condition_rows(make_records(C, 0), GRID)
    assert rows[0]["difference"] == {}
    assert compute_factor_effects(rows) == []


def test_findings_report_direction_and_size_of_effects(rows: list[dict[str, Any]]) -> None:
    findings = summarize_findings(
        rows, compute_factor_effects(rows), compute_error_correlations(rows)
    )
    assert "Weight decay 0.001 vs. weight decay 0.1 (2 pairs)" in findings["weight decay"]
    assert "validation loss 0.0000 (no" in findings["weight decay"]
    assert "W8A8 higher, 3,000.000 [" in findings["weight decay"]
    assert "W4 equal on every seed, 0.00 (no" in findings["gradient clipping"]
    assert "by 1% or more in 4 of 4" in findings["W8A8"]
    assert "dropout" not in findings  # not varied
    assert "crest factor 0.93" in findings["predictors"]
    assert "loss" not in findings  # the same in all conditions


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ((0.001, 0.002, 0.003), "Too small to show degradation: W8A8 raised the validation loss"),
        (
            (-0.02, 0.002, 0.024),
            "Inconclusive: W8A8 raised the mean validation loss by at most 0.2",
        ),
        ((0.002,), "Inconclusive"),
        ((0.1, 0.2, 0.3), "W8A8 raised the mean validation loss by 1% or more in 1 of 1"),
    ],
)
def test_findings_rule_out_degradation_only_if_ci_is_below_threshold(
    changes: tuple[float, ...], words: str
) -> None:
    records = list(
        itertools.chain.from_iterable(
            make_records(A, seed, w8a8_change=change) for seed, change in enumerate(changes)
        )
    )
    rows = build_condition_rows(records, GRID)
    assert summarize_findings(rows, [], [])["W8A8"].startswith(words)


def test_findings_warn_when_kl_correlates_with_loss() -> None:
    records = list(
        itertools.chain.from_iterable(
            make_records(condition, seed, w8a8_kl=values[seed % 3], loss=9 - values[seed % 3])
            for condition, values in KL.items()
            for seed in range(6)
        )
    )
    config = dataclasses.replace(GRID, seeds=6)
    rows = build_condition_rows(records, config)
    findings = summarize_findings(
        rows, compute_factor_effects(rows), compute_error_correlations(rows)
    )
    minus_one = "\N{MINUS SIGN}1.00"
    assert f"rank correlation for W8A8 {minus_one} [{minus_one}, {minus_one}])" in findings["loss"]
    assert "predictors" not in findings  # nothing else varies


def test_findings_summarize_outlier_counts() -> None:
    counts = {"features_6": 0.0, "features_4_2": 2.0, "features_4_sigma": 0.0, "massive": 0.0}
    rows = build_condition_rows(make_records(A, 0, **counts), GRID)
    at_6, at_4_2, at_4_sigma, massive = summarize_findings(rows, [], [])["outliers"].split("; ")
    assert "4.2: up to 2.0 per model (decay 0.1, clip 1, dropout 0, bfloat16)" in at_4_2
    assert all("none in any condition" in text for text in (at_6, at_4_sigma, massive))


def test_outlier_verdict_uses_geometric_mean_of_ratios_for_each_factor() -> None:
    # Low weight decay multiplies the largest activation by 4, 8 and 16. Clipping has no net effect.
    records = [
        record
        for condition in (A, B, C, D)
        for seed in range(3)
        for record in make_records(
            condition,
            seed,
            max_abs=(2.0 ** (seed + 2) if condition in (C, D) else 1.0)
            * (1.0 if condition.max_grad_norm else 2.0 ** (seed - 1)),
        )
    ]
    rows = build_condition_rows(records, GRID)
    decay, clipping = effects = compute_factor_effects(rows)
    half_width = 4.302653 / 3**0.5  # of the base-2 logarithms, whose standard deviation is 1
    assert decay["max_abs_ratio"]["mean"] == pytest.approx(8)
    assert decay["max_abs_ratio"]["ci95"] == pytest.approx(
        (2 ** (3 - half_width), 2 ** (3 + half_width))
    )
    assert clipping["max_abs_ratio"]["mean"] == pytest.approx(1)
    verdict = summarize_findings(rows, effects, [])["largest activation"]
    assert "weight decay 0.001 vs. weight decay 0.1: higher, 8.00 [1.43, 44.76]" in verdict
    assert "no clipping vs. clipping at 1: no significant difference" in verdict
