"""Labels told from pieces: macro-F1 against scikit-learn's, and pieces that give labels away."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.tokenize.evaluation.classification import (
    compare_classification_f1,
    count_class_matches,
    macro_f1,
    read_labeled_texts,
)
from mlscale.tokenize.tokenizer.loading import tokenizer_from
from mlscale.tokenize.tokenizer.variants import Variant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS, Vocabulary

if TYPE_CHECKING:
    from pathlib import Path

    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer


def test_macro_f1_is_that_of_scikit_learn() -> None:
    from sklearn.metrics import f1_score

    rng = np.random.default_rng(2)
    label, predicted = rng.integers(0, 4, (2, 50))
    sums = count_class_matches(label, predicted, 4).sum(0, keepdims=True).astype(float)
    assert macro_f1(sums) == pytest.approx([f1_score(label, predicted, average="macro")])


def tokenizer(*pieces: str) -> Tokenizer:
    known = (*SPECIAL_TOKENS, " ", *pieces, *"abcdefghijklmnopqrstuvwxyz")
    variant = Variant(model="wordpiece", spaces="prime")
    return tokenizer_from(variant, Vocabulary(model="wordpiece", pieces=known))


def test_pieces_that_mean_something_tell_labels(tmp_path: Path) -> None:
    # Letters are the same in both classes, and only one vocabulary has the prefixes whole.
    path = tmp_path / "words.csv"
    words = [f"{prefix}{rest},{prefix}" for rest in "abcdefghij" for prefix in ("sub", "bus")]
    path.write_text("\n".join(["derivative,label", *words]), encoding="utf-8")
    labelled = read_labeled_texts(str(path))
    assert (labelled.name, labelled.labels, len(labelled.texts)) == ("words", ("bus", "sub"), 20)
    letters, prefixes = compare_classification_f1(
        [tokenizer(), tokenizer("sub", "bus")], labelled, num_resamples=100
    )
    assert prefixes["macro_f1"] == {"value": 1, "ci95": (1, 1), "n": 20}
    assert letters["macro_f1"]["value"] < 0.8
    assert letters["to_first"]["value"] == 0
    assert prefixes["to_first"]["value"] == 1 - letters["macro_f1"]["value"]


def test_quotes_between_tabs_are_letters(tmp_path: Path) -> None:
    rows = [f'"Good{n}, says he\t1\n"Bad" film{n}\t0' for n in range(9)]
    (tmp_path / "x.tsv").write_text("\n".join(["text\tlabel", *rows]), encoding="utf-8")
    labelled = read_labeled_texts(str(tmp_path / "x.tsv"))
    assert len(labelled.texts) == 18
    assert labelled.texts[:2] == ('"Good0, says he', '"Bad" film0')


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("text,score\na,1\n", "has no column 'label'"),
        ("word,label\na,1\n", "has no column 'text'"),
        ("text,label\na,1\nb,2\n", "has 2 classes, the rarest with 1 texts"),
        ("text,label\n", "has 0 classes, the rarest with 0 texts"),
    ],
)
def test_other_tables_are_refused(text: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text(text, encoding="utf-8")
    with pytest.raises(UserError, match=message):
        read_labeled_texts(str(tmp_path / "x.csv"))
