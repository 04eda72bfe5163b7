"""Text classification probe: how well naive Bayes predicts labels from a tokenizer's tokens.

Suitable datasets include FLOTA's arXiv titles and Superbizarre's derivatives. Their authors
fine-tune BERT, whereas this probe fits naive Bayes on token counts. It takes about a second and
measures the information in the tokens themselves, not what a model can learn from them.

Shape suffixes: N texts; C classes; B resamples; T tokens of all texts.
"""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.labeled.cells import MISSING_MARKERS, find_missing_markers, is_missing_cell
from mlscale.core.data.labeled.column_tables import open_column_table
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.source import DataSource, hash_texts
from mlscale.core.errors import UserError
from mlscale.tokenize.evaluation.bootstrap import NUM_RESAMPLES, bootstrap_sums, percentile_interval
from mlscale.tokenize.gold.base import cell_to_text

if TYPE_CHECKING:
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

NUM_FOLDS = 5


@dataclass(frozen=True, slots=True)
class LabeledTexts:
    """Text classification dataset.

    Attributes:
        name: File name without its suffix.
        texts: The N texts.
        label_N: (N,) zero-based class index of each text.
        labels: Class names.
        source: Provenance and hash of the data.
        notes: Assumptions made while reading the file.
    """

    name: str
    texts: tuple[str, ...]
    label_N: NDArray[np.int64]
    labels: tuple[str, ...]
    source: DataSource
    notes: tuple[str, ...] = ()


def read_labeled_datasets(
    files: Sequence[str], columns: ColumnSelection | None = None
) -> list[LabeledTexts]:
    """Read several tables, naming those that share a name by their paths.

    Raises:
        UserError: A table is invalid.
    """
    datasets = {file: read_labeled_texts(file, columns) for file in files}
    name_counts = Counter(dataset.name for dataset in datasets.values())
    return [
        replace(dataset, name=file) if name_counts[dataset.name] > 1 else dataset
        for file, dataset in datasets.items()
    ]


def read_labeled_texts(file: str, columns: ColumnSelection | None = None) -> LabeledTexts:
    """Read a table of texts and their classes. The texts of a pair are joined.

    Raises:
        UserError: A column is missing, or there are too few classes or texts per class.
    """
    path = Path(file)
    rows, notes = _read_rows(path, columns or ColumnSelection())
    if num_incomplete := sum(not all(row) for row in rows):
        notes += (
            f"{path}: skipped {num_incomplete:,} of {len(rows):,} rows without text or label",
        )
        rows = [row for row in rows if all(row)]
    labels, label_N, class_sizes = np.unique(
        [label for _, label in rows], return_inverse=True, return_counts=True
    )
    if len(labels) < 2 or class_sizes.min() < NUM_FOLDS:
        raise UserError(
            f"{path} has {len(labels)} classes, and the smallest has "
            f"{min(class_sizes, default=0)} texts",
            f"provide at least two classes with at least {NUM_FOLDS} texts each",
        )
    texts = tuple(text for text, _ in rows)
    if np.bincount(label_N[np.unique(_find_first_occurrences(texts))]).max() < NUM_FOLDS:
        raise UserError(
            f"{path} has too few distinct texts for {NUM_FOLDS}-fold cross-validation",
            f"provide at least {NUM_FOLDS} distinct texts per class",
        )
    return LabeledTexts(
        name=path.stem,
        texts=texts,
        label_N=label_N.astype(np.int64),
        labels=tuple(labels.tolist()),
        source=DataSource(
            name=path.stem,
            origin=file,
            sha256=hash_texts(f"{label}\t{text}" for text, label in rows),
            hashed="one line per text, with the label and the text separated by a tab",
        ),
        notes=notes,
    )


def _read_rows(
    path: Path, selection: ColumnSelection
) -> tuple[list[tuple[str, str]], tuple[str, ...]]:
    with open_column_table(path, selection, needs_labels=True) as opened:
        table = opened.table
        columns = opened.resolve()
        if columns.is_tagging or len(columns.labels) > 1:
            raise table.error(
                "expected one class per text",
                "choose the columns with --text-column and --label-column",
            )
        indices = list(map(table.names.index, (*columns.labels, *columns.texts)))
        cells = [row for _, row in table.rows(indices)]
    markers = MISSING_MARKERS
    label_markers = find_missing_markers((label for label, *_ in cells), markers)
    rows = []
    for label, *texts in cells:
        present = [cell_to_text(text) for text in texts if not is_missing_cell(text, markers)]
        label_text = "" if is_missing_cell(label, label_markers) else cell_to_text(label)
        rows.append((" ".join(filter(None, present)), label_text))
    notes = (*table.notes, *columns.notes)
    if unused := [
        name for name, role in columns.get_roles(table.names).items() if role == "unused"
    ]:
        notes += (f"{path}: unused columns: {', '.join(map(repr, unused))}",)
    return rows, notes


