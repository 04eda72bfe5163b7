"""Tests of the naive Bayes classification probe and its macro-F1."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.tokenize.evaluation.classification import (
    assign_folds,
    compare_classification_f1,
    count_class_matches,
    macro_f1,
    read_labeled_datasets,
    read_labeled_texts,
)
from mlscale.tokenize.tokenizer.loading import build_tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS, Vocabulary

if TYPE_CHECKING:
    from pathlib import Path

    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer


def test_macro_f1_matches_scikit_learn() -> None:
    from sklearn.metrics import f1_score

    rng = np.random.default_rng(2)
    label, predicted = rng.integers(0, 4, (2, 50))
    sums = count_class_matches(label, predicted, 4).sum(0, keepdims=True).astype(float)
    assert macro_f1(sums) == pytest.approx([f1_score(label, predicted, average="macro")])


def test_macro_f1_excludes_classes_that_are_absent_from_a_resample() -> None:
    label = np.array([0, 0, 2])
    assert macro_f1(count_class_matches(label, label, 4).sum(0, keepdims=True) * 1.0) == [1]


def test_assign_folds_keeps_duplicate_texts_together(tmp_path: Path) -> None:
    rows = [f"text {index},{index % 2}" for index in range(20)]
    (tmp_path / "x.csv").write_text("\n".join(["text,label", *rows * 3, "unlabeled,"]))
    dataset = read_labeled_texts(str(tmp_path / "x.csv"))
    assert "skipped 1 of 61 rows" in dataset.notes[0]
    fold_N = assign_folds(dataset, seed=0)
    assert (fold_N.reshape(3, 20) == fold_N[:20]).all()
    assert np.bincount(fold_N).tolist() == [12] * 5


def test_read_labeled_datasets_distinguishes_files_with_one_name(tmp_path: Path) -> None:
    files = [tmp_path / "x.csv", tmp_path / "x.tsv"]
    for file in files:
        file.write_text("text,label\n" + "".join(f"a{k},{k % 2}\n" for k in range(10)))
    datasets = read_labeled_datasets(list(map(str, files)))
    assert [dataset.name for dataset in datasets] == list(map(str, files))


def test_read_labeled_texts_rejects_texts_that_would_be_in_every_fold(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text("text,label\n" + "a,0\nb,1\n" * 5)
    with pytest.raises(UserError, match="too few distinct texts"):
        read_labeled_texts(str(tmp_path / "x.csv"))


def make_tokenizer(*pieces: str) -> Tokenizer:
    known = (*SPECIAL_TOKENS, " ", *pieces, *"abcdefghijklmnopqrstuvwxyz")
    variant = TokenizerVariant(model="wordpiece", spaces="prime")
    return build_tokenizer(variant, Vocabulary(model="wordpiece", pieces=known))


def test_classification_f1_is_higher_with_informative_tokens(tmp_path: Path) -> None:
    # Both classes use the same letters, and only one vocabulary has the prefixes as tokens.
    path = tmp_path / "words.csv"
    words = [f"{prefix}{rest},{prefix}" for rest in "abcdefghij" for prefix in ("sub", "bus")]
    path.write_text("\n".join(["derivative,label", *words]), encoding="utf-8")
    dataset = read_labeled_texts(str(path))
    assert (dataset.name, dataset.labels, len(dataset.texts)) == ("words", ("bus", "sub"), 20)
    letters, prefixes = compare_classification_f1(
        [make_tokenizer(), make_tokenizer("sub", "bus")], dataset, num_resamples=100
    )
    assert prefixes["macro_f1"] == {"value": 1, "ci95": (1, 1), "n": 20}
    assert letters["macro_f1"]["value"] < 0.8
    assert letters["to_first"]["value"] == 0
    assert prefixes["to_first"]["value"] == 1 - letters["macro_f1"]["value"]


def test_read_labeled_texts_keeps_literal_quotes_in_tsv(tmp_path: Path) -> None:
    rows = [f'"Good{n}, says he\t1\n"Bad" film{n}\t0' for n in range(9)]
    (tmp_path / "x.tsv").write_text("\n".join(["text\tlabel", *rows]), encoding="utf-8")
    dataset = read_labeled_texts(str(tmp_path / "x.tsv"))
    assert len(dataset.texts) == 18
    assert dataset.texts[:2] == ('"Good0, says he', '"Bad" film0')


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("text,id\na,1\n", "cannot detect the label column"),
        ("id,label\na,1\n", "cannot detect the text column"),
        ("text,label\na,1\nb,2\n", "has 2 classes, and the smallest has 1 texts"),
        ("text,label\n", "has 0 classes, and the smallest has 0 texts"),
    ],
)
def test_read_labeled_texts_rejects_invalid_tables(text: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text(text, encoding="utf-8")
    with pytest.raises(UserError, match=message):
        read_labeled_texts(str(tmp_path / "x.csv"))
