r"""Find the places where a text can be cut without changing its tokens.

The part after a cut is encoded after a short context, whose tokens are dropped. It therefore does
not get the space that some tokenizers add to the start of a text.

    Text        Tokenizer             Parts               Why
    "to be"     Llama 2               "to", "a" + " be"   No token spans a space between words.
    "x.\n\ny"   GPT-2                 "x.", "." + "\n\ny" A pre-token starts there.
    "x.\n\ny"   Llama 3               "x.\n\n", ...       The same, but ".\n\n" is one pre-token.
    "x.\n\ny"   Llama 2               "x.", "." + "\n\ny" No token has "." and then a newline.

Only the first kind is known from the pipeline. The others are checked on the text around them.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from functools import cached_property
from typing import NamedTuple

import numpy as np

from mlscale.tokenize.encoding.added_tokens import compile_added_token_pattern
from mlscale.tokenize.encoding.chunk_encoder import DUMMY_FIRST_WORD, ChunkSplitter
from mlscale.tokenize.encoding.exact_documents import DOCUMENT_START_BYTE
from mlscale.tokenize.encoding.token_codes import to_token_codes
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.encoding.word_encoder import is_plain_variant
from mlscale.tokenize.tokenizer.pipelines import encodes_chunks_independently, identify_pipeline
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

SPACE_CUT_INTERVAL_BYTES = 1 << 14
"""Short parts limit the text that gigatoken leaves to a slower encoder for one rare character."""
CHECKED_CUT_INTERVAL_BYTES = 1 << 16
CHECKED_BYTES = 64
"""On each side of a cut, in addition to the length of the longest added token."""
MAX_CANDIDATES = 16
MAX_CHAR_BYTES = 4
_VISIBLE = rb"[^\s\xfd\xff]"
_INNER_SPACE = re.compile(rb" (?<=%b )(?=%b)" % (_VISIBLE, _VISIBLE))
_INNER_WHITESPACE = re.compile(rb"(?<=%b)[\s\xfd]{1,16}(?=%b)" % (_VISIBLE, _VISIBLE))
_BYTE_TOKEN = re.compile("<0x[0-9A-F]{2}>")


class Cut(NamedTuple):
    """An offset in UTF-8 text, with the context of the part after it and its number of tokens."""

    offset: int
    context: bytes
    num_context_tokens: int


class TextCutter:
    """Finds cuts in any stretch of texts, which may have text and document start bytes."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        self._tokenizer = tokenizer
        self._splitter = ChunkSplitter(tokenizer)
        added = self._splitter.added_tokens
        self._added_pattern = compile_added_token_pattern(added)
        self._margin = CHECKED_BYTES + max((len(token.encode()) for token in added), default=0)
        self._cuts_spaces = is_plain_variant(tokenizer) or encodes_chunks_independently(tokenizer)
        # The known pipelines treat the start of a text like any other position before a space.
        self._space_context = b"", 0
        if identify_pipeline(tokenizer) is None:
            num_tokens = len(tokenizer.encode(DUMMY_FIRST_WORD, stream="kept").ids_T)
            self._space_context = DUMMY_FIRST_WORD.encode(), num_tokens

    def iter_cuts(self, data: bytes) -> Iterator[Cut]:
        """Yield cuts at regular intervals, as far as the text allows."""
        interval = SPACE_CUT_INTERVAL_BYTES if self._cuts_spaces else CHECKED_CUT_INTERVAL_BYTES
        position = interval
        while position < len(data):
            end = position + CHECKED_CUT_INTERVAL_BYTES
            # Text without spaces is checked only at the end of the longer interval.
            cut = self._find_space(data, position, end) or self._find_checked(
                data, end if self._cuts_spaces else position, len(data)
            )
            if cut is not None:
                yield cut
            position = end if cut is None else cut.offset + interval

    def has_cut(self, data: bytes, begin: int, end: int) -> bool:
        """Return whether a cut is found between two offsets."""
        return bool(self._find_space(data, begin, end) or self._find_checked(data, begin, end))

    def _iter_matches(
        self, pattern: re.Pattern[bytes], data: bytes, begin: int, end: int
    ) -> Iterator[re.Match[bytes]]:
        """Stay away from the ends of the data, where an added token may be incomplete."""
        matches = pattern.finditer(
            data, max(begin, self._margin), min(end, len(data) - self._margin)
        )
        return itertools.islice(matches, MAX_CANDIDATES)

    def _find_space(self, data: bytes, begin: int, end: int) -> Cut | None:
        for match in (
            self._iter_matches(_INNER_SPACE, data, begin, end) if self._cuts_spaces else ()
        ):
            at = match.start()
            before = data[at - MAX_CHAR_BYTES : at].decode(errors="ignore")[-1]
            after = data[at + 1 : at + 1 + MAX_CHAR_BYTES].decode(errors="ignore")[0]
            nearby = data[at - self._margin : at + self._margin].replace(DOCUMENT_START_BYTE, b"")
            is_stable = self._splitter.is_stable(before) and self._splitter.is_stable(after)
            if is_stable and not self._added_pattern.search(nearby):
                return Cut(at, *self._space_context)
        return None

    def _find_checked(self, data: bytes, begin: int, end: int) -> Cut | None:
        """Try the start of each run of whitespace, and the position after its last newline."""
        for match in self._iter_matches(_INNER_WHITESPACE, data, begin, end):
            start = match.start()
            last_char = data[start - MAX_CHAR_BYTES : start].decode(errors="ignore")[-1]
            for offset in dict.fromkeys((start, start + match[0].rfind(b"\n") + 1)):
                left = data[start - self._margin : offset]
                right = data[offset : match.end() + self._margin]
                context = last_char + data[start:offset].decode(errors="ignore")
                if TEXT_START_BYTE not in left + right and self._is_cut(
                    left.decode(errors="ignore"), right.decode(errors="ignore"), context
                ):
                    num_tokens = len(self._tokenizer.encode(context, stream="kept").ids_T)
                    return Cut(offset, context.encode(), num_tokens)
        return None

    def _is_cut(self, left: str, right: str, context: str) -> bool:
        texts = [left + right, left, context + right, context]
        whole, first, second, dropped = map(
            to_token_codes, self._tokenizer.encode_batch(texts, stream="kept")
        )
        if not np.array_equal(whole, np.append(first, second[len(dropped) :])):
            return False
        # Equal tokens could be a coincidence that text further away would end.
        backend = self._tokenizer.backend
        index = len(backend.encode(left, add_special_tokens=False))
        encoding = backend.encode(left + right, add_special_tokens=False)
        if not 0 < index < len(encoding):
            return False
        if encoding.word_ids[index - 1] != encoding.word_ids[index]:
            return True
        before, after = encoding.tokens[index - 1 : index + 1]
        junction = (before if _BYTE_TOKEN.fullmatch(before) else before[-1]) + (
            after if _BYTE_TOKEN.fullmatch(after) else after[0]
        )
        # In Unigram, the rounding errors of all earlier scores of a pre-token decide its ties.
        return self._tokenizer.kind == "bpe" and junction not in self._all_tokens

    @cached_property
    def _all_tokens(self) -> str:
        return "\uffff".join(self._tokenizer.vocabulary)
