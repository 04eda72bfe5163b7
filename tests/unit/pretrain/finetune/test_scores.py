from typing import Any

import numpy as np
import pytest
from scipy.stats import pearsonr, spearmanr
from sklearn import metrics

from mlscale.pretrain.finetune.bag_of_words import predict_bag_of_words
from mlscale.pretrain.finetune.predictions import unpack
from mlscale.pretrain.finetune.scores import compute_metrics
from mlscale.pretrain.finetune.tasks.base import Example, Task, make_task


def task(labels: list[str], texts: list[str] | None = None, **options: str) -> Task:
    examples = [Example(*one) for one in zip(texts or labels, labels, strict=True)]
    return make_task("x", {"train": examples, "dev": examples}, origin="x", **options)  # type: ignore[arg-type]


def measures(*given: Any) -> dict[str, float]:
    """Return scores without the answers that come with them."""
    found = compute_metrics(*given)
    assert unpack(found.pop("told")) == given[2]
    return found


def test_scores_of_classes_are_scikit_learns() -> None:
    rng = np.random.default_rng(0)
    true, told = rng.integers(0, 3, 50).tolist(), rng.integers(0, 2, 50).tolist()
    found = measures(task(["a", "b", "c"]), true, told)
    assert found == {
        "accuracy": metrics.accuracy_score(true, told),
        "macro_f1": metrics.f1_score(true, told, average="macro", zero_division=0),
        "matthews": metrics.matthews_corrcoef(true, told),
    }


def test_two_classes_also_have_the_f1_of_the_second() -> None:
    # Three of class 1, two of them told, and one told that is none: 2 * 2 / (3 + 3).
    found = measures(task(["a", "b"]), [1, 1, 1, 0, 0], [1, 1, 0, 1, 0])
    assert found["f1"] == pytest.approx(2 / 3)
    assert found["accuracy"] == pytest.approx(3 / 5)


def test_scores_of_numbers_are_scipys_and_nought_of_a_constant() -> None:
    true, told = [1.0, 2.0, 4.0, 8.0], [1.0, 3.0, 2.0, 9.0]
    found = measures(task(["0.5", "1.5"], kind="number"), true, told)
    assert found["spearman"] == pytest.approx(spearmanr(true, told).statistic)
    assert found["pearson"] == pytest.approx(pearsonr(true, told).statistic)
    assert set(measures(task(["0.5", "1.5"], kind="number"), true, [1.0] * 4).values()) == {0.0}


def test_tags_are_scored_by_spans_and_tags_not_learnt_are_missed() -> None:
    tagged = task(["B-X O", "O O"], ["a b", "c d"], kind="tags")
    assert tagged.labels == ("B-X", "O")
    found = measures(tagged, [[0, 1], [-1, 1]], [[0, 1], [0, 1]])
    assert found == {
        "accuracy": 0.75,
        "span_f1": 0.5,
        "span_precision": 0.5,
        "span_recall": 0.5,
    }


def test_several_labels_a_text_are_scored_as_scikit_learn_does() -> None:
    several = task(["a\nb", "b", "", "c"], kind="labels")
    true = several.targets(several.dev)
    assert true == [[1, 1, 0], [0, 1, 0], [0, 0, 0], [0, 0, 1]]
    told = [[1, 0, 0], [0, 1, 0], [0, 0, 0], [0, 1, 0]]
    found = measures(several, true, told)
    # F1 of a, b and c: 1, 1/2 and 0; all together 2 of 4 and 3; the middle two texts are right.
    assert found == pytest.approx({"macro_f1": 1 / 2, "micro_f1": 4 / 7, "exact_match": 1 / 2})


def test_words_alone_tell_what_they_can() -> None:
    told = predict_bag_of_words
    classes = task(["good", "bad"] * 5, ["a fine film", "a dull film"] * 5)
    asked = [Example("dull it is", "?"), Example("so fine", "?")]
    assert told(classes, classes.train, asked) == [0, 1]
    assert told(classes, classes.train[:1], asked) == [1, 1]  # a single class to learn from
    numbers = task(["2.5", "0.5"] * 5, ["fine film", "dull film"] * 5, kind="number")
    low, high = told(numbers, numbers.train, asked)
    assert low < 1.5 < high
    single = task(["neg", "pos"] * 5, ["unhappy", "rewritable"] * 5)
    assert told(single, single.train, [Example("unlucky", "?")]) == [0]
    pairs = [
        Example("a b", "same", "a b"),
        Example("a b", "other", "c d"),
        Example("c d", "same", "c d"),
        Example("c d", "other", "a b"),
    ]
    both = make_task("x", {"train": pairs, "dev": pairs}, origin="x")
    assert told(both, pairs, pairs) == both.targets(pairs)
    several = task(
        ["fun\nlong", "sad\nlong"] * 5, ["a fine film", "a dull film"] * 5, kind="labels"
    )
    assert told(several, several.train, asked) == [[0, 1, 1], [1, 1, 0]]
    tags = task(["B-X O", "O O"], ["oslo is", "is it"], kind="tags")
    assert told(tags, tags.train, [Example("it oslo", "?")]) == [[1, 0]]
