"""The default text is prose, and the same every time."""

from __future__ import annotations

import hashlib
import sys

import pytest

from mlscale.core.errors import UserError
from mlscale.quant.calibration.text import extract_prose_paragraphs, prose

SENTENCES = 'The *first* word of this "paragraph" is followed by many others. ' * 4


def test_paragraphs_lose_their_marks_and_line_ends() -> None:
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
def test_what_is_no_prose_is_left_out(text: str) -> None:
    assert extract_prose_paragraphs(text) == []


def test_the_text_is_long_and_mostly_words() -> None:
    text, source = prose()
    assert len(text.split()) > 10_000
    assert sum(one.isalpha() or one.isspace() for one in text) / len(text) > 0.93
    assert source.sha256 == hashlib.sha256(text.encode()).hexdigest()
    assert (text, source) == prose()


def test_no_paragraph_comes_twice() -> None:
    text, _ = prose()
    found = text.split("\n\n")
    assert len(found) == len(set(found)) > 200


def test_a_python_without_its_reference_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pydoc_data.topics", None)
    with pytest.raises(UserError, match="came without pydoc_data"):
        prose()
