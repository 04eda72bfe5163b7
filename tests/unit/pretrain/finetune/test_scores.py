from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from scipy.stats import pearsonr, spearmanr
from sklearn import metrics

from mlscale.core.data.labeled.base import Example, LabeledDataset, TaskType, make_labeled_dataset
from mlscale.pretrain.finetune.bag_of_words import predict_bag_of_words
from mlscale.pretrain.finetune.predictions import unpack
from mlscale.pretrain.finetune.results import build_class_tables
from mlscale.pretrain.finetune.scores import compute_metrics, compute_primary_metric, count_outcomes


def make_labeled_task(
    labels: list[str], texts: list[str] | None = None, **options: str
) -> LabeledDataset:
    examples = [Example(*fields) for fields in zip(texts or labels, labels, strict=True)]
    return make_labeled_dataset(
        "x", {"train": examples, "dev": examples, "test": examples}, origin="x", **options
    )  # type: ignore[arg-type]


def make_split_task(kind: TaskType, train: list[str], dev: list[str]) -> LabeledDataset:
    splits = {"train": train, "dev": dev, "test": dev}
    examples = {name: [Example(label, label) for label in splits[name]] for name in splits}
    return make_labeled_dataset("x", examples, origin="x", kind=kind)  # type: ignore[arg-type]


def compute_from_counts(task: LabeledDataset, metric: str, *labels: list[Any]) -> float:
    """Compute a metric as the bootstrap and the permutation test do."""
    sums_C3 = count_outcomes(task, *labels).sum(0)
    return float(compute_primary_metric(replace(task, primary_metric=metric), sums_C3))


def compute_scores(*arguments: Any) -> dict[str, float]:
    """Return the metrics, after checking and removing the packed predictions."""
    scores = compute_metrics(*arguments)
    assert unpack(scores.pop("predictions")) == arguments[2]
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


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("seed", range(12))
def test_classification_metrics_match_scikit_learn_with_absent_and_unseen_classes(
    seed: int,
) -> None:
    rng = np.random.default_rng(seed)
    train = list("abcde"[: 2 + seed % 4])
    true = rng.choice(rng.choice(list("abcdexy"), 1 + seed // 3), 9).tolist()
    predicted = [name if name in train and rng.random() < 0.8 else train[0] for name in true]
    task = make_split_task("classes", train, true)
    indices = task.targets(task.dev), [train.index(name) for name in predicted]
    expected = {
        "accuracy": metrics.accuracy_score(true, predicted),
        "macro_f1": metrics.f1_score(true, predicted, average="macro"),
        "matthews": metrics.matthews_corrcoef(true, predicted),
    }
    if len(train) == 2:
        expected["f1"] = metrics.f1_score(np.equal(true, "b"), np.equal(predicted, "b"))
    assert compute_scores(task, *indices) == pytest.approx(expected)
    assert {name: compute_from_counts(task, name, *indices) for name in expected} == pytest.approx(
        expected
    )
    tables = build_class_tables(task, {"trained": {0: indices[1]}})
    assert [row["label"] for row in tables["classes"]] == [
        name for name in task.all_labels if name in true + predicted
    ]
    order = [row["label"] for row in tables["classes"]]
    columns = metrics.precision_recall_fscore_support(true, predicted, labels=order, average=None)
    for name, values in zip(("precision", "recall", "f1", "support"), columns, strict=True):
        assert [row[name] for row in tables["classes"]] == pytest.approx(values.tolist())
    matrix = metrics.confusion_matrix(true, predicted, labels=tables["confusion"]["labels"])
    assert tables["confusion"]["counts"]["trained"] == matrix.tolist()


def test_macro_f1_of_perfect_classifier_is_one_if_a_class_has_no_examples() -> None:
    for kind in ("classes", "labels"):
        task = make_split_task(kind, ["a", "b", "c"], ["a", "b"])
        true = task.targets(task.dev)
        assert compute_scores(task, true, true)["macro_f1"] == 1


@pytest.mark.parametrize("seed", range(4))
def test_multilabel_macro_f1_matches_scikit_learn_on_labels_that_occur(seed: int) -> None:
    task = make_split_task("labels", list("abcde"), ["a"])
    true, predicted = (np.random.default_rng(seed).random((2, 4, 5)) < 0.12).astype(int)
    occurring = np.flatnonzero((true | predicted).any(0))
    predicted[:, occurring[0]] = true[:, occurring[0]] = 1
    expected = metrics.f1_score(true, predicted, labels=occurring, average="macro")
    labels = true.tolist(), predicted.tolist()
    assert compute_scores(task, *labels)["macro_f1"] == pytest.approx(expected)
    assert compute_from_counts(task, "macro_f1", *labels) == pytest.approx(expected)


def test_span_metrics_keep_a_span_whole_if_its_inside_tag_is_unseen() -> None:
    # The true spans are X(0, 1), Y(2), Z(3) and X(4). The predicted ones are X(0) and X(4).
    task = make_split_task("tags", ["B-X O"], ["B-X I-X B-Y B-Z B-X"])
    labels = task.targets(task.dev), [[0, 1, 1, 1, 0]]
    scores = compute_scores(task, *labels)
    assert (scores["span_precision"], scores["span_recall"]) == (1 / 2, 1 / 4)
    assert compute_from_counts(task, "span_f1", *labels) == pytest.approx(1 / 3)


def test_bag_of_words_uses_characters_for_text_without_spaces() -> None:
    texts = ["这部电影很好看 2020", "这部电影太糟糕 2020", "演员都很好看", "故事太糟糕了"]
    task = make_labeled_task(["good", "bad"] * 2, texts)
    queries = [Example("画面好看极了", "?"), Example("音乐糟糕透顶", "?")]
    assert predict_bag_of_words(task, task.train, queries) == [1, 0]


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
    tagged = make_split_task("tags", ["B-X O", "O O"], ["B-X O", "B-Y O"])
    assert tagged.labels == ("B-X", "O")
    scores = compute_scores(tagged, tagged.targets(tagged.dev), [[0, 1], [0, 1]])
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
    both = make_labeled_dataset("x", {"train": pairs, "dev": pairs, "test": pairs}, origin="x")
    assert predict(both, pairs, pairs) == both.targets(pairs)
    multilabel = make_labeled_task(
        ["fun\nlong", "sad\nlong"] * 5, ["a fine film", "a dull film"] * 5, kind="labels"
    )
    assert predict(multilabel, multilabel.train, queries) == [[0, 1, 1], [1, 1, 0]]
    tags = make_labeled_task(["B-X O", "O O"], ["oslo is", "is it"], kind="tags")
    assert predict(tags, tags.train, [Example("it oslo", "?")]) == [[1, 0]]
