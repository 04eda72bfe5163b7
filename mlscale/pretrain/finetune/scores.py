"""How well labels are predicted, by the measures that each kind of task is judged by.

Counts of each class are kept text by text: sums over any choice of texts give all scores but those
of numbers, so texts can be drawn again and again at little cost, and scores by class.

Shape letters: T texts; C classes, with one more for those that were not learnt from; 3 counts: how
often a class is right, there, predicted; K training runs.
"""

from __future__ import annotations

import itertools
import operator
import warnings
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.pretrain.finetune.predictions import TOLD, pack
from mlscale.pretrain.finetune.tasks.tags import have_spans, span_scores, spans_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from numpy.typing import NDArray

    from mlscale.pretrain.finetune.tasks.base import Kind, Task

    Floats = NDArray[np.float64]
    Ints = NDArray[np.int64]

RIGHT, THERE, GIVEN = 0, 1, 2
UNITS = {
    "accuracy": "share of labels",
    "macro_f1": "mean F1 of classes",
    "micro_f1": "F1 over all labels of all texts",
    "exact_match": "share of texts with all labels right",
    "f1": "F1 of the second class",
    "matthews": "Matthews correlation",
    "spearman": "rank correlation",
    "pearson": "correlation",
    "span_f1": "F1 of whole spans",
    "span_precision": "share of spans predicted",
    "span_recall": "share of spans there are",
}


def classes_of(task: Task) -> tuple[str, ...]:
    """Return what is counted: classes, labels or tags; of spans their kinds."""
    if task.kind == "tags" and have_spans(task.labels):
        return tuple(dict.fromkeys(one[2:] for one in sorted(task.labels) if one != "O"))
    return task.labels


def counts_of(task: Task, true: Sequence[Any], predicted: Sequence[Any]) -> Floats:
    """Return (T, C, 3) counts.

    Args:
        task: Of any kind but "number".
        true: As `Task.targets` gives it.
        predicted: The same, of a model.
    """
    counts_TC3 = np.zeros((len(true), len(classes_of(task)) + 1, 3))
    if task.kind == "labels":
        there_TC, given_TC = np.array(true), np.array(predicted)
        counts_TC3[:, :-1] = np.stack([there_TC & given_TC, there_TC, given_TC], -1)
        return counts_TC3
    if task.kind == "tags" and have_spans(task.labels):
        return _of_spans(task, true, predicted, counts_TC3)
    if task.kind == "tags":
        text_W: Ints = np.repeat(np.arange(len(true)), [len(one) for one in true])
        there_W, given_W = (np.concatenate(one).astype(np.int64) for one in (true, predicted))
    else:
        text_W = np.arange(len(true))
        there_W, given_W = (np.array(one, np.int64) for one in (true, predicted))
    is_right_W = there_W == given_W
    np.add.at(counts_TC3[..., RIGHT], (text_W[is_right_W], there_W[is_right_W]), 1)
    np.add.at(counts_TC3[..., THERE], (text_W, there_W), 1)  # -1, which was not learnt, is the last
    np.add.at(counts_TC3[..., GIVEN], (text_W, given_W), 1)
    return counts_TC3


def _of_spans(
    task: Task, true: Sequence[Any], predicted: Sequence[Any], counts_TC3: Floats
) -> Floats:
    names = dict(enumerate(task.labels)) | {-1: "?-?"}
    places = {name: place for place, name in enumerate(classes_of(task))}
    for text, (one, other) in enumerate(zip(true, predicted, strict=True)):
        there, given = (spans_of([names[tag] for tag in tags]) for tags in (one, other))
        for count, spans in ((RIGHT, there & given), (THERE, there), (GIVEN, given)):
            for span in spans:
                counts_TC3[text, places.get(span.kind, -1), count] += 1
    return counts_TC3


def headline_of(task: Task, sums_xC3: Floats) -> Floats:
    """Return (...) a task's headline, as `scores` has it, of counts (..., C, 3) summed over texts.

    Raises:
        KeyError: It does not follow from counts.
    """
    right_xC, there_xC, given_xC = np.moveaxis(sums_xC3, -1, 0)
    found: Floats = _HEADLINES[task.headline](right_xC, there_xC, given_xC)
    return found


def _share(part: Floats, whole: Floats) -> Floats:
    """Return part / whole, 0 of nothing."""
    found: Floats = np.divide(part, whole, out=np.zeros(np.shape(part)), where=whole > 0)
    return found


def _matthews(right_xC: Floats, there_xC: Floats, given_xC: Floats) -> Floats:
    """Return the correlation of Gorodkin 2004, which scikit-learn has too."""
    num_x = there_xC.sum(-1)
    both_x = right_xC.sum(-1) * num_x - (there_xC * given_xC).sum(-1)
    spread_x = (num_x**2 - (there_xC**2).sum(-1)) * (num_x**2 - (given_xC**2).sum(-1))
    return _share(both_x, np.sqrt(np.maximum(spread_x, 0)))