def compare_classification_f1(
    tokenizers: Sequence[Tokenizer],
    dataset: LabeledTexts,
    *,
    num_resamples: int = NUM_RESAMPLES,
    seed: int = 0,
) -> list[dict[str, Any]]:
    """Compute each tokenizer's macro-F1 and its paired difference from the first tokenizer's."""
    counts = [cross_validate_naive_bayes(tokenizer, dataset, seed=seed) for tokenizer in tokenizers]
    values = [
        float(macro_f1(class_counts.sum(0, keepdims=True).astype(np.float64))[0])
        for class_counts in counts
    ]
    sums_BJ = bootstrap_sums(np.hstack(counts), num_resamples=num_resamples, seed=seed)
    resampled = [macro_f1(part) for part in np.hsplit(sums_BJ, len(counts))]
    return [
        {
            "macro_f1": {
                "value": value,
                "ci95": percentile_interval(value_B, len(dataset.texts)),
                "n": len(dataset.texts),
            },
            "to_first": {
                "value": value - values[0],
                "ci95": percentile_interval(value_B - resampled[0], len(dataset.texts)),
            },
        }
        for value, value_B in zip(values, resampled, strict=True)
    ]


def cross_validate_naive_bayes(
    tokenizer: Tokenizer, dataset: LabeledTexts, *, seed: int = 0
) -> NDArray[np.int64]:
    """Run 5-fold naive Bayes on token counts; return the (N, 2 * C) counts for `macro_f1`."""
    from sklearn.model_selection import PredefinedSplit, cross_val_predict
    from sklearn.naive_bayes import ComplementNB

    folds = PredefinedSplit(assign_folds(dataset, seed))
    predicted_N = cross_val_predict(
        ComplementNB(),
        _build_token_count_matrix(tokenizer, dataset.texts),
        dataset.label_N,
        cv=folds,
    )
    return count_class_matches(dataset.label_N, predicted_N, len(dataset.labels))


def assign_folds(dataset: LabeledTexts, seed: int) -> NDArray[np.int64]:
    """Return each text's (N,) stratified fold. Duplicates share a fold."""
    from sklearn.model_selection import StratifiedKFold

    first_N = _find_first_occurrences(dataset.texts)
    distinct = np.unique(first_N)
    fold_N = np.zeros(len(first_N), np.int64)
    splitter = StratifiedKFold(NUM_FOLDS, shuffle=True, random_state=seed)
    with warnings.catch_warnings():  # a class may have fewer distinct texts than there are folds
        warnings.simplefilter("ignore")
        for fold, (_, indices) in enumerate(splitter.split(distinct, dataset.label_N[distinct])):
            fold_N[distinct[indices]] = fold
    return fold_N[first_N]


def _find_first_occurrences(texts: Sequence[str]) -> NDArray[np.int64]:
    """Return the (N,) index of each text's first occurrence."""
    first: dict[str, int] = {}
    return np.array([first.setdefault(text, index) for index, text in enumerate(texts)])


def _build_token_count_matrix(tokenizer: Tokenizer, texts: Sequence[str]) -> Any:
    """Build the sparse (N, V) matrix of token counts per text, excluding whitespace tokens."""
    from scipy.sparse import csr_array

    ids = [encoding.ids_T for encoding in tokenizer.encode_batch(texts, stream="removed")]
    ids_T = np.concatenate(ids)
    ends_N = np.cumsum([0, *map(len, ids)])
    size = max(tokenizer.vocabulary.values()) + 1
    counts = csr_array((np.ones(len(ids_T)), ids_T, ends_N), shape=(len(texts), size))
    counts.sum_duplicates()
    return counts


def count_class_matches(
    label_N: NDArray[np.int64], predicted_N: NDArray[np.int64], num_classes: int
) -> NDArray[np.int64]:
    """Return each text's (N, 2 * C) contributions to the per-class F1 numerator and denominator.

    The first C columns are twice the true positives; the last C are true plus predicted counts.
    """
    classes = np.arange(num_classes)
    label_NC = label_N[:, None] == classes
    predicted_NC = predicted_N[:, None] == classes
    return np.hstack(
        [2 * (label_NC & predicted_NC), label_NC.astype(np.int64) + predicted_NC]
    ).astype(np.int64)


def macro_f1(sums_BJ: NDArray[np.float64]) -> NDArray[np.float64]:
    """Compute (B,) macro-F1 from (B, 2 * C) sums of `count_class_matches`.

    A class that is neither present nor predicted is excluded, as in scikit-learn.
    """
    hits_BC, all_BC = np.hsplit(sums_BJ, 2)
    f1_BC = np.divide(hits_BC, all_BC, out=np.zeros_like(hits_BC), where=all_BC > 0)
    mean_B: NDArray[np.float64] = f1_BC.sum(1) / (all_BC > 0).sum(1)
    return mean_B
