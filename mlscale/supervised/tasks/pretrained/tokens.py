"""Tokenization of a corpus into one array of IDs, which is cached on disk for large files.

Shape letters: P tokens of the corpus.
"""

from __future__ import annotations

import io
import itertools
import operator
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.copies import leaves_out_copies
from mlscale.core.data.corpus.read import Corpus
from mlscale.core.data.corpus_copies import CopyFilter, Texts
from mlscale.core.data.source import hash_arrays, hash_texts
from mlscale.core.runs.reporter import get_active_reporter
from mlscale.supervised.tasks.pretrained.token_cache import find_cache_file, load_tokens

SEGMENT_CHARS = 10_000
SEGMENTS_PER_CALL = 32
"""The tokenizer encodes this many segments of whole lines in parallel."""


def tokenize_corpus(
    corpus: Corpus,
    *,
    tokenizer: Any,
    end_id: int | None,
    max_tokens: int | None,
    test: Sequence[tuple[str, bool]] = (),
) -> tuple[NDArray[np.int32], str, list[str]]:
    """Tokenize a corpus without the tokenizer's own special tokens.

    Args:
        corpus: The text.
        tokenizer: A Transformers tokenizer.
        end_id: The token that follows each record. If None, records are joined with newlines.
        max_tokens: If set, reading stops after this many tokens.
        test: The results of `iter_texts` for the test text, whose copies are left out.

    Returns:
        The token IDs (P,), their SHA-256 and notes on how the files were read.

    Raises:
        UserError: The corpus cannot be read.
    """

    def tokenize() -> tuple[list[NDArray[np.int32]], list[str]]:
        notes: list[str] = []
        corpus.on_note = notes.append
        texts: Texts = corpus.iter_texts()
        if not test or not leaves_out_copies():
            return _encode(_iter_segments(texts, end_id), tokenizer, max_tokens), notes
        copies = CopyFilter(test)
        chunks = _encode(_iter_segments(copies.filter(texts), end_id), tokenizer, max_tokens)
        return chunks, notes + copies.describe()

    opening_notes = list(corpus.notes)
    settings: list[object] = [corpus.paths, corpus.column, end_id]
    if test:
        settings += [hash_texts(map(repr, test)), leaves_out_copies()]
    cache_file = None if max_tokens else find_cache_file(corpus.paths, tokenizer, settings)
    tokens_P, notes = load_tokens(cache_file, tokenize)
    return tokens_P[:max_tokens], hash_arrays([tokens_P[:max_tokens]]), opening_notes + notes


def _iter_segments(texts: Texts, end_id: int | None) -> Iterator[tuple[str, int | None]]:
    """Yield the texts to tokenize, each with the token that must end it, if any."""
    if end_id is None:
        texts = (
            (text.removesuffix("\n") + "\n" if is_record else text, False)
            for text, is_record in texts
        )
    for is_record, group in itertools.groupby(texts, operator.itemgetter(1)):
        strings = map(operator.itemgetter(0), group)
        if is_record:
            yield from ((text, end_id) for text in strings)
        else:
            yield from ((text, None) for text in split_into_segments(strings))


def split_into_segments(blocks: Iterable[str]) -> Iterator[str]:
    """Regroup text into segments of whole lines that do not depend on the reader's block size."""
    lines: list[str] = []
    size = 0
    for block in blocks:
        for line in io.StringIO(block, newline=None):  # converts Windows line endings
            lines.append(line)
            size += len(line)
            if size >= SEGMENT_CHARS:
                yield "".join(lines)
                lines = []
                size = 0
    if lines:
        yield "".join(lines)


def iter_token_ids(
    segments: Iterator[tuple[str, int | None]], tokenizer: Any
) -> Iterator[NDArray[np.int32]]:
    """Yield the token IDs of each text, followed by its end token if it has one."""
    num_tokens = 0
    while batch := list(itertools.islice(segments, SEGMENTS_PER_CALL)):
        if num_tokens:
            get_active_reporter().progress(num_tokens, None, f"encoded {num_tokens:,} tokens")
        texts, end_ids = map(list, zip(*batch, strict=True))
        encoded = tokenizer(texts, add_special_tokens=False, verbose=False)["input_ids"]
        for token_ids, end_id in zip(encoded, end_ids, strict=True):
            if end_id is not None and token_ids[-1:] != [end_id]:
                token_ids.append(end_id)
            num_tokens += len(token_ids)
            yield np.array(token_ids, np.int32)


def _encode(
    segments: Iterator[tuple[str, int | None]], tokenizer: Any, max_tokens: int | None
) -> list[NDArray[np.int32]]:
    chunks = []
    num_tokens = 0
    for tokens_P in iter_token_ids(segments, tokenizer):
        chunks.append(tokens_P)
        num_tokens += len(tokens_P)
        if max_tokens is not None and num_tokens >= max_tokens:
            break
    return chunks
