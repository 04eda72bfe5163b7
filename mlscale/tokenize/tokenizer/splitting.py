"""Where words end: the patterns that all variants share, for text and for one chunk of it.

A chunk is what lies between whitespace. A chunk is made of words (letters, marks, digits,
connectors such as the underscore) and of runs of anything else, here called punctuation.
Whitespace is what `str.split` splits at, spelt out, so that counting words in Python and cutting
text in `tokenizers` agree.
"""

from __future__ import annotations

import re
from functools import cache
from typing import TYPE_CHECKING, Literal

from tokenizers import Regex, pre_tokenizers

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from tokenizers.pre_tokenizers import PreTokenizer

Spaces = Literal["default", "prime", "removed"]

MARKER = "\u2581"
"""In front of a word of the default forms of BPE and Unigram."""

CONTINUATION = "##"
"""In front of a piece that continues a word, in the default form of WordPiece."""

BYTE_SPACE = "\u0120"
"""What the space is among the letters that stand for bytes."""

WHITESPACE = "".join(chr(code) for code in range(0x110000) if chr(code).isspace())
_WHITE = "".join(f"\\x{{{ord(one):x}}}" for one in WHITESPACE)

# In brackets, since \w alone also takes the superscripts and fractions of Latin-1, as [^\w] does.
WORDS = rf"[\w]+|[^\w{_WHITE}]+"
KEPT = rf"{WORDS}|[{_WHITE}]"
MARKED = rf"{MARKER}?[\w]+|{MARKER}?[^\w{_WHITE}{MARKER}]+|{MARKER}|[{_WHITE}]"
SPACED = rf" ?[\w]+| ?[^\w{_WHITE}]+|[{_WHITE}]"

_ASCII_WORDS = re.compile(r"\w+|[^\w\s]+", re.ASCII)
_ASCII_SPACED = re.compile(r" ?\w+| ?[^\w\s]+", re.ASCII)
AT_ONCE = 1_000


def kept() -> PreTokenizer:
    """Return what cuts text into words, runs of punctuation and single whitespace characters."""
    return pre_tokenizers.Split(Regex(KEPT), "isolated")


def removed() -> PreTokenizer:
    """Return what cuts text into words and runs of punctuation and drops whitespace."""
    return pre_tokenizers.Sequence(
        [
            pre_tokenizers.Split(Regex(rf"[{_WHITE}]+"), "removed"),
            pre_tokenizers.Split(Regex(WORDS), "isolated"),
        ]
    )


def marked() -> PreTokenizer:
    """Return what cuts text whose spaces are markers, a marker going with what follows it."""
    return pre_tokenizers.Split(Regex(MARKED), "isolated")


def spaced() -> PreTokenizer:
    """Return what cuts text as `marked` does where the mark is still a space."""
    return pre_tokenizers.Split(Regex(SPACED), "isolated")


@cache
def _cutters() -> tuple[PreTokenizer, PreTokenizer]:
    return kept(), spaced()


def split_chunk(chunk: str) -> list[str]:
    """Return the words and runs of punctuation of a chunk, as the tokenizers cut it.

    Args:
        chunk: Text without whitespace.
    """
    return list(split_chunks([chunk], keep_space=False))


def split_chunks(chunks: Iterable[str], *, keep_space: bool) -> Iterator[str]:
    """Yield the same of many chunks, cut together.

    Args:
        chunks: Texts without whitespace, each taken to have a space in front.
        keep_space: Whether the space stays with the first word of a chunk.
    """
    ascii_: list[str] = []
    others: list[str] = []
    for chunk in chunks:
        (ascii_ if chunk.isascii() else others).append(chunk)
    yield from (_ASCII_SPACED if keep_space else _ASCII_WORDS).findall(" " + " ".join(ascii_))
    cutter = _cutters()[keep_space]
    for first in range(0, len(others), AT_ONCE):
        text = " " + " ".join(others[first : first + AT_ONCE])
        yield from (word for word, _ in cutter.pre_tokenize_str(text) if word != " ")
