"""Texts with labels, and how well a tokenizer's pieces tell the labels, without any model of words.

FLOTA's titles of papers and Superbizarre's derived words are such texts. Their authors fine-tune
BERT; here naive Bayes looks at which pieces a text has. It takes a second and says what the pieces
themselves know, not what a model makes of them.

Shape letters: N texts; C classes; B resamples; T tokens of all texts.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.source import Source, hash_texts
from mlscale.core.data.tables import open_table
from mlscale.core.errors import UserError
from mlscale.tokenize.evaluation.bootstrap import NUM_RESAMPLES, interval, resampled_sums
from mlscale.tokenize.gold.base import named_rows

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

NUM_FOLDS = 5
LABEL = "label"
TEXT_COLUMNS = ("text", "derivative")
"""FLOTA's and Superbizarre's."""


@dataclass(frozen=True, slots=True)
class LabelledTexts:
    """Texts of some classes.

    Args:
        name: Of the file, without its ending.
        texts: N texts.
        label_N: (N,) the class of each, from 0 on.
        labels: What the classes are called.
        source: Where they are from.
        notes: What was assumed of the file, in plain words.
    """

    name: str
    texts: tuple[str, ...]
    label_N: NDArray[np.int64]
    labels: tuple[str, ...]
    source: Source
    notes: tuple[str, ...] = ()


def read_labelled(file: str) -> LabelledTexts:
    """Return the texts of a table with a column `label` and one of texts or derived words.

    Raises:
        UserError: The file is of another form, or has too few texts of a class.
    """
    path = Path(file)
    with open_table(path, known=(*TEXT_COLUMNS, LABEL)) as table:
        found = table.places({name: (name,) for name in TEXT_COLUMNS})
    column = next(iter(found), TEXT_COLUMNS[0])
    rows, notes = named_rows(path, (column, LABEL), "a set of labelled texts")
    labels, label_N, times = np.unique(
        [label for _, label in rows], return_inverse=True, return_counts=True
    )
    if len(labels) < 2 or times.min() < NUM_FOLDS:
        raise UserError(
            f"{path} has {len(labels)} classes, the rarest with {min(times, default=0)} texts",
            f"two classes or more, each with {NUM_FOLDS} texts or more",
        )
    texts = tuple(text for text, _ in rows)
    return LabelledTexts(
        name=path.stem,
        texts=texts,
        label_N=label_N.astype(np.int64),
        labels=tuple(labels.tolist()),
        source=Source(
            name=path.stem,
            origin=file,
            version="",
            licence="",
            sha256=hash_texts(f"{label}\t{text}" for text, label in rows),
            hashed="labels and texts, a line each, with tabs between",
        ),
        notes=notes,
    )


def compare_labelled(
    tokenizers: Sequence[Tokenizer],
    labelled: LabelledTexts,
    *,
    num_resamples: int = NUM_RESAMPLES,
    seed: int = 0,
) -> list[dict[str, Any]]:
    """Return the macro-F1 of each tokenizer, and how it differs from the first one's."""
    counts = [judge_labelled(one, labelled, seed=seed) for one in tokenizers]
    values = [float(macro_f1(one.sum(0, keepdims=True).astype(np.float64))[0]) for one in counts]
    sums_BJ = resampled_sums(np.hstack(counts), num_resamples=num_resamples, seed=seed)
    drawn = [macro_f1(part) for part in np.hsplit(sums_BJ, len(counts))]
    return [
        {
            "macro_f1": {"value": value, "ci95": interval(value_B), "n": len(labelled.texts)},
            "to_first": {"value": value - values[0], "ci95": interval(value_B - drawn[0])},
        }
        for value, value_B in zip(values, drawn, strict=True)
    ]


def judge_labelled(
    tokenizer: Tokenizer, labelled: LabelledTexts, *, seed: int = 0
) -> NDArray[np.int64]:
    """Return (N, 2 * C) what `macro_f1` takes, of classes predicted from other texts' pieces.

    Args:
        tokenizer: Any.
        labelled: The texts; each is predicted from four fifths of the others.
        seed: Of the split.
    """
    from sklearn.model_selection import StratifiedKFold, cross_val_predict
    from sklearn.naive_bayes import ComplementNB

    folds = StratifiedKFold(NUM_FOLDS, shuffle=True, random_state=seed)
    predicted_N = cross_val_predict(
        ComplementNB(), _pieces(tokenizer, labelled.texts), labelled.label_N, cv=folds
    )
    return count_classes(labelled.label_N, predicted_N, len(labelled.labels))


def _pieces(tokenizer: Tokenizer, texts: Sequence[str]) -> Any:
    """Return a sparse matrix (N, V) of how often each text has each piece, spaces left out."""
    from scipy.sparse import csr_array

    found = [one.ids_T for one in tokenizer.encode_all(texts, stream="removed")]
    ids_T = np.concatenate(found)
    ends_N = np.cumsum([0, *map(len, found)])
    size = max(tokenizer.vocabulary.values()) + 1
    counts = csr_array((np.ones(len(ids_T)), ids_T, ends_N), shape=(len(texts), size))
    counts.sum_duplicates()
    return counts


def count_classes(
    label_N: NDArray[np.int64], predicted_N: NDArray[np.int64], num_classes: int
) -> NDArray[np.int64]:
    """Return (N, 2 * C) of each text twice its class where that was found, and both classes.

    Args:
        label_N: (N,) classes from 0 on.
        predicted_N: (N,) the predicted ones.
        num_classes: All there are.
    """
    classes = np.arange(num_classes)
    label_NC, predicted_NC = label_N[:, None] == classes, predicted_N[:, None] == classes
    return np.hstack(
        [2 * (label_NC & predicted_NC), label_NC.astype(np.int64) + predicted_NC]
    ).astype(np.int64)


def macro_f1(sums_BJ: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return (B,) the mean F1 of all classes; a class that neither is nor is predicted has 0.

    Args:
        sums_BJ: (B, 2 * C) sums of `count_classes` over texts.
    """
    hits_BC, all_BC = np.hsplit(sums_BJ, 2)
    f1_BC = np.divide(hits_BC, all_BC, out=np.zeros_like(hits_BC), where=all_BC > 0)
    found: NDArray[np.float64] = f1_BC.mean(1)
    return found
