"""Vectorized splitting of counted chunks into words and punctuation runs.

The result equals that of `split_chunk`, which is also used to classify each distinct character, so
that the Unicode tables are those of `tokenizers`.

Shape suffixes: C characters; W words.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import numpy as np

from mlscale.tokenize.tokenizer.splitting import split_chunk

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from mlscale.tokenize.train.string_counts import StringBatch, StringCounts

CLASSIFIED = 1
STARTS_WORD = 2
CONTINUES_ANY_RUN = 4
"""Flag of combining marks and format characters, which extend a word or a punctuation run."""


class ChunkSplitter:
    """Splits chunks according to one version of the pre-tokenization patterns."""

    def __init__(self, version: int) -> None:
        self._version = version
        self._flags_by_code = np.zeros(sys.maxunicode + 1, np.uint8)

    def count_words(self, chunks: StringCounts, first: StringCounts, rest: StringCounts) -> None:
        """Count the first word of each chunk in `first`, and its other words in `rest`."""
        for batch in chunks.iter_batches():
            starts_chunk_C = np.zeros(len(batch.code_C), bool)
            starts_chunk_C[batch.start_S] = True
            # A run can start only at these characters, and does so where their kind changes.
            flags_C = self._get_flags(batch)
            candidates = np.flatnonzero(starts_chunk_C | (flags_C & CONTINUES_ANY_RUN == 0))
            kinds = flags_C[candidates] & STARTS_WORD
            starts_run = starts_chunk_C[candidates]
            starts_run[1:] |= kinds[1:] != kinds[:-1]
            start_W = candidates[starts_run]

            bounds = batch.byte_offsets[np.append(start_W, len(flags_C))]
            is_first_W = starts_chunk_C[start_W]
            for counts, is_selected_W in ((first, is_first_W), (rest, ~is_first_W)):
                words = np.flatnonzero(is_selected_W)
                counts.add_slices(batch.data, bounds, words, batch.count_C[start_W[words]])

    def _get_flags(self, batch: StringBatch) -> NDArray[np.uint8]:
        new_codes = batch.code_C[self._flags_by_code.take(batch.code_C) == 0]
        for code in np.flatnonzero(np.bincount(new_codes)).tolist():
            self._flags_by_code[code] = self._classify(chr(code))
        return self._flags_by_code.take(batch.code_C)

    def _classify(self, char: str) -> int:
        def is_one_run(chunk: str) -> bool:
            return len(split_chunk(chunk, self._version)) == 1

        continues_any_run = is_one_run(f"!{char}") and is_one_run(f"a{char}")
        return (
            CLASSIFIED
            + STARTS_WORD * is_one_run(f"{char}a")
            + CONTINUES_ANY_RUN * continues_any_run
        )
