"""Chunk-level caching for third-party tokenizers, splitting only where no token can span.

Text is split at single spaces between two words, where nearly all tokenizers start a new token. The
chunks in between are passed to the tokenizer as ordinary text. Before this encoder is used, it is
checked against whole-text encoding on a set of difficult probe texts.

Shape suffixes: U units (chunks); T tokens.
"""

from __future__ import annotations

import itertools
import re
from typing import TYPE_CHECKING

import numpy as np

from mlscale.tokenize.encoding.added_tokens import compile_longest_match
from mlscale.tokenize.encoding.token_codes import to_token_codes
from mlscale.tokenize.encoding.units import TEXT_START_BYTE, CharClassifier, find_chunk_boundaries
from mlscale.tokenize.encoding.word_encoder import UNIT_SEPARATOR
from mlscale.tokenize.tokenizer.splitting import BYTE_LEVEL_SPACE, WORD_START_MARKER
from mlscale.tokenize.tokenizer.vocabulary import from_byte_level, to_byte_level

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray

    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer, TokenStream

DUMMY_FIRST_WORD = "a"
"""Word prepended to the joined chunks, so that no chunk is at the start of the input."""
TEXT_BOUNDARY_BYTES = b"\n"
"""Stands in for the start of a text; no token continues across it."""
EDGE_WHITESPACE_PATTERN = re.compile(r"\A\n\s|\s\Z")
"""Matches chunks that start a text with whitespace or that end in whitespace."""
TEXT_EDGE_PATTERN = re.compile(r"\A\n|\s\Z")
"""Matches chunks that start a text or that end in whitespace."""
CHUNKING_PROBE_TEXTS = (
    *("a", "the end", "in 1", "1 in", ", and", "   indented"),
    "\t tab",
    "I'll say: don't, DON\u2019T and we've 1234567 or 3.14 of  them ",
    "(a  b   c) \t tab\n\nline \r\n end;a ;b ; c\u00a0d \u3000e x\u200by",
    " \u00fcber caf\u00e9 cafe\u0301 \u4e2d\u6587 \u6587\u5b57\u3002 \u043c\u0438\u0440",
    "\ufb01ne \U0001f600\U0001f600 \u0e33 \u0301 a\u2009b \u2014 \u2153",
    "{x: [1, 2]} == != -> __init__ http://a.b/c?d=e#f I I of of the THE",
)
"""Texts with features that tokenizers commonly handle in special ways."""
INNER_SPACE_PATTERN = re.compile(r"\S \S")
SPELLED_INNER_SPACE_PATTERN = re.compile(
    f".(?:[ {WORD_START_MARKER}{BYTE_LEVEL_SPACE}]|{to_byte_level(WORD_START_MARKER)})."
)
"""Matches every vocabulary entry whose text may have an inner space, without decoding it."""
MAX_PROBED_TOKENS = 1_000
"""Maximum number of space-spanning vocabulary tokens to include in the probe texts."""


