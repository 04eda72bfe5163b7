"""Tests for the default calibration text."""

from __future__ import annotations

import hashlib
import sys

import pytest

from mlscale.core.errors import UserError
from mlscale.quant.calibration.mixed_text import load_mixed_text
from mlscale.quant.calibration.text import extract_prose_paragraphs, load_default_text

SENTENCES = 'The *first* word of this "paragraph" is followed by many others. ' * 4


def test_extract_prose_strips_markup_and_line_breaks() -> None:
    page = f"Title\n*****\n\n   {SENTENCES.replace(' many', chr(10) + '   many')}\n"
    clean = ("The first word of this paragraph is followed by many others. " * 4).strip()
    assert extract_prose_paragraphs(page) == [clean]


@pytest.mark.parametrize(
    "text",
    [
        "Too short to be kept.",
        SENTENCES + "Ends with a colon:",
        SENTENCES.lower(),
        "".join(f"A{number} = [{number}, {number}]; " for number in range(40)) + ".",
        "",
    ],
)
def test_extract_prose_skips_non_prose_paragraphs(text: str) -> None:
    assert extract_prose_paragraphs(text) == []


def test_default_text_is_long_deterministic_prose() -> None:
    text, source = load_default_text()
    assert len(text.split()) > 10_000
    assert sum(char.isalpha() or char.isspace() for char in text) / len(text) > 0.93
    assert source.sha256 == hashlib.sha256(text.encode()).hexdigest()
    assert (text, source) == load_default_text()


def test_default_text_has_no_duplicate_paragraphs() -> None:
    text, _ = load_default_text()
    paragraphs = text.split("\n\n")
    assert len(paragraphs) == len(set(paragraphs)) > 200


def test_default_text_fails_without_pydoc_data(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pydoc_data.topics", None)
    with pytest.raises(UserError, match="pydoc_data"):
        load_default_text()


def test_mixed_text_shares_no_paragraph_with_the_default_text() -> None:
    text, source = load_mixed_text()
    assert (text, source) == load_mixed_text()
    assert len(text) > 200_000
    assert not set(text.split("\n\n")) & set(load_default_text()[0].split("\n\n"))
