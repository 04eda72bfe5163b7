"""Others' tokenizers by distinct chunks: text cut only where none of their pieces can lie across.

That is at a single space between two words. Nearly all tokenizers begin a piece there; what they do
with the text between such spaces is their own affair, so they are given chunks as text. Whether the
tokens of chunks are those of whole texts is tried out first, on what is likely to differ.

Letters: U units, which are chunks here; T tokens.
"""

from __future__ import annotations

import itertools
import re
from typing import TYPE_CHECKING

import numpy as np

from mlscale.tokenize.encoding.coded import codes_of
from mlscale.tokenize.encoding.cutting import START, Kinds, cut_at_spaces
from mlscale.tokenize.encoding.word_encoder import END
from mlscale.tokenize.tokenizer.splitting import MARKER
from mlscale.tokenize.tokenizer.vocabulary import from_letters

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray

    from mlscale.tokenize.tokenizer.tokenizer import Stream, Tokenizer

BEFORE = "a"
"""A word in front of all chunks, so that none begins what the tokenizer is given."""
BREAK = b"\n"
"""Stands for the beginning of a text: nothing goes on behind it."""
ENDS_WHITE = re.compile(r"\A\n\s|\s\Z")
"""Of chunks with BREAK where a text begins."""
HARD = (
    *("a", "the end", "in 1", "1 in", ", and", "   indented"),
    "\t tab",
    "I'll say: don't, DON\u2019T and we've 1234567 or 3.14 of  them ",
    "(a  b   c) \t tab\n\nline \r\n end;a ;b ; c\u00a0d \u3000e x\u200by",
    " \u00fcber caf\u00e9 cafe\u0301 \u4e2d\u6587 \u6587\u5b57\u3002 \u043c\u0438\u0440",
    "\ufb01ne \U0001f600\U0001f600 \u0e33 \u0301 a\u2009b \u2014 \u2153",
    "{x: [1, 2]} == != -> __init__ http://a.b/c?d=e#f I I of of the THE",
)
"""Texts with much that tokenizers treat in ways of their own."""
ACROSS = re.compile(r"\S \S")
MOST_PIECES = 1_000
"""That lie across a space, and are tried out."""


class ChunkEncoder:
    """Gives chunks their tokens.

    Args:
        tokenizer: Another's.
        stream: With the tokens of spaces or without.
        marks_starts: Whether a text begins as if a space were in front of it.
    """

    def __init__(self, tokenizer: Tokenizer, stream: Stream, *, marks_starts: bool) -> None:
        self._tokenizer, self._stream, self._marks_starts = tokenizer, stream, marks_starts
        self._kinds = Kinds()

    def prepared(self, data: bytes) -> bytes:
        """Return texts as they are: the tokenizer normalizes them itself."""
        return data

    def cut(self, data: bytes) -> NDArray[np.intp]:
        """Return where chunks begin, and the end of the data."""
        return cut_at_spaces(data, self._kinds)

    def known(self) -> dict[bytes, list[int]]:
        """Return no chunks."""
        return {}

    def encode(self, units: bytes) -> tuple[NDArray[np.uint32], NDArray[np.int64]]:
        """Return the tokens of chunks.

        Args:
            units: Chunks, each behind END.

        Returns:
            (T,) codes and (U,) numbers of tokens.
        """
        texts = [one.decode() for one in units.replace(START, BREAK).split(END)[1:]]
        # Whitespace at the ends of a text would go on in its neighbors: such chunks are alone
        alone = [unit for unit, text in enumerate(texts) if ENDS_WHITE.search(text)]
        is_alone = set(alone)
        together = [unit for unit in range(len(texts)) if unit not in is_alone]
        joined = BEFORE + "".join([texts[unit] for unit in together])
        given = [joined, *(_as_text(texts[unit]) for unit in alone)]
        first, *rest = self._tokenizer.encode_all(given, stream=self._stream)

        # Tokens are of the chunk in which they begin; that of the break in front of a text is the
        # text's own only where it stands for a space
        ends = np.cumsum([len(BEFORE), *(len(texts[unit]) for unit in together)])
        has_break = np.array(
            [*(texts[unit].startswith(BREAK.decode()) for unit in together), False]
        )
        begin_T, end_T = first.offsets_T2.T
        place_T = np.searchsorted(ends[:-1], begin_T, side="right") - 1
        is_own_T = place_T >= 0
        if not self._marks_starts:
            is_own_T &= end_T > ends[place_T] + has_break[place_T]
        units_T = [np.array([*together, -1])[place_T[is_own_T]]]
        codes_T = [codes_of(first)[is_own_T]]
        for unit, found in zip(alone, rest, strict=True):
            is_own_T = found.offsets_T2[:, 0] >= len(BEFORE) * (texts[unit][0] == " ")
            codes_T.append(codes_of(found)[is_own_T])
            units_T.append(np.full(len(codes_T[-1]), unit))
        unit_T = np.concatenate(units_T)
        order_T = np.argsort(unit_T, kind="stable")
        return np.concatenate(codes_T)[order_T], np.bincount(unit_T, minlength=len(texts))


def _as_text(chunk: str) -> str:
    """Return the text that a chunk begins, or one in which it is the second word."""
    return chunk[1:] if chunk.startswith(BREAK.decode()) else BEFORE + chunk


def hard_texts(tokenizer: Tokenizer) -> Iterator[str]:
    """Yield texts in which chunks are most likely to have other tokens than the whole."""
    yield from HARD
    for token in tokenizer.backend.get_added_tokens_decoder().values():
        yield f"some {token.content} text,{token.content} or{token.content} ."
    to_text = from_letters if tokenizer.byte_level else str
    spaced = (to_text(piece).replace(MARKER, " ") for piece in tokenizer.vocabulary)
    for piece in itertools.islice(filter(ACROSS.search, spaced), MOST_PIECES):
        yield f"{piece}, x{piece} {piece}"
