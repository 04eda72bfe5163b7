"""Count-based metrics, and bootstrap and permutation tests over evaluation examples."""

import numpy as np
import pytest
from scipy.stats import binomtest, spearmanr
from sklearn.metrics import precision_recall_fscore_support

from mlscale.core.data.labeled.base import Example, LabeledDataset, TaskType, make_labeled_dataset
from mlscale.pretrain.finetune.comparison import (
    ResamplingResult,
    _PairedRanks,
    compute_example_statistics,
    resample_difference,
)
from mlscale.pretrain.finetune.scores import (
    compute_class_metrics,
    compute_confusion_matrix,
    compute_metrics,
    compute_primary_metric,
    count_outcomes,
)


def make_labeled_task(
    kind: TaskType, labels: list[str], metric: str | None = None
) -> LabeledDataset:
    examples = [Example(str(index), label) for index, label in enumerate(labels)]
    return make_labeled_dataset(
        "x",
        {"train": examples, "dev": examples, "test": examples},
        origin="x",
        kind=kind,
        primary_metric=metric,
    )


def sample_predictions(task: LabeledDataset, num: int, rng: np.random.Generator) -> list[object]:
    """Sample random predictions for texts of three words."""
    if task.kind == "labels":
        return rng.integers(0, 2, (num, len(task.labels))).tolist()
    shape = (num, 3) if task.kind == "tags" else num
    return rng.integers(0, len(task.labels), shape).tolist()


def compare_runs(
    task: LabeledDataset, first: list[object], second: list[object]
) -> ResamplingResult:
    """Resample the difference between two runs' predictions."""
    return resample_difference(
        task,
        task.dev,
        [compute_example_statistics(task, task.dev, first)],
        [compute_example_statistics(task, task.dev, second)],
    )


@pytest.mark.parametrize(
    ("kind", "labels", "headline"),
    [
        ("classes", ["a", "b", "c"], "macro_f1"),
        ("classes", ["a", "b", "c"], "matthews"),
        ("classes", ["a", "b"], "f1"),
        ("classes", ["a", "b"], "accuracy"),
        ("labels", ["a\nb", "c"], "macro_f1"),
        ("tags", ["B-X I-X O B-Y"], "span_f1"),
        ("tags", ["N V"], "accuracy"),
    ],
)
def test_primary_metric_from_counts_matches_direct_computation(
    kind: TaskType, labels: list[str], headline: str
) -> None:
    task, rng = make_labeled_task(kind, labels, headline), np.random.default_rng(0)
    true, predicted = sample_predictions(task, 40, rng), sample_predictions(task, 40, rng)
    value = compute_primary_metric(task, count_outcomes(task, true, predicted).sum(0))
    assert float(value) == pytest.approx(compute_metrics(task, true, predicted)[headline])


def test_class_metrics_match_scikit_learn() -> None:
    task, rng = make_labeled_task("classes", ["a", "b", "c"]), np.random.default_rng(0)
    true, predicted = rng.integers(0, 3, 50).tolist(), rng.integers(0, 3, 50).tolist()
    rows = compute_class_metrics(task, count_outcomes(task, true, predicted).sum(0)[None])
    expected = precision_recall_fscore_support(true, predicted, average=None)
    for name, values in zip(("precision", "recall", "f1", "support"), expected, strict=True):
        assert [row[name] for row in rows] == pytest.approx(values.tolist())
    assert compute_confusion_matrix(
        make_labeled_task("classes", ["a", "b"]), [0, 0, 1], [[0, 1, 1], [0, 0, 1]]
    ) == [
        [1.5, 0.5],
        [0.0, 1.0],
    ]


def test_span_metrics_are_grouped_by_entity_type() -> None:
    task = make_labeled_task("tags", ["B-X I-X O B-Y"])  # B-X, B-Y, I-X, O
    rows = compute_class_metrics(task, count_outcomes(task, [[0, 2, 1]], [[0, 2, 0]]).sum(0)[None])
    assert [(row["label"], row["recall"], row["support"]) for row in rows] == [
        ("X", 1.0, 1),
        ("Y", 0.0, 1),
    ]


@pytest.mark.parametrize(("num_better", "num_worse"), [(1, 0), (12, 2)])
def test_resampling_matches_analytic_variance_and_mcnemar_test(
    num_better: int, num_worse: int
) -> None:
    task = make_labeled_task("classes", ["a", "b"] * 40, "accuracy")
    true = np.array(task.targets(task.dev))
    index = np.arange(80)
    first = np.where(index < num_worse, 1 - true, true)
    second = np.where(index >= 80 - num_better, 1 - true, true)
    result = compare_runs(task, first.tolist(), second.tolist())
    difference = (first == true).astype(float) - (second == true)
    assert result.variance == pytest.approx(difference.var() / 80, rel=0.15)
    mcnemar = binomtest(num_better, num_better + num_worse).pvalue
    assert result.p == pytest.approx(mcnemar, abs=0.01)


def test_bootstrap_spearman_matches_scipy_on_repeated_examples() -> None:
    true, predicted = [1.0, 2.0, 2.0, 5.0, 4.0], [0.3, 0.1, 0.5, 0.5, 0.9]
    repeats = np.array([2, 0, 1, 1, 1])
    # The second model predicts a constant, whose correlation counts as 0.
    pair = _PairedRanks(true, [np.array(predicted)], [np.ones(5)])
    expected = spearmanr(np.repeat(true, repeats), np.repeat(predicted, repeats)).statistic
    assert pair.bootstrap_differences(repeats[None]) == pytest.approx(expected)


def test_resampling_detects_spearman_difference() -> None:
    rng = np.random.default_rng(0)
    true = rng.normal(size=100)
    task = make_labeled_task("number", [str(value) for value in true])
    close, far = (10 * (true + rng.normal(size=100) * noise) for noise in (0.3, 3.0))
    result = compare_runs(task, close.tolist(), far.tolist())
    assert result.p < 0.01
    assert 0.05 < result.variance**0.5 < 0.2  # (1 - r^2) / sqrt(100) of the weaker one is 0.09
    assert compare_runs(task, far.tolist(), far.tolist()).p == 1.0
