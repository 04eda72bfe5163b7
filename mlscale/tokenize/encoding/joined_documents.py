r"""Encode the documents of a file as one text, and find the token at which each of them starts.

Every document but the first starts after a newline. The bulk encoders return no offsets, so that
newline is found by counting those of the tokens. A token that spans two documents is the first's:

    Documents   "a.\n\n"         "b"
    GPT-2       a  .  \n  \n     b         Encoded alone, the first would end with the token "\n\n".
    Llama 3     a  .\n\n         b

Shape suffixes: N bytes; T tokens; P parts between cuts; L newlines; D documents inside a text.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from mlscale.tokenize.encoding.cuts import Cut, TextCutter
from mlscale.tokenize.encoding.exact_documents import DOCUMENT_START_BYTE, NEWLINE
from mlscale.tokenize.encoding.layout import count_char_in_tokens
from mlscale.tokenize.encoding.token_codes import TOKEN_ID_SHIFT, TokenCodes
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

type Offsets = NDArray[np.intp]

LOOKUP_TOKENS = 1 << 15
"""`take` first widens its indices, which is much faster if they fit in the processor's cache."""


class _Batch(NamedTuple):
    """Consecutive text, and its cuts. If it continues a text, the first cut is at offset 0."""

    text: bytes
    cuts: list[Cut]
    is_last: bool = False


