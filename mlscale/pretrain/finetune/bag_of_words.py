"""The baseline that needs neither the order of words nor pre-training."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.pretrain.finetune.tasks.base import Example, Task

WORD = r"(?u)\w+|[^\w\s]"
PENALTY, MOST_STEPS = 10.0, 1_000
"""Of the linear model: the inverse of its penalty on weights, and how long it is fitted."""


def predict_by_words(task: Task, train: Sequence[Example], asked: Sequence[Example]) -> list[Any]:
    """Return labels of texts, in the form of `Task.targets`.

    Classes, labels and numbers are predicted by a linear model of which words a text has, weighted
    by rarity; of single words, of which letters in a row. Of two texts those in both count apart.
    Tags are those that a word has most often.
    """
    if task.kind == "tags":
        return _most_frequent_tags(task, train, asked)
    from sklearn.linear_model import LogisticRegression, Ridge

    x_train, x_asked = _features(train, asked)
    if task.kind == "number":
        numbers: list[float] = Ridge().fit(x_train, task.targets(train)).predict(x_asked).tolist()
        return numbers
    known = task.targets(train)
    if task.kind == "labels":
        return _each_label(x_train, known, x_asked)
    if len(set(known)) == 1:
        return known[:1] * len(asked)
    model = LogisticRegression(C=PENALTY, max_iter=MOST_STEPS).fit(x_train, known)
    classes: list[int] = model.predict(x_asked).tolist()
    return classes


def _each_label(x_train: Any, known: list[list[int]], x_asked: Any) -> list[list[int]]:
    """Return which labels texts have, each predicted by a model of its own."""
    from sklearn.linear_model import LogisticRegression

    predicted = []
    for owned in zip(*known, strict=True):  # by text
        if len(set(owned)) == 1:
            predicted.append([owned[0]] * x_asked.shape[0])
        else:
            model = LogisticRegression(C=PENALTY, max_iter=MOST_STEPS).fit(x_train, owned)
            predicted.append(model.predict(x_asked).tolist())
    return [list(one) for one in zip(*predicted, strict=True)]


def _features(train: Sequence[Example], asked: Sequence[Example]) -> tuple[Any, Any]:
    from scipy.sparse import hstack
    from sklearn.feature_extraction.text import TfidfVectorizer

    are_words = not any(" " in one.text for one in train)
    counter = (
        TfidfVectorizer(analyzer="char_wb", ngram_range=(2, 5), sublinear_tf=True)
        if are_words
        else TfidfVectorizer(token_pattern=WORD, sublinear_tf=True)
    )
    counter.fit([text for one in train for text in (one.text, one.pair or "")])

    def features(examples: Sequence[Example]) -> Any:
        first = counter.transform([one.text for one in examples])
        if all(one.pair is None for one in examples):
            return first
        second = counter.transform([one.pair or "" for one in examples])
        return hstack([first, second, first.multiply(second)]).tocsr()

    return features(train), features(asked)


def _most_frequent_tags(
    task: Task, train: Sequence[Example], asked: Sequence[Example]
) -> list[list[int]]:
    times: defaultdict[str, Counter[int]] = defaultdict(Counter)
    every: Counter[int] = Counter()
    for one, tags in zip(train, task.targets(train), strict=True):
        for word, tag in zip(one.text.split(" "), tags, strict=True):
            times[word][tag] += 1
            every[tag] += 1
    usual = every.most_common(1)[0][0]
    best = {word: found.most_common(1)[0][0] for word, found in times.items()}
    return [[best.get(word, usual) for word in one.text.split(" ")] for one in asked]
