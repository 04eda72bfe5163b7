import pytest

from mlscale.core.data.labeled.base import Example, make_labeled_dataset
from mlscale.pretrain.finetune.predictions import collect_predictions
from mlscale.pretrain.finetune.results import (
    build_class_tables,
    build_model_rows,
    compare_with_baselines,
    describe_baseline_comparison,
)
from mlscale.pretrain.finetune.scores import compute_metrics

TEXTS = [Example(str(index), "ab"[index % 2]) for index in range(80)]
TASK = make_labeled_dataset("x", {"train": TEXTS, "dev": TEXTS}, origin="x")
MODELS = ("trained", "random-start", "bag-of-words")


def make_record(model: str, seed: int, value: float) -> dict[str, object]:
    return {"model": model, "seed": seed, "outcome": "trained", "macro_f1": value}


RECORDS = [
    {"model": "trained", "seed": 0, "epoch": 1, "dev_macro_f1": 0.1},
    make_record("trained", 1, 0.8),
    make_record("trained", 0, 0.7),
    make_record("random-start", 0, 0.5),
    {"model": "random-start", "seed": 1, "outcome": "diverged", "why": "nan"},
    make_record("bag-of-words", 0, 0.6),
]


def test_baseline_differences_are_paired_by_seed() -> None:
    rows = build_model_rows(RECORDS, MODELS)
    assert [row["seeds"] for row in rows] == [[0, 1], [0], [0]]
    assert [row["diverged"] for row in rows] == [[], [1], []]
    assert rows[0]["scores"]["macro_f1"]["mean"] == pytest.approx(0.75)
    random_start, words = compare_with_baselines(TASK, RECORDS, MODELS[1:])
    assert random_start["values"] == pytest.approx([0.2])
    assert words["values"] == pytest.approx(
        [0.1, 0.2]
    )  # its single score is paired with every seed


@pytest.mark.parametrize(
    ("low", "words"),
    [(None, "too few seeds"), (-0.1, "no clear benefit"), (0.1, "beats its baselines")],
)
def test_baseline_verdict_follows_confidence_intervals(low: float | None, words: str) -> None:
    sure = {"baseline": "random-start", "ci95": (0.2, 0.3)}
    other = {"baseline": "bag-of-words", "ci95": None if low is None else (low, 0.4)}
    assert words in describe_baseline_comparison([sure, other])


def make_record_with_errors(model: str, seed: int, num_wrong: int) -> dict[str, object]:
    """Return the record of a model that mispredicts the first `num_wrong` examples."""
    true = TASK.targets(TEXTS)
    predicted = [1 - label if index < num_wrong else label for index, label in enumerate(true)]
    return {
        "model": model,
        "seed": seed,
        "outcome": "trained",
        **compute_metrics(TASK, true, predicted),
    }


@pytest.mark.parametrize(("num_wrong", "words"), [(3, "no clear benefit"), (20, "beats its")])
def test_baseline_verdict_requires_significance_over_examples(num_wrong: int, words: str) -> None:
    records = [make_record_with_errors("trained", seed, 2) for seed in range(3)] + [
        make_record_with_errors(MODELS[2], 0, num_wrong)
    ]
    differences = compare_with_baselines(TASK, records, MODELS[2:])
    assert differences[0]["values"] == pytest.approx([(num_wrong - 2) / 80] * 3, abs=0.001)
    assert words in describe_baseline_comparison(differences)


def test_class_tables_average_over_seeds() -> None:
    predictions = collect_predictions(
        [make_record_with_errors("trained", 0, 2), make_record_with_errors("trained", 1, 0)]
    )
    tables = build_class_tables(TASK, predictions)
    assert [(row["label"], row["recall"], row["support"]) for row in tables["classes"]] == [
        ("a", pytest.approx(79 / 80), 40),
        ("b", pytest.approx(79 / 80), 40),
    ]
    assert tables["confusion"]["counts"]["trained"] == [[39.5, 0.5], [0.5, 39.5]]


def test_baseline_verdict_is_empty_without_baselines() -> None:
    assert describe_baseline_comparison([]) == ""
