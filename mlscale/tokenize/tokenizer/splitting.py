"""Pre-tokenization patterns shared by all tokenizer variants.

A chunk is a whitespace-delimited string. It consists of words (runs of letters, combining marks,
digits and connectors such as the underscore) and punctuation (runs of anything else). Whitespace is
the explicit set of characters at which `str.split` splits, so that word counting in Python and
pre-tokenization in `tokenizers` agree.
"""

from __future__ import annotations

import re
from functools import cache
from typing import TYPE_CHECKING, Literal

from tokenizers import Regex, pre_tokenizers

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from tokenizers.pre_tokenizers import PreTokenizer

SpaceTreatment = Literal["default", "prime", "removed"]

WORD_START_MARKER = "\u2581"
"""Prefix of word-initial tokens in the `default` variants of BPE and Unigram."""

CONTINUATION_PREFIX = "##"
"""Prefix of word-internal tokens in the `default` variant of WordPiece."""

BYTE_LEVEL_SPACE = "\u0120"
"""The character that represents a space in the byte-level alphabet."""

WHITESPACE = "".join(chr(code) for code in range(0x110000) if chr(code).isspace())
_WHITE = "".join(f"\\x{{{ord(char):x}}}" for char in WHITESPACE)

# Use [\w]: a bare \w also matches Latin-1 superscripts and fractions, which [^\w] matches too.
WORD_PATTERN = rf"[\w]+|[^\w{_WHITE}]+"
KEEP_SPACES_PATTERN = rf"{WORD_PATTERN}|[{_WHITE}]"
MARKER_PREFIX_PATTERN = (
    rf"{WORD_START_MARKER}?[\w]+|{WORD_START_MARKER}?[^\w{_WHITE}{WORD_START_MARKER}]+"
    rf"|{WORD_START_MARKER}|[{_WHITE}]"
)
SPACE_PREFIX_PATTERN = rf" ?[\w]+| ?[^\w{_WHITE}]+|[{_WHITE}]"

_ASCII_WORDS = re.compile(r"\w+|[^\w\s]+", re.ASCII)
_ASCII_SPACED = re.compile(r" ?\w+| ?[^\w\s]+", re.ASCII)
CHUNKS_PER_BATCH = 1_000


def make_keep_spaces_pre_tokenizer() -> PreTokenizer:
    """Build a pre-tokenizer that yields words, punctuation runs and whitespace characters."""
    return pre_tokenizers.Split(Regex(KEEP_SPACES_PATTERN), "isolated")


def make_remove_spaces_pre_tokenizer() -> PreTokenizer:
    """Build a pre-tokenizer that yields words and punctuation runs, and drops whitespace."""
    return pre_tokenizers.Sequence(
        [
            pre_tokenizers.Split(Regex(rf"[{_WHITE}]+"), "removed"),
            pre_tokenizers.Split(Regex(WORD_PATTERN), "isolated"),
        ]
    )


def make_marker_prefix_pre_tokenizer() -> PreTokenizer:
    """Build a pre-tokenizer that attaches each word-start marker to the word that follows it."""
    return pre_tokenizers.Split(Regex(MARKER_PREFIX_PATTERN), "isolated")


def make_space_prefix_pre_tokenizer() -> PreTokenizer:
    """Build a pre-tokenizer that attaches each space to the word that follows it."""
    return pre_tokenizers.Split(Regex(SPACE_PREFIX_PATTERN), "isolated")


@cache
def _get_chunk_pre_tokenizers() -> tuple[PreTokenizer, PreTokenizer]:
    return make_keep_spaces_pre_tokenizer(), make_space_prefix_pre_tokenizer()


def split_chunk(chunk: str) -> list[str]:
    """Split a whitespace-free chunk into words and punctuation runs, as the tokenizers do."""
    return list(split_chunks([chunk], keep_space=False))


def split_chunks(chunks: Iterable[str], *, keep_space: bool) -> Iterator[str]:
    """Split many whitespace-free chunks into words and punctuation runs in bulk.

    With `keep_space`, the first word of each chunk is prefixed with a space.
    """
    ascii_: list[str] = []
    others: list[str] = []
    for chunk in chunks:
        (ascii_ if chunk.isascii() else others).append(chunk)
    yield from (_ASCII_SPACED if keep_space else _ASCII_WORDS).findall(" " + " ".join(ascii_))
    pre_tokenizer = _get_chunk_pre_tokenizers()[keep_space]
    for first in range(0, len(others), CHUNKS_PER_BATCH):
        text = " " + " ".join(others[first : first + CHUNKS_PER_BATCH])
        yield from (word for word, _ in pre_tokenizer.pre_tokenize_str(text) if word != " ")
