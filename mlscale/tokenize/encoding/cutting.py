"""Text cut into units, all at once in NumPy.

A unit is a word or a run of punctuation, together with a space in front of it. Whitespace that no
word follows is a unit of its own, as is every other whitespace character. All variants cut text at
these places, some at more, so the tokens of a text are those of its units, one after another.

Letters: N bytes, U units, M characters of more than one byte.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

import numpy as np
from tokenizers import Regex
from tokenizers.pre_tokenizers import Split

from mlscale.tokenize.tokenizer.splitting import WHITESPACE, WORDS

if TYPE_CHECKING:
    from numpy.typing import NDArray

START = b"\xff"
"""In front of every text, where a space would be; no text in UTF-8 has this byte."""

WORD, PUNCTUATION, WHITE, LEAD = 1, 2, 3, 4
"""Kinds of characters; LEAD goes with the word behind it."""


@cache
def _kind_of_byte() -> bytes:
    """Return the kind of every byte that is a character, and of START."""
    kinds = bytearray([WORD]) * 256
    for code in range(128):
        one = chr(code)
        if one in WHITESPACE:
            kinds[code] = WHITE
        elif not (one.isalnum() or one == "_"):
            kinds[code] = PUNCTUATION
    kinds[ord(" ")] = kinds[START[0]] = LEAD
    return bytes(kinds)


class Kinds:
    """The kinds of characters outside ASCII, asked of the tokenizers' own pattern when they occur.

    It and Python's `re` differ in what is a letter.
    """

    def __init__(self) -> None:
        self._kind_of_code = np.zeros(0x110000, np.uint8)

    def of(self, codes_M: NDArray[np.uint32]) -> NDArray[np.uint8]:
        """Return the kinds of characters, given as code points."""
        kinds_M = self._kind_of_code[codes_M]
        if not kinds_M.all():
            new = np.unique(codes_M[kinds_M == 0])
            in_word, in_punctuation = (_matches(one, new) for one in WORDS.split("|"))
            kinds = np.where(in_punctuation, PUNCTUATION, WHITE)
            self._kind_of_code[new] = np.where(in_word, WORD, kinds)
            kinds_M = self._kind_of_code[codes_M]
        return kinds_M


def _matches(pattern: str, codes_M: NDArray[np.uint32]) -> NDArray[np.bool_]:
    """Return which characters a pattern matches, each alone."""
    text = "\n".join(map(chr, codes_M.tolist()))
    found = np.ones(len(text), bool)
    for _, (start, end) in Split(Regex(pattern), "removed").pre_tokenize_str(text):
        found[start:end] = False
    return found[::2]


def cut(data: bytes, kinds: Kinds) -> NDArray[np.intp]:
    """Return where units begin.

    Args:
        data: Texts in UTF-8, START in front of each.
        kinds: What was learnt of characters so far.

    Returns:
        (U + 1,) positions, the end of the data among them.
    """
    kind_N, inside_N = _kinds_in(data, kinds)
    begins_N = np.ones(len(kind_N) + 1, bool)
    before, here = kind_N[:-1], kind_N[1:]
    begins_N[1:-1] = (here >= WHITE) | ((here != before) & (before != LEAD))
    if inside_N is not None:
        begins_N[:-1] &= ~inside_N
    return np.flatnonzero(begins_N)


def cut_at_spaces(data: bytes, kinds: Kinds) -> NDArray[np.intp]:
    """Return where texts begin, and each single space that parts two words.

    Args:
        data: Texts in UTF-8, START in front of each.
        kinds: What was learnt of characters so far.

    Returns:
        (U + 1,) positions, the end of the data among them.
    """
    kind_N, _ = _kinds_in(data, kinds)
    text_N = np.frombuffer(data, np.uint8)
    begins_N = text_N == START[0]
    in_word_N = kind_N < WHITE
    begins_N[1:-1] |= (text_N[1:-1] == ord(" ")) & in_word_N[:-2] & in_word_N[2:]
    return np.append(np.flatnonzero(begins_N), len(data))


def _kinds_in(data: bytes, kinds: Kinds) -> tuple[NDArray[np.uint8], NDArray[np.bool_] | None]:
    """Return (N,) the kind of each byte's character, and which go on with one, None for none."""
    kind_N = np.frombuffer(data.translate(_kind_of_byte()), np.uint8)
    if data.isascii():
        return kind_N, None
    return _with_long_characters(np.frombuffer(data, np.uint8), kind_N.copy(), kinds)


def _with_long_characters(
    text_N: NDArray[np.uint8], kind_N: NDArray[np.uint8], kinds: Kinds
) -> tuple[NDArray[np.uint8], NDArray[np.bool_]]:
    """Give the bytes of long characters their kinds, and say which bytes go on with one."""
    inside_N = (text_N & 0xC0) == 0x80
    at_M = np.flatnonzero((text_N >= 0xC0) & (text_N != START[0]))
    first_M = text_N[at_M].astype(np.uint32)
    length_M = 2 + (first_M >= 0xE0) + (first_M >= 0xF0)
    codes_M = first_M & (0x7F >> length_M)
    for place in range(1, 4):
        more = length_M > place
        codes_M[more] = codes_M[more] << 6 | text_N[at_M[more] + place] & 0x3F
    kind_M = kinds.of(codes_M.astype(np.uint32))
    for place in range(4):
        more = length_M > place
        kind_N[at_M[more] + place] = kind_M[more]
    return kind_N, inside_N
