"""Tests of reading parallel text and computing cross-lingual token costs."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from mlscale.core.errors import UserError
from mlscale.tokenize.evaluation.parallel import compute_language_costs, read_parallel_text
from mlscale.tokenize.tokenizer.loading import build_tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS, Vocabulary

if TYPE_CHECKING:
    from pathlib import Path

    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer


def make_char_tokenizer() -> Tokenizer:
    """Build a tokenizer whose tokens are single letters and the space."""
    pieces = (*SPECIAL_TOKENS, " ", *"abcdefghijklmnopqrstuvwxyz")
    vocabulary = Vocabulary(model="bpe", pieces=pieces)
    return build_tokenizer(TokenizerVariant(model="bpe", spaces="prime"), vocabulary)


def write_parallel_files(directory: Path, **texts: str) -> list[str]:
    for language, text in texts.items():
        (directory / language).write_text(text, encoding="utf-8", newline="")
    return [f"{language}={directory / language}" for language in texts]


def test_compute_language_costs_matches_reference_for_two_languages(tmp_path: Path) -> None:
    text = read_parallel_text(
        write_parallel_files(tmp_path, en="a cat\r\n\r\nsat\r\n", de="ein tier\nfehlt\nsitzt\n")
    )
    assert text.languages == ("en", "de")
    assert text.lines == (("a cat", "sat"), ("ein tier", "sitzt"))
    kept = compute_language_costs(make_char_tokenizer(), text, stream="kept", num_resamples=200)
    assert kept.num_tokens == {"en": 8, "de": 13}
    assert kept.parity == {"en": 1, "de": 13 / 8}
    assert kept.bytes_per_token == {"en": 1, "de": 1}
    # Costs 8 and 13: half of the mean difference, 5 / 2, over the mean, 21 / 2.
    assert kept.gini == pytest.approx(5 / 2 / 21)
    # With two lines, a resample has either line twice or each line once.
    assert kept.parity_ci95["de"] == pytest.approx((8 / 5, 5 / 3))
    removed = compute_language_costs(
        make_char_tokenizer(), text, stream="removed", num_resamples=200
    )
    assert removed.num_tokens == {"en": 7, "de": 12}


def test_read_parallel_text_rejects_misaligned_or_invalid_input(tmp_path: Path) -> None:
    specs = write_parallel_files(tmp_path, en="a\nb\n", de="a\nb\nc\n", fr="\n\n")
    with pytest.raises(UserError, match="different numbers of lines: en 2, de 3"):
        read_parallel_text(specs[:2])
    with pytest.raises(UserError, match="at least two languages"):
        read_parallel_text(specs[:1])
    with pytest.raises(UserError, match="no line has text in all"):
        read_parallel_text([specs[0], specs[2]])
    with pytest.raises(UserError, match="expected LANGUAGE=FILE"):
        read_parallel_text(["en.txt"])