class ChunkEncoder:
    """Unit encoder for third-party tokenizers, whose units are space-delimited chunks.

    `marks_starts` is whether the tokenizer treats the start of a text like a preceding space.
    `isolates_starts` encodes the first chunk of each text separately, for normalizers that would
    turn the newline before it into a space.
    """

    def __init__(
        self,
        tokenizer: Tokenizer,
        stream: TokenStream,
        *,
        marks_starts: bool,
        isolates_starts: bool = False,
    ) -> None:
        self._tokenizer, self._stream, self._marks_starts = tokenizer, stream, marks_starts
        self._isolated_pattern = TEXT_EDGE_PATTERN if isolates_starts else EDGE_WHITESPACE_PATTERN
        added = tokenizer.backend.get_added_tokens_decoder().values()
        contents = (token.content for token in added)
        self._added_pattern = compile_longest_match(filter(None, contents))
        self._classifier = CharClassifier()

    def normalize(self, data: bytes) -> bytes:
        """Return the texts unchanged, since the tokenizer applies its own normalizer."""
        return data

    def split_units(self, data: bytes) -> NDArray[np.intp]:
        """Return the start offsets of the chunks, followed by the end of the data."""
        return find_chunk_boundaries(data, self._classifier)

    def get_predefined_units(self) -> dict[bytes, list[int]]:
        """Return an empty mapping, since no chunk has predefined tokens."""
        return {}

    def encode(self, units: bytes) -> tuple[NDArray[np.uint32], NDArray[np.int64]]:
        """Encode separator-prefixed chunks; return (T,) token codes and (U,) token counts."""
        texts = [
            raw.decode()
            for raw in units.replace(TEXT_START_BYTE, TEXT_BOUNDARY_BYTES).split(UNIT_SEPARATOR)[1:]
        ]
        # Whitespace at a chunk's edge could merge with its neighbors, so encode those separately.
        # So are chunks with added tokens: if SentencePiece's normalizer deletes the character after
        # one, `tokenizers` shifts all later offsets, which would move tokens between chunks.
        isolated = [
            unit
            for unit, text in enumerate(texts)
            if self._isolated_pattern.search(text) or self._added_pattern.search(text)
        ]
        isolated_set = set(isolated)
        batched = [unit for unit in range(len(texts)) if unit not in isolated_set]
        joined = DUMMY_FIRST_WORD + "".join([texts[unit] for unit in batched])
        inputs = [joined, *(_to_standalone_text(texts[unit]) for unit in isolated)]
        first, *rest = self._tokenizer.encode_batch(inputs, stream=self._stream)

        # A token belongs to the chunk in which it starts. The token of the break before a text
        # belongs to that text only if the tokenizer marks text starts like spaces.
        ends = np.cumsum([len(DUMMY_FIRST_WORD), *(len(texts[unit]) for unit in batched)])
        has_break = np.array(
            [*(texts[unit].startswith(TEXT_BOUNDARY_BYTES.decode()) for unit in batched), False]
        )
        begin_T, end_T = first.offsets_T2.T
        position_T = np.searchsorted(ends[:-1], begin_T, side="right") - 1
        in_unit_T = position_T >= 0
        if not self._marks_starts:
            in_unit_T &= end_T > ends[position_T] + has_break[position_T]
        units_T = [np.array([*batched, -1])[position_T[in_unit_T]]]
        codes_T = [to_token_codes(first)[in_unit_T]]
        for unit, encoding in zip(isolated, rest, strict=True):
            in_unit_T = encoding.offsets_T2[:, 0] >= len(DUMMY_FIRST_WORD) * (texts[unit][0] == " ")
            codes_T.append(to_token_codes(encoding)[in_unit_T])
            units_T.append(np.full(len(codes_T[-1]), unit))
        unit_T = np.concatenate(units_T)
        order_T = np.argsort(unit_T, kind="stable")
        return np.concatenate(codes_T)[order_T], np.bincount(unit_T, minlength=len(texts))


def _to_standalone_text(chunk: str) -> str:
    """Convert a chunk to a text that it starts, or in which it is the second word."""
    return chunk[1:] if chunk.startswith(TEXT_BOUNDARY_BYTES.decode()) else DUMMY_FIRST_WORD + chunk


def find_chunk_split_point(data: bytes, tokenizer: Tokenizer) -> int:
    """Return the offset of the last space at which a part of one text can be split, or -1.

    It is a single space between two words, with no added token nearby.
    """
    added = tokenizer.backend.get_added_tokens_decoder().values()
    contents = [token.content.encode() for token in added]
    margin = 2 + max(map(len, contents), default=0)
    for offset in find_chunk_boundaries(data, CharClassifier())[::-1]:
        context = data[offset - margin : offset + margin]
        if len(context) == 2 * margin and not any(content in context for content in contents):
            return int(offset)
    return -1


def iter_probe_texts(tokenizer: Tokenizer) -> Iterator[str]:
    """Yield texts on which chunk-level and whole-text encoding are most likely to differ."""
    yield from CHUNKING_PROBE_TEXTS
    for token in tokenizer.backend.get_added_tokens_decoder().values():
        yield f"some {token.content} text,{token.content} or{token.content} ."
        if token.content != token.content.strip():  # its own space may be the only one
            yield f"some {token.content.strip()} text"
    to_text = from_byte_level if tokenizer.byte_level else str
    pieces = filter(SPELLED_INNER_SPACE_PATTERN.search, tokenizer.vocabulary)
    spaced = (to_text(piece).replace(WORD_START_MARKER, " ") for piece in pieces)
    for piece in itertools.islice(filter(INNER_SPACE_PATTERN.search, spaced), MAX_PROBED_TOKENS):
        yield f"{piece}, x{piece} {piece}"