class JoinedDocumentEncoder:
    """Gives each file the token IDs that the tokenizer gives its whole text, in bounded memory."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        self._tokenizer = tokenizer
        self._cutter = TextCutter(tokenizer)
        self._newlines_by_code = count_char_in_tokens(tokenizer, "\n").repeat(1 << TOKEN_ID_SHIFT)
        self._has_newline_by_code = self._newlines_by_code > 0

    def encode(
        self,
        blocks: Iterable[bytes],
        encode_texts: Callable[[bytes], TokenCodes],
        before: bytes = b"",
        after: bytes = b"",
    ) -> Iterator[TokenCodes]:
        """Encode a shard, and yield token codes whose `starts_S` are those of its documents.

        Args:
            blocks: The shard's text, with text and document start bytes.
            encode_texts: Encodes a batch of complete texts.
            before: The text before the shard, if it starts inside a file. It includes a cut.
            after: The same for the text after the shard.
        """
        is_before = bool(before)
        for batch in self._iter_batches(blocks, before, after):
            codes = self._encode_batch(batch, encode_texts)
            codes_T, starts_S = codes.codes_T, codes.starts_S
            if after and batch.is_last:
                codes_T, starts_S = codes_T[: starts_S[-1]], starts_S[:-1]
            if is_before:
                codes_T, starts_S = codes_T[starts_S[1] :], starts_S[1:] - starts_S[1]
                is_before = False
            yield TokenCodes(codes_T, starts_S)

    def _iter_batches(
        self, blocks: Iterable[bytes], before: bytes, after: bytes
    ) -> Iterator[_Batch]:
        pending = [TEXT_START_BYTE + before] if before else []
        first_cuts: list[Cut] = []
        for block in blocks:
            cuts = list(self._cutter.iter_cuts(block))
            next_cuts = []
            end = block.rfind(TEXT_START_BYTE)
            if cuts and cuts[-1].offset > end:
                end = cuts[-1].offset
                next_cuts.append(cuts.pop()._replace(offset=0))
            size = sum(map(len, pending))
            if end < 0 or size + end == 0:
                pending.append(block)
                continue
            cuts = [cut._replace(offset=size + cut.offset) for cut in cuts]
            yield _Batch(b"".join([*pending, block[:end]]), first_cuts + cuts)
            pending = [block[end:]]
            first_cuts = next_cuts
        if after:
            pending += [DOCUMENT_START_BYTE, after]
        if pending:
            yield _Batch(b"".join(pending), first_cuts, is_last=True)

    def _encode_batch(
        self, batch: _Batch, encode_texts: Callable[[bytes], TokenCodes]
    ) -> TokenCodes:
        # Each part between cuts becomes a text.
        offsets = [cut.offset for cut in batch.cuts]
        first, *others = (batch.text[i:j] for i, j in pairwise([0, *offsets, len(batch.text)]))
        parts = (cut.context + part for cut, part in zip(batch.cuts, others, strict=True))
        marked = TEXT_START_BYTE.join([first, *parts])
        data = marked.replace(DOCUMENT_START_BYTE, b"")
        codes = encode_texts(data)
        offset_L, offset_D, offset_P = _locate_bytes(marked)
        start_D = self._find_tokens(data, codes, offset_L, offset_D, np.append(offset_P, len(data)))

        # Drop the contexts. Of the parts, only those that start a file or a record are documents.
        num_texts = [_count_texts(part) for part in (first, *others)]
        cut_indices = np.cumsum(num_texts)[:-1] + np.arange(len(offsets))
        contexts = zip(codes.starts_S[cut_indices].tolist(), batch.cuts, strict=True)
        dropped = np.array(
            [at + index for at, cut in contexts for index in range(cut.num_context_tokens)], np.intp
        )
        starts_S = np.sort(np.append(np.delete(codes.starts_S, cut_indices), start_D))
        codes_T = np.delete(codes.codes_T, dropped) if len(dropped) else codes.codes_T
        return TokenCodes(codes_T, starts_S - np.searchsorted(dropped, starts_S))

    def _find_tokens(
        self, data: bytes, codes: TokenCodes, offset_L: Offsets, offset_D: Offsets, edges: Offsets
    ) -> NDArray[np.int64]:
        """Return the (D,) indices of the first tokens that start in each document.

        The offsets are those of the newlines, the documents, and the edges of the parts.
        """
        start_D = np.zeros(len(offset_D), np.int64)
        if not len(offset_D):
            return start_D
        token_L = self._find_newline_tokens(codes.codes_T)
        part_D = np.searchsorted(edges, offset_D) - 1
        # The numbers of newlines before each part, in the text and in the tokens.
        in_text = np.searchsorted(offset_L, edges)
        in_tokens = np.searchsorted(token_L, np.append(codes.starts_S, len(codes.codes_T)))
        newline_D = np.searchsorted(offset_L, offset_D) - 1 + (in_tokens - in_text)[part_D]
        is_counted_D = (np.diff(in_text) == np.diff(in_tokens))[part_D]
        start_D[is_counted_D] = token_L[newline_D[is_counted_D]] + 1

        # A normalizer, or an added token such as RoBERTa's "<mask>", has absorbed a newline.
        for part in np.unique(part_D[~is_counted_D]).tolist():
            begin = edges[part] + 1
            text = data[begin : edges[part + 1]]
            char_N = np.cumsum(np.frombuffer(text, np.uint8) & 0xC0 != 0x80)
            begin_T = self._tokenizer.encode(text.decode(), stream="kept").offsets_T2[:, 0]
            chars = char_N[offset_D[part_D == part] - begin - 1]
            start_D[part_D == part] = codes.starts_S[part] + np.searchsorted(begin_T, chars)
        return start_D

    def _find_newline_tokens(self, codes_T: NDArray[np.uint32]) -> Offsets:
        """Return the (L,) index of the token that has each newline."""
        has_newline_T = np.empty(len(codes_T), bool)
        for begin in range(0, len(codes_T), LOOKUP_TOKENS):
            block = slice(begin, begin + LOOKUP_TOKENS)
            has_newline_T[block] = self._has_newline_by_code.take(codes_T[block])
        indices = np.flatnonzero(has_newline_T)
        return np.repeat(indices, self._newlines_by_code[codes_T[indices]])


def _count_texts(part: bytes) -> int:
    return part.count(TEXT_START_BYTE) if TEXT_START_BYTE in part else 0  # `in` is much faster


def _locate_bytes(marked: bytes) -> tuple[Offsets, Offsets, Offsets]:
    """Return the offsets of the newlines, documents and texts, without the document start bytes."""
    marked_N = np.frombuffer(marked, np.uint8)
    # Adding 3 wraps the two start bytes around, so one comparison finds them and the newlines.
    offsets = np.flatnonzero(marked_N + np.uint8(3) <= NEWLINE + 3)
    values = marked_N[offsets]
    is_document = values == DOCUMENT_START_BYTE[0]
    offsets -= np.cumsum(is_document) - is_document
    return offsets[values == NEWLINE], offsets[is_document], offsets[values == TEXT_START_BYTE[0]]
