import pytest

from mlscale.pretrain.finetune.predictions import collect_predictions
from mlscale.pretrain.finetune.results import (
    build_class_tables,
    build_model_rows,
    compare_with_baselines,
    describe_baseline_comparison,
)
from mlscale.pretrain.finetune.scores import compute_metrics
from mlscale.pretrain.finetune.tasks.base import Example, make_task

TEXTS = [Example(str(place), "ab"[place % 2]) for place in range(80)]
TASK = make_task("x", {"train": TEXTS, "dev": TEXTS}, origin="x")
MODELS = ("trained", "random-start", "bag-of-words")


def record(model: str, seed: int, value: float) -> dict[str, object]:
    return {"model": model, "seed": seed, "outcome": "trained", "macro_f1": value}


RECORDS = [
    {"model": "trained", "seed": 0, "epoch": 1, "dev_macro_f1": 0.1},
    record("trained", 1, 0.8),
    record("trained", 0, 0.7),
    record("random-start", 0, 0.5),
    {"model": "random-start", "seed": 1, "outcome": "diverged", "why": "nan"},
    record("bag-of-words", 0, 0.6),
]


def test_scores_are_over_seeds_and_differences_seed_by_seed() -> None:
    rows = build_model_rows(RECORDS, MODELS)
    assert [row["seeds"] for row in rows] == [[0, 1], [0], [0]]
    assert [row["diverged"] for row in rows] == [[], [1], []]
    assert rows[0]["scores"]["macro_f1"]["mean"] == pytest.approx(0.75)
    random_start, words = compare_with_baselines(TASK, RECORDS, MODELS[1:])
    assert random_start["values"] == pytest.approx([0.2])
    assert words["values"] == pytest.approx([0.1, 0.2])  # its one value stands for every seed


@pytest.mark.parametrize(
    ("low", "words"),
    [(None, "too few seeds"), (-0.1, "cannot discriminate"), (0.1, "beats its baselines")],
)
def test_the_verdict_follows_from_the_intervals(low: float | None, words: str) -> None:
    sure = {"floor": "random-start", "ci95": (0.2, 0.3)}
    other = {"floor": "bag-of-words", "ci95": None if low is None else (low, 0.4)}
    assert words in describe_baseline_comparison([sure, other])


def tuned(model: str, seed: int, num_wrong: int) -> dict[str, object]:
    """Return the record of a model that is wrong on the first texts."""
    true = TASK.targets(TEXTS)
    told = [1 - one if place < num_wrong else one for place, one in enumerate(true)]
    return {"model": model, "seed": seed, "outcome": "trained", **compute_metrics(TASK, true, told)}


@pytest.mark.parametrize(("num_wrong", "words"), [(3, "cannot discriminate"), (20, "beats its")])
def test_one_text_more_that_is_right_beats_nothing(num_wrong: int, words: str) -> None:
    records = [tuned("trained", seed, 2) for seed in range(3)] + [tuned(MODELS[2], 0, num_wrong)]
    found = compare_with_baselines(TASK, records, MODELS[2:])
    assert found[0]["values"] == pytest.approx([(num_wrong - 2) / 80] * 3, abs=0.001)
    assert words in describe_baseline_comparison(found)


def test_tables_by_class_are_means_over_seeds() -> None:
    told = collect_predictions([tuned("trained", 0, 2), tuned("trained", 1, 0)])
    found = build_class_tables(TASK, told)
    assert [(row["label"], row["recall"], row["support"]) for row in found["classes"]] == [
        ("a", pytest.approx(79 / 80), 40),
        ("b", pytest.approx(79 / 80), 40),
    ]
    assert found["confusion"]["counts"]["trained"] == [[39.5, 0.5], [0.5, 39.5]]


def test_without_baselines_there_is_no_verdict() -> None:
    assert describe_baseline_comparison([]) == ""
