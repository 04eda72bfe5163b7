"""Means, paired differences, effects and correlations against numbers worked out by hand."""

import dataclasses
import itertools
from typing import Any

import pytest

from mlscale.quant.recipe.conditions import Condition, make_conditions
from mlscale.quant.recipe.config import RecipeConfig
from mlscale.quant.recipe.results import (
    MEASURED,
    TrainingRun,
    condition_rows,
    correlations,
    effects,
    training_runs,
)
from mlscale.quant.recipe.verdict import verdict

GRID = RecipeConfig(
    weight_decays=(0.1, 0.001), clips=(1.0, 0.0), dropouts=(0.0,), formats=("bfloat16",)
)
A, B, C, D = (
    Condition(0.1, 1.0, 0.0, "bfloat16"),
    Condition(0.1, 0.0, 0.0, "bfloat16"),
    Condition(0.001, 0.0, 0.0, "bfloat16"),
    Condition(0.001, 1.0, 0.0, "bfloat16"),
)
KL = {A: [1.0, 2.0, 3.0], B: [2.0, 3.5, 4.0], C: [5.0, 6.0, 7.5], D: [4.0, 5.0, 6.0]}
CREST = {A: [4.0, 4.0, 4.0], B: [5.0, 5.0, 3.0], C: [7.0, 7.0, 7.0], D: [6.0, 6.0, 6.0]}


def records_of(condition: Condition, seed: int, **measures: Any) -> list[dict[str, Any]]:
    names = {**condition.to_dict(), "seed": seed}
    under_way = {
        "steps": 5,
        "train_loss": 3.0,
        "grad_norm": 1.0,
        "largest_grad_norm": 2.0,
        "large": 2,
        "skipped": 0,
    }
    last = {**dict.fromkeys(MEASURED, 0.5), **measures}
    return [
        {**names, "step": 5, **under_way},
        {**names, "step": 8, **under_way, "steps": 3, "grad_norm": 2.0, "skipped": 1, "large": 1},
        {**names, "outcome": "trained", **last},
    ]


def grid_records() -> list[dict[str, Any]]:
    return list(
        itertools.chain.from_iterable(
            records_of(
                one, seed, w8a8_kl=KL[one][seed], crest=CREST[one][seed], w8a8_change=KL[one][seed]
            )
            for one in (D, C, B, A)
            for seed in (2, 0, 1)
        )
    )


@pytest.fixture
def rows() -> list[dict[str, Any]]:
    return condition_rows(training_runs(grid_records(), GRID), GRID)


def test_training_runs_come_in_the_order_of_the_grid() -> None:
    found = training_runs(grid_records(), GRID)
    assert [(one.condition, one.seed) for one in found] == list(
        itertools.product(make_conditions(GRID), (0, 1, 2))
    )
    assert make_conditions(GRID) == (A, B, C, D)
    assert [record["step"] for record in found[0].curve] == [5, 8]


def test_training_is_weighed_by_steps() -> None:
    (one,) = training_runs(records_of(A, 0), GRID)
    measures = one.measures()
    assert measures["clipped"] == pytest.approx(3 / 8)
    assert measures["grad_norm"] == pytest.approx((5 * 1.0 + 2 * 2.0) / 7)
    assert measures["skipped"] == 1
    assert measures["crest"] == 0.5


def test_rows_have_means_and_differences_to_the_control(rows: list[dict[str, Any]]) -> None:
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
    assert rows[2]["axes"] == ["weight decay", "clipping"]
    assert control["curve"] == {"step": [5, 8], "train_loss": [3.0, 3.0]}


def test_effects_are_means_over_pairs_of_each_seed(rows: list[dict[str, Any]]) -> None:
    found = {(row["factor"], row["level"]): row for row in effects(rows)}
    assert found.keys() == {("weight_decay", 0.001), ("clip", 0.0)}
    decay, clip = found["weight_decay", 0.001], found["clip", 0.0]
    assert (decay["pairs"], clip["pairs"]) == (2, 2)
    # D - A and C - B; then B - A and C - D.
    assert decay["w8a8_kl"]["values"] == [(3 + 3) / 2, (3 + 2.5) / 2, (3 + 3.5) / 2]
    assert clip["w8a8_kl"]["values"] == [(1 + 1) / 2, (1.5 + 1) / 2, (1 + 1.5) / 2]
    assert clip["reference"] == 1.0


def test_correlations_are_taken_seed_by_seed(rows: list[dict[str, Any]]) -> None:
    found = {(row["measure"], row["damage"]): row for row in correlations(rows)}
    crest = found["crest", "w8a8_kl"]
    assert crest["values"] == pytest.approx([1.0, 1.0, 0.8])  # seed 2 has A and B swapped
    assert crest["conditions"] == 4
    assert crest["ci95"] == (pytest.approx(0.6464, abs=1e-4), 1.0)  # Student's reaches 1.22
    assert ("kurtosis", "w8a8_kl") not in found  # the same in all conditions


