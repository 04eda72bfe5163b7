"""Tokenization of a corpus into one array of IDs, which is cached on disk for large files.

Every process of a run loads the task. With the cache, only the first one tokenizes, and all of them
share the array's memory.

Shape letters: P tokens of the corpus.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.data.corpus.config import TextReadOptions
from mlscale.core.data.corpus.read import open_corpus
from mlscale.core.data.corpus.records import DEFAULT_TEXT_COLUMN
from mlscale.core.data.source import hash_arrays, hash_texts
from mlscale.core.environment import get_cache_dir
from mlscale.core.errors import MlscaleError
from mlscale.core.files import write_atomic

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from numpy.typing import NDArray

    from mlscale.core.data.corpus.read import Corpus

MIN_CACHED_CORPUS_BYTES = 4_000_000
CACHE_FORMAT_VERSION = "2"
"""Increment this when the same text and tokenizer yield different tokens."""
SEGMENT_CHARS = 10_000
SEGMENTS_PER_CALL = 32
"""The tokenizer encodes this many segments of whole lines in parallel."""


def tokenize_corpus(
    name: str, *, tokenizer: Any, column: str | None, max_tokens: int | None
) -> tuple[NDArray[np.int32], str, list[str]]:
    """Tokenize a corpus without special tokens.

    Args:
        name: A file, a directory or `hf:ID`.
        tokenizer: A Transformers tokenizer.
        column: The text column of tables and Hub datasets. Default: "text".
        max_tokens: If set, reading stops after this many tokens.

    Returns:
        The token IDs (P,), their SHA-256 and notes on how the files were read.

    Raises:
        UserError: The corpus cannot be read.
    """
    rules = TextReadOptions(long_lines="cut")
    corpus = open_corpus([name], rules=rules, column=column or DEFAULT_TEXT_COLUMN)
    notes = list(corpus.notes)
    corpus.on_note = notes.append
    cache_file = None if max_tokens else _find_cache_file(corpus, tokenizer)
    tokens_P = None if cache_file is None else _read_cache(cache_file)
    if tokens_P is None:
        blocks = corpus.iter_blocks(lambda *_: None)
        tokens_P = _encode(_split_into_segments(blocks), tokenizer, max_tokens)
        if cache_file is not None:
            _write_cache(cache_file, tokens_P)
    return tokens_P, hash_arrays([tokens_P]), notes


def _split_into_segments(blocks: Iterable[str]) -> Iterator[str]:
    """Regroup text into segments of whole lines that do not depend on the reader's block size."""
    lines: list[str] = []
    size = 0
    for block in blocks:
        for line in io.StringIO(block, newline=None):  # converts Windows line endings
            lines.append(line)
            size += len(line)
            if size >= SEGMENT_CHARS:
                yield "".join(lines)
                lines, size = [], 0
    if lines:
        yield "".join(lines)


def _encode(segments: Iterator[str], tokenizer: Any, max_tokens: int | None) -> NDArray[np.int32]:
    chunks: list[NDArray[np.int32]] = [np.empty(0, np.int32)]
    num_tokens = 0
    while max_tokens is None or num_tokens < max_tokens:
        texts = [segment for _, segment in zip(range(SEGMENTS_PER_CALL), segments, strict=False)]
        if not texts:
            break
        for token_ids in tokenizer(texts, add_special_tokens=False, verbose=False)["input_ids"]:
            chunks.append(np.array(token_ids, np.int32))
            num_tokens += len(token_ids)
    return np.concatenate(chunks)[:max_tokens]


def _find_cache_file(corpus: Corpus, tokenizer: Any) -> Path | None:
    """Return the cache file for the contents of a corpus and a tokenizer, or None if not cached."""
    backend = getattr(tokenizer, "backend_tokenizer", None)
    if (
        backend is None
        or sum(path.stat().st_size for path in corpus.paths) < MIN_CACHED_CORPUS_BYTES
    ):
        return None
    key = [CACHE_FORMAT_VERSION, corpus.column, backend.to_str()]
    for path in corpus.paths:
        with path.open("rb") as file:
            key += [*path.suffixes, hashlib.file_digest(file, "sha256").hexdigest()]
    return get_cache_dir() / f"tokens-{hash_texts(key)[:32]}.bin"


def _read_cache(file: Path) -> NDArray[np.int32] | None:
    try:
        return np.memmap(file, np.int32, "r")
    except (OSError, ValueError):
        return None


def _write_cache(file: Path, tokens_P: NDArray[np.int32]) -> None:
    with contextlib.suppress(OSError, MlscaleError):  # training works without the cache
        file.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(file, tokens_P.tobytes())