_HEADLINES: dict[str, Any] = {
    "accuracy": lambda right, there, _: _share(right.sum(-1), there.sum(-1)),
    "macro_f1": lambda right, there, given: _share(2 * right, there + given)[..., :-1].mean(-1),
    "f1": lambda right, there, given: _share(2 * right, there + given)[..., 1],
    "span_f1": lambda right, there, given: _share(2 * right.sum(-1), (there + given).sum(-1)),
    "matthews": _matthews,
}
SUMMED = ("accuracy", "span_f1")
"""Headlines that follow from counts over all classes together."""


def by_class(task: Task, sums_KC3: Floats) -> list[dict[str, Any]]:
    """Return precision, recall and F1 of each class, means over training runs, and how often it is.

    Args:
        task: Names the classes.
        sums_KC3: Counts over all texts of each of K training runs.
    """
    right_KC, there_KC, given_KC = np.moveaxis(sums_KC3, -1, 0)
    measures = {
        "precision": _share(right_KC, given_KC),
        "recall": _share(right_KC, there_KC),
        "f1": _share(2 * right_KC, there_KC + given_KC),
    }
    return [
        {
            "label": name,
            **{measure: float(value_KC[:, place].mean()) for measure, value_KC in measures.items()},
            "support": int(there_KC[0, place]),
        }
        for place, name in enumerate(classes_of(task))
    ]


def confusion(
    task: Task, true: Sequence[int], predicted: Sequence[Sequence[int]]
) -> list[list[float]]:
    """Return of each class how many texts were predicted to be of each, a mean over training runs.

    Args:
        task: Of the kind "classes".
        true: The class of each text; those that were not learnt from are left out.
        predicted: The same of each training run.
    """
    num = len(task.labels)
    counts_CC = np.zeros((num, num))
    for answers in predicted:
        pairs = [(one, other) for one, other in zip(true, answers, strict=True) if one >= 0]
        np.add.at(counts_CC, tuple(np.array(pairs).T), 1)
    found: list[list[float]] = (counts_CC / len(predicted)).tolist()
    return found


def scores(task: Task, true: Sequence[Any], predicted: Sequence[Any]) -> dict[str, Any]:
    """Return every measure of a task's kind, and `predicted`: the answers themselves, packed.

    Scores of texts in another choice, or by class, follow from the answers alone.
    """
    return {**_SCORES[task.kind](task, true, predicted), TOLD: pack(predicted)}


def _of_classes(task: Task, true: Sequence[int], predicted: Sequence[int]) -> dict[str, float]:
    from sklearn.metrics import accuracy_score, f1_score, matthews_corrcoef

    found = {
        "accuracy": accuracy_score(true, predicted),
        "macro_f1": f1_score(
            true, predicted, average="macro", labels=range(len(task.labels)), zero_division=0
        ),
        "matthews": matthews_corrcoef(true, predicted),
    }
    if len(task.labels) == 2:
        found["f1"] = f1_score(true, predicted, pos_label=1, labels=[1], average="macro")
    return {name: float(value) for name, value in found.items()}


def _of_labels(
    _: Task, true: Sequence[Sequence[int]], predicted: Sequence[Sequence[int]]
) -> dict[str, float]:
    from sklearn.metrics import accuracy_score, f1_score

    both = np.array(true), np.array(predicted)
    return {
        "macro_f1": float(f1_score(*both, average="macro", zero_division=0)),
        "micro_f1": float(f1_score(*both, average="micro", zero_division=0)),
        "exact_match": float(accuracy_score(*both)),
    }


def _of_numbers(_: Task, true: Sequence[float], predicted: Sequence[float]) -> dict[str, float]:
    from scipy.stats import pearsonr, spearmanr

    with warnings.catch_warnings():  # of what is constant, as a model is that learnt nothing
        warnings.simplefilter("ignore")
        found = {"spearman": spearmanr(true, predicted), "pearson": pearsonr(true, predicted)}
    known = {name: float(value.statistic) for name, value in found.items()}
    return {name: value if value == value else 0.0 for name, value in known.items()}


def _of_tags(
    task: Task, true: Sequence[Sequence[int]], predicted: Sequence[Sequence[int]]
) -> dict[str, float]:
    names = dict(enumerate(task.labels)) | {-1: "?-?"}
    tags = [[[names[tag] for tag in one] for one in part] for part in (true, predicted)]
    flat = [list(itertools.chain.from_iterable(part)) for part in (true, predicted)]
    accuracy = sum(map(operator.eq, *flat)) / max(1, len(flat[0]))
    found = span_scores(*tags) if have_spans(task.labels) else {}
    return {"accuracy": accuracy, **found}


_SCORES: dict[Kind, Callable[[Task, Sequence[Any], Sequence[Any]], dict[str, float]]] = {
    "classes": _of_classes,
    "number": _of_numbers,
    "tags": _of_tags,
    "labels": _of_labels,
}