def test_too_few_conditions_have_no_correlation(rows: list[dict[str, Any]]) -> None:
    assert correlations(rows[:3]) == []


def test_what_diverged_or_is_missing_counts_in_no_mean() -> None:
    records = [*records_of(A, 0, w8a8_kl=1.0), *records_of(A, 1, w8a8_kl=3.0)]
    records += [
        *records_of(B, 0)[:1],
        {**B.to_dict(), "seed": 0, "outcome": "diverged", "why": "x"},
    ]
    records += [*records_of(B, 1, w8a8_kl=7.0), *records_of(C, 0)[:2]]
    a, b, c = condition_rows(training_runs(records, GRID), GRID)
    assert (b["seeds"], b["diverged"], b["why"], c["unfinished"]) == ([1], [0], ["x"], [0])
    assert b["difference"]["w8a8_kl"] == {"seeds": [1], "values": [4.0], "mean": 4.0, "ci95": None}
    assert c["w8a8_kl"] is None
    assert c["difference"]["w8a8_kl"] is None
    told = verdict([a, b, c], effects([a, b, c]), [])
    assert told["diverged"] == (
        "Training diverged: decay 0.1, no clipping, dropout 0, bfloat16 in 1 of 2 seeds. Means "
        "leave these out, which favours them."
    )
    assert "divergence after W8A8 too few seeds to tell, 4,000.000 (no" in told["clipping"]


def test_a_grid_without_its_control_is_summed_up_all_the_same() -> None:
    rows = condition_rows(training_runs(records_of(C, 0), GRID), GRID)
    assert rows[0]["difference"] == {}
    assert effects(rows) == []


def test_verdicts_say_which_way_it_came_out(rows: list[dict[str, Any]]) -> None:
    told = verdict(rows, effects(rows), correlations(rows))
    assert told["weight decay"].startswith(
        "Weight decay 0.001 against weight decay 0.1 (2 pairs): validation loss 0.0000 "
        "(no interval); divergence after W8A8 more, 3,000.000 ["
    )
    assert "W4 by column too few seeds to tell, 0.00 (no interval)" in told["clipping"]
    assert told["W8A8"].startswith("W8A8 raised the mean validation loss by 1 % or more in 4 of 4")
    assert "dropout" not in told  # not varied
    assert "crest 0.93" in told["predictors"]
    assert "loss" not in told  # the same in all conditions


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ((0.001, 0.002, 0.003), "Too small to show degradation: W8A8 raised the validation loss"),
        (
            (-0.02, 0.002, 0.024),
            "Inconclusive: W8A8 raised the mean validation loss by at most 0.2",
        ),
        ((0.002,), "Inconclusive"),
        ((0.1, 0.2, 0.3), "W8A8 raised the mean validation loss by 1 % or more in 1 of 1"),
    ],
)
def test_verdict_needs_interval_below_threshold(changes: tuple[float, ...], words: str) -> None:
    records = itertools.chain.from_iterable(
        records_of(A, seed, w8a8_change=change) for seed, change in enumerate(changes)
    )
    rows = condition_rows(training_runs(records, GRID), GRID)
    assert verdict(rows, [], [])["W8A8"].startswith(words)


def test_damage_that_follows_the_loss_is_said() -> None:
    records = itertools.chain.from_iterable(
        records_of(condition, seed, w8a8_kl=values[seed % 3], loss=9 - values[seed % 3])
        for condition, values in KL.items()
        for seed in range(6)
    )
    config = dataclasses.replace(GRID, seeds=6)
    rows = condition_rows(training_runs(records, config), config)
    told = verdict(rows, effects(rows), correlations(rows))
    assert told["loss"].startswith(
        "Models with a higher loss diverged less (rank correlation after W8A8 "
        "\N{MINUS SIGN}1.00 [\N{MINUS SIGN}1.00, \N{MINUS SIGN}1.00]): "
    )
    assert "predictors" not in told  # nothing else varies


def test_outliers_in_words() -> None:
    none = {"features_6": 0.0, "features_4_2": 2.0, "features_4_sigma": 0.0, "massive": 0.0}
    rows = condition_rows(training_runs(records_of(A, 0, **none), GRID), GRID)
    assert verdict(rows, [], [])["outliers"] == (
        "Outlier features at 6.0: none in any condition; at 4.2: up to 2.0 a model (decay 0.1, "
        "clip 1, dropout 0, bfloat16); beyond the mean by 4 deviations: none in any condition; "
        "massive activations: none in any condition."
    )


def test_a_training_is_a_plain_record() -> None:
    one = TrainingRun(condition=A, seed=0, outcome="unfinished", why="", curve=[], last={})
    assert one.measures()["loss"] is None
