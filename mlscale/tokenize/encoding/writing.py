"""Ids on disk: in parts while they are encoded, then in one file, or a table with a row a document.

Beside `ids.bin`, which is numbers and nothing else: `ids.words.bin`, two bits for each token
(it starts a word, it is of a word); `ids.documents.bin`, 64-bit numbers of the tokens at which
documents begin; and `ids.json`, written last, which says what they all are.

Letters: T tokens, D documents, S texts that start.
"""

from __future__ import annotations

import io
import os
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, BinaryIO

import numpy as np

from mlscale.core.files import to_json, write_atomic, writing
from mlscale.tokenize.encoding.coded import Coded
from mlscale.tokenize.tokenizer.tokenizer import number_words

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from numpy.typing import NDArray

ENDINGS = (".bin", ".words.bin", ".documents.bin")
TOKENS_A_BYTE = 4
SCHEMA = "mlscale.ids/1"
TOKENS = 1 << 24
"""In a file, more or less: a shard may be all of a packed file, which memory cannot hold."""


def number_in_documents(
    start_T: NDArray[np.bool_], of_word_T: NDArray[np.bool_], begin_D: NDArray[np.int64]
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the number of each token's word in its document, and its place in the word.

    Args:
        start_T: (T,) whether a word begins.
        of_word_T: (T,) whether a token is of a word.
        begin_D: (D,) number of tokens before each document, the first 0.

    Returns:
        (T,) numbers from 0 on in each document and (T,) places from 0 on; -1 for spaces.
    """
    words_T = np.cumsum(start_T, dtype=np.int64)
    word_T, in_word_T = number_words(words_T, of_word_T)
    before_D = np.concatenate([[0], words_T])[begin_D]
    before_T = np.repeat(before_D, np.diff(begin_D, append=len(start_T)))
    word_T[of_word_T] -= before_T[of_word_T]
    return word_T, in_word_T


def dtype_for(vocabulary_size: int) -> str:
    """Return the smallest of two little-endian types that holds every id."""
    return "<u2" if vocabulary_size <= 1 << 16 else "<u4"


def beside(target: Path, ending: str) -> Path:
    """Return the path of one of the files, as in `ids.words.bin`."""
    return target.with_name(target.name + ending)


def write_ids(target: Path, parts: Iterable[Coded], facts: dict[str, Any]) -> None:
    """Write tokens and what belongs to them; what was there before is replaced at the end.

    Args:
        target: Path without an ending.
        parts: The tokens in order.
        facts: What `ids.json` says beside the form of the files.

    Raises:
        WorkFailed: The disk is full.
    """
    dtype = dtype_for(facts["tokenizer"]["vocabulary_size"])
    files = [beside(target, ending) for ending in ENDINGS]
    unfinished = [beside(target, f"{ending}.unfinished") for ending in ENDINGS]
    with writing(target), ExitStack() as stack:
        for path in unfinished:
            stack.callback(path.unlink, missing_ok=True)
        with ExitStack() as opened:
            ids, words, documents = (opened.enter_context(one.open("wb")) for one in unfinished)
            _write_all(parts, dtype, ids, words, documents)
            for file in (ids, words, documents):
                file.flush()
                os.fsync(file.fileno())
        beside(target, ".json").unlink(missing_ok=True)
        for path, final in zip(unfinished, files, strict=True):
            path.replace(final)
    write_atomic(
        beside(target, ".json"), to_json({"schema": SCHEMA, "dtype": dtype, **facts}) + "\n"
    )


def _write_all(
    parts: Iterable[Coded], dtype: str, ids: BinaryIO, words: BinaryIO, documents: BinaryIO
) -> None:
    done = 0
    held = np.zeros((0, 2), bool)  # bits of fewer tokens than a byte has room for
    for part in parts:
        ids.write(part.ids().astype(dtype).data)
        documents.write((part.starts_S + done).astype("<i8").data)
        done += len(part.codes_T)
        bits = np.concatenate([held, np.stack([part.word_starts(), part.of_words()], axis=1)])
        cut = len(bits) - len(bits) % TOKENS_A_BYTE
        words.write(np.packbits(bits[:cut]).data)
        held = bits[cut:]
    words.write(np.packbits(held).data)


def write_table(target: Path, parts: Iterable[Coded], facts: dict[str, Any]) -> None:
    """Write the columns `input_ids` and `word_ids`, numbers of words with null for spaces.

    Args:
        target: Path without its ending.
        parts: The tokens in order; a part is a group of rows.
        facts: What the table's own metadata say, as `mlscale`.

    Raises:
        WorkFailed: The disk is full.
    """
    import pyarrow as pa  # type: ignore[import-untyped]
    import pyarrow.parquet as pq  # type: ignore[import-untyped]

    kind = pa.from_numpy_dtype(np.dtype(dtype_for(facts["tokenizer"]["vocabulary_size"])))
    schema = pa.schema(
        {"input_ids": pa.large_list(kind), "word_ids": pa.large_list(pa.int32())},
        metadata={"mlscale": to_json(facts)},
    )
    unfinished = beside(target, ".parquet.unfinished")
    with writing(target):
        try:
            with pq.ParquetWriter(unfinished, schema) as file:
                for part in parts:
                    file.write_table(pa.table(_columns(part, kind), schema=schema))
            unfinished.replace(beside(target, ".parquet"))
        finally:
            unfinished.unlink(missing_ok=True)


def _columns(part: Coded, kind: Any) -> list[Any]:
    import pyarrow as pa

    edges = pa.array(np.append(part.starts_S, len(part.codes_T)))
    of_word_T = part.of_words()
    word_T, _ = number_in_documents(part.word_starts(), of_word_T, part.starts_S)
    return [
        pa.LargeListArray.from_arrays(edges, pa.array(part.ids().astype(kind.to_pandas_dtype()))),
        pa.LargeListArray.from_arrays(edges, pa.array(word_T.astype(np.int32), mask=~of_word_T)),
    ]


class PartWriter:
    """Writes the tokens of a shard.

    Attributes:
        num_files: Files written.
    """

    def __init__(self, folder: Path, shard: int) -> None:
        self._folder, self._shard = folder, shard
        self._held = [Coded(np.zeros(0, np.uint32), np.zeros(0, np.int64))]
        self._num_held, self._room = 0, TOKENS
        self.num_files = 0

    def add(self, coded: Coded) -> None:
        """Take in tokens, and write those of the documents before the last when there are many.

        Raises:
            WorkFailed: The disk is full.
        """
        self._held.append(coded)
        self._num_held += len(coded.codes_T)
        if self._num_held < self._room:
            return
        held = _concatenated(self._held)
        cut = int(held.starts_S[-1])
        if cut:
            self._write(Coded(held.codes_T[:cut], held.starts_S[:-1]))
        rest = Coded(held.codes_T[cut:].copy(), held.starts_S[-1:] - cut)
        self._held, self._num_held = [rest], len(rest.codes_T)
        self._room = TOKENS + 2 * self._num_held

    def close(self) -> None:
        """Write the rest."""
        self._write(_concatenated(self._held))

    def _write(self, coded: Coded) -> None:
        path = _path_of(self._folder, self._shard, self.num_files)
        with writing(path):
            self._folder.mkdir(parents=True, exist_ok=True)
        content = io.BytesIO()
        np.savez(content, codes_T=coded.codes_T, starts_S=coded.starts_S)
        write_atomic(path, content.getvalue())
        self.num_files += 1


def read_parts(folder: Path, shard: int, num_files: int) -> Iterator[Coded]:
    """Yield the tokens of a shard, file by file."""
    for number in range(num_files):
        with np.load(_path_of(folder, shard, number), allow_pickle=False) as part:
            yield Coded(part["codes_T"], part["starts_S"])


def has_parts(folder: Path, shard: int, num_files: int) -> bool:
    """Return whether all files of a shard are there."""
    return all(_path_of(folder, shard, number).is_file() for number in range(num_files))


def _concatenated(parts: list[Coded]) -> Coded:
    sizes = [len(part.codes_T) for part in parts]
    before = np.cumsum([0, *sizes])
    starts = [part.starts_S + at for part, at in zip(parts, before, strict=False)]
    return Coded(np.concatenate([part.codes_T for part in parts]), np.concatenate(starts))


def _path_of(folder: Path, shard: int, number: int) -> Path:
    return folder / f"{shard:06}-{number:04}.npz"
