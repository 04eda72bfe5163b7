"""A difference between models holds over texts only where enough of them say so."""

import numpy as np
import pytest
from scipy.stats import binomtest, spearmanr
from sklearn.metrics import precision_recall_fscore_support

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
from mlscale.pretrain.finetune.tasks.base import Example, Task, TaskType, make_task


def make(kind: TaskType, labels: list[str], headline: str | None = None) -> Task:
    examples = [Example(str(place), label) for place, label in enumerate(labels)]
    return make_task(
        "x", {"train": examples, "dev": examples}, origin="x", kind=kind, primary_metric=headline
    )


def answers(task: Task, num: int, rng: np.random.Generator) -> list[object]:
    """Return random answers to texts of three words."""
    if task.kind == "labels":
        return rng.integers(0, 2, (num, len(task.labels))).tolist()
    shape = (num, 3) if task.kind == "tags" else num
    return rng.integers(0, len(task.labels), shape).tolist()


def compared(task: Task, mine: list[object], others: list[object]) -> ResamplingResult:
    """Return how the difference between two trainings varies with the texts."""
    return resample_difference(
        task,
        task.dev,
        [compute_example_statistics(task, task.dev, mine)],
        [compute_example_statistics(task, task.dev, others)],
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
def test_counts_lead_to_the_scores(kind: TaskType, labels: list[str], headline: str) -> None:
    task, rng = make(kind, labels, headline), np.random.default_rng(0)
    true, told = answers(task, 40, rng), answers(task, 40, rng)
    if kind != "labels":
        true[0] = [-1, -1, -1] if kind == "tags" else -1  # not learnt from
    found = compute_primary_metric(task, count_outcomes(task, true, told).sum(0))
    assert float(found) == pytest.approx(compute_metrics(task, true, told)[headline])


def test_scores_by_class_are_scikit_learns() -> None:
    task, rng = make("classes", ["a", "b", "c"]), np.random.default_rng(0)
    true, told = rng.integers(0, 3, 50).tolist(), rng.integers(0, 3, 50).tolist()
    rows = compute_class_metrics(task, count_outcomes(task, true, told).sum(0)[None])
    wanted = precision_recall_fscore_support(true, told)
    for name, values in zip(("precision", "recall", "f1", "support"), wanted, strict=True):
        assert [row[name] for row in rows] == pytest.approx(values.tolist())
    assert compute_confusion_matrix(
        make("classes", ["a", "b"]), [0, 0, 1, -1], [[0, 1, 1, 0], [0, 0, 1, 0]]
    ) == [
        [1.5, 0.5],
        [0.0, 1.0],
    ]


def test_scores_of_spans_are_by_their_kind() -> None:
    task = make("tags", ["B-X I-X O B-Y"])  # B-X, B-Y, I-X, O
    rows = compute_class_metrics(task, count_outcomes(task, [[0, 2, 1]], [[0, 2, 0]]).sum(0)[None])
    assert [(row["label"], row["recall"], row["support"]) for row in rows] == [
        ("X", 1.0, 1),
        ("Y", 0.0, 1),
    ]


@pytest.mark.parametrize(("num_better", "num_worse"), [(1, 0), (12, 2)])
def test_a_difference_varies_with_texts_as_theory_says(num_better: int, num_worse: int) -> None:
    task = make("classes", ["a", "b"] * 40, "accuracy")
    true = np.array(task.targets(task.dev))
    place = np.arange(80)
    mine = np.where(place < num_worse, 1 - true, true)
    others = np.where(place >= 80 - num_better, 1 - true, true)
    found = compared(task, mine.tolist(), others.tolist())
    difference = (mine == true).astype(float) - (others == true)
    assert found.variance == pytest.approx(difference.var() / 80, rel=0.15)
    mcnemar = binomtest(num_better, num_better + num_worse).pvalue
    assert found.p == pytest.approx(mcnemar, abs=0.01)


def test_ranks_are_those_of_texts_drawn_several_times() -> None:
    true, told = [1.0, 2.0, 2.0, 5.0, 4.0], [0.3, 0.1, 0.5, 0.5, 0.9]
    times = np.array([2, 0, 1, 1, 1])
    pair = _PairedRanks(
        true, [np.array(told)], [np.ones(5)]
    )  # the other model tells nothing, which counts as 0
    wanted = spearmanr(np.repeat(true, times), np.repeat(told, times)).statistic
    assert pair.bootstrap_differences(times[None]) == pytest.approx(wanted)


def test_rank_correlations_are_compared_over_texts() -> None:
    rng = np.random.default_rng(0)
    true = rng.normal(size=100)
    task = make("number", [str(one) for one in true])
    close, far = (10 * (true + rng.normal(size=100) * noise) for noise in (0.3, 3.0))
    found = compared(task, close.tolist(), far.tolist())
    assert found.p < 0.01
    assert 0.05 < found.variance**0.5 < 0.2  # (1 - r^2) / sqrt(100) of the weaker one is 0.09
    assert compared(task, far.tolist(), far.tolist()).p == 1.0
