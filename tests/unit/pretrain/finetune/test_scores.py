from typing import Any

import numpy as np
import pytest
from scipy.stats import pearsonr, spearmanr
from sklearn import metrics

from mlscale.core.data.labeled.base import Example, LabeledDataset, make_labeled_dataset
from mlscale.pretrain.finetune.bag_of_words import predict_bag_of_words
from mlscale.pretrain.finetune.predictions import unpack
from mlscale.pretrain.finetune.scores import compute_metrics


def make_labeled_task(
    labels: list[str], texts: list[str] | None = None, **options: str
) -> LabeledDataset:
    examples = [Example(*fields) for fields in zip(texts or labels, labels, strict=True)]
    return make_labeled_dataset("x", {"train": examples, "dev": examples}, origin="x", **options)  # type: ignore[arg-type]


def compute_scores(*arguments: Any) -> dict[str, float]:
    """Return the metrics, after checking and removing the packed predictions."""
    scores = compute_metrics(*arguments)
    assert unpack(scores.pop("told")) == arguments[2]
    return scores


def test_classification_metrics_match_scikit_learn() -> None:
    rng = np.random.default_rng(0)
    true, predicted = rng.integers(0, 3, 50).tolist(), rng.integers(0, 2, 50).tolist()
    scores = compute_scores(make_labeled_task(["a", "b", "c"]), true, predicted)
    assert scores == {
        "accuracy": metrics.accuracy_score(true, predicted),
        "macro_f1": metrics.f1_score(true, predicted, average="macro", zero_division=0),
        "matthews": metrics.matthews_corrcoef(true, predicted),
    }


def test_binary_classification_reports_f1_of_second_class() -> None:
    # Three positives, two true positives and one false positive: F1 = 2 * 2 / (3 + 3).
    scores = compute_scores(make_labeled_task(["a", "b"]), [1, 1, 1, 0, 0], [1, 1, 0, 1, 0])
    assert scores["f1"] == pytest.approx(2 / 3)
    assert scores["accuracy"] == pytest.approx(3 / 5)


def test_regression_metrics_match_scipy_and_are_zero_for_constant() -> None:
    true, predicted = [1.0, 2.0, 4.0, 8.0], [1.0, 3.0, 2.0, 9.0]
    scores = compute_scores(make_labeled_task(["0.5", "1.5"], kind="number"), true, predicted)
    assert scores["spearman"] == pytest.approx(spearmanr(true, predicted).statistic)
    assert scores["pearson"] == pytest.approx(pearsonr(true, predicted).statistic)
    assert set(
        compute_scores(make_labeled_task(["0.5", "1.5"], kind="number"), true, [1.0] * 4).values()
    ) == {0.0}


def test_span_metrics_count_unseen_tags_as_misses() -> None:
    tagged = make_labeled_task(["B-X O", "O O"], ["a b", "c d"], kind="tags")
    assert tagged.labels == ("B-X", "O")
    scores = compute_scores(tagged, [[0, 1], [-1, 1]], [[0, 1], [0, 1]])
    assert scores == {
        "accuracy": 0.75,
        "span_f1": 0.5,
        "span_precision": 0.5,
        "span_recall": 0.5,
    }


def test_multilabel_metrics_match_hand_computed_values() -> None:
    multilabel = make_labeled_task(["a\nb", "b", "", "c"], kind="labels")
    true = multilabel.targets(multilabel.dev)
    assert true == [[1, 1, 0], [0, 1, 0], [0, 0, 0], [0, 0, 1]]
    predicted = [[1, 0, 0], [0, 1, 0], [0, 0, 0], [0, 1, 0]]
    scores = compute_scores(multilabel, true, predicted)
    # Per-label F1 is 1, 1/2 and 0. Micro F1 is 2 * 2 / (4 + 3). Two texts match exactly.
    assert scores == pytest.approx({"macro_f1": 1 / 2, "micro_f1": 4 / 7, "exact_match": 1 / 2})


def test_bag_of_words_predicts_every_task_type() -> None:
    predict = predict_bag_of_words
    classes = make_labeled_task(["good", "bad"] * 5, ["a fine film", "a dull film"] * 5)
    queries = [Example("dull it is", "?"), Example("so fine", "?")]
    assert predict(classes, classes.train, queries) == [0, 1]
    assert predict(classes, classes.train[:1], queries) == [1, 1]  # only one class in training
    numbers = make_labeled_task(["2.5", "0.5"] * 5, ["fine film", "dull film"] * 5, kind="number")
    low, high = predict(numbers, numbers.train, queries)
    assert low < 1.5 < high
    single = make_labeled_task(["neg", "pos"] * 5, ["unhappy", "rewritable"] * 5)
    assert predict(single, single.train, [Example("unlucky", "?")]) == [0]
    pairs = [
        Example("a b", "same", "a b"),
        Example("a b", "other", "c d"),
        Example("c d", "same", "c d"),
        Example("c d", "other", "a b"),
    ]
    both = make_labeled_dataset("x", {"train": pairs, "dev": pairs}, origin="x")
    assert predict(both, pairs, pairs) == both.targets(pairs)
    multilabel = make_labeled_task(
        ["fun\nlong", "sad\nlong"] * 5, ["a fine film", "a dull film"] * 5, kind="labels"
    )
    assert predict(multilabel, multilabel.train, queries) == [[0, 1, 1], [1, 1, 0]]
    tags = make_labeled_task(["B-X O", "O O"], ["oslo is", "is it"], kind="tags")
    assert predict(tags, tags.train, [Example("it oslo", "?")]) == [[1, 0]]
