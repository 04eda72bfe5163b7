"""Removal of the test text from a language model's training text.

Passages and lines are copies as in `pretrain run`, but a fine-tuned model must also learn the form
of its data. So the remaining text keeps its spacing, a record is left out whole or not at all, and
boilerplate stays. For example, if every record begins with the same instruction, only the records
whose remainder is in the test text are left out.

Shape letters: N bytes or tokens; W windows; H distinct windows; P tokens of a split.
"""

from __future__ import annotations

import io
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.copies import COPIES_HINT, describe_copies, leaves_out_copies
from mlscale.core.data.holdout import compute_position
from mlscale.core.data.passages import (
    MIN_LINE_BYTES,
    WINDOW_SIZE,
    WindowIndex,
    hash_value_windows,
    hash_windows,
    locate_passages,
    merge_windows,
)
from mlscale.core.data.texts import TextDataset, hash_splits
from mlscale.core.errors import UserError
from mlscale.core.report.numbers import format_count
from mlscale.core.runs.reporter import WarningNote

type Texts = Iterable[tuple[str, bool]]
"""Records or blocks of plain text, each with whether it is a record."""

MIN_BOILERPLATE_COUNT = 3
"""A passage that occurs this often in the test text is part of a template, not of one example."""
TOKENS_PER_CHUNK = 1 << 20
BYTES_PER_BLOCK = 1 << 20
REPETITION_WARNING = WarningNote(
    "most of the test text is repeated throughout the training text, so the test loss does not "
    "show how the model does on new text; pass other text as --test-data"
)
NO_SCORES_WARNING = WarningNote(
    "no test scores are reported, because the test text is repeated throughout the training text; "
    "remove the repetitions, or hold out other text"
)
_TO_SPACES = bytes.maketrans(b"\t\r", b"  ")


class _TestWindows:
    """The windows of the test text, given as (W,) hashes."""

    def __init__(self, hashes_W: NDArray[np.uint64]) -> None:
        self._index = WindowIndex(hashes_W)
        self._indices_W = np.searchsorted(self._index.hashes_H, hashes_W)
        counts_H = np.bincount(self._indices_W)
        self._is_boilerplate_H = np.zeros(len(counts_H), bool)
        self._is_found_H = np.zeros(len(counts_H), bool)
        recurring = np.flatnonzero(counts_H[self._indices_W] >= MIN_BOILERPLATE_COUNT)
        # Half a window of boilerplate and the first words after it also recur by chance.
        for begin, end in merge_windows(recurring):
            starts = slice(max(0, begin - WINDOW_SIZE // 2), end - WINDOW_SIZE // 2)
            self._is_boilerplate_H[self._indices_W[starts]] = True

    @property
    def is_mostly_boilerplate(self) -> bool:
        """Whether most windows are boilerplate that has also been found in the training text."""
        is_trained_W = (self._is_boilerplate_H & self._is_found_H)[self._indices_W]
        return bool(is_trained_W.sum() > len(is_trained_W) / 2)

    def find_copies(self, hashes_W: NDArray[np.uint64]) -> NDArray[np.intp]:
        """Return the positions of the training windows that are copies."""
        starts, indices = self._index.find(hashes_W)
        self._is_found_H[indices] = True
        return starts[~self._is_boilerplate_H[indices]]


class CopyFilter:
    """Removes copies of the test text from a stream of training texts.

    Attributes:
        counts: The numbers of copied records and characters that have been found, by noun.
    """

    def __init__(self, test: Iterable[tuple[str | bytes, bool]]) -> None:
        self.counts: Counter[str] = Counter()
        self._records: set[float] = set()
        lines: Counter[bytes] = Counter()
        parts = []
        for text, is_record in test:
            if is_record:
                if (position := compute_position(text)) in self._records:
                    continue  # a repeated example is no boilerplate
                self._records.add(position)
            parts.append(_encode(text).translate(_TO_SPACES))
            lines.update(b" ".join(line.split()) for line in parts[-1].split(b"\n"))
        self._lines = {
            line
            for line, count in lines.items()
            if len(line) >= MIN_LINE_BYTES and count < MIN_BOILERPLATE_COUNT
        }
        self._windows = _TestWindows(hash_windows(b"\n".join(parts))[0])

    def filter(self, texts: Texts) -> Iterator[tuple[str, bool]]:
        """Yield the texts without the copies."""
        for text, is_record in texts:
            if is_record and compute_position(text) in self._records:
                self.counts["training record"] += 1
                continue
            data = _encode(text)
            is_copy_N = self._mark_copies(data.translate(_TO_SPACES))
            if is_record and is_copy_N.sum() > len(data) / 2:
                self.counts["training record"] += 1
            elif is_record or not is_copy_N.any():
                yield text, is_record
            else:
                kept = np.frombuffer(data, np.uint8)[~is_copy_N].tobytes().decode(errors="replace")
                self.counts["training character"] += len(text) - len(kept)
                yield kept, False

    def filter_bytes(self, text: bytes) -> bytes:
        """Return plain text in any encoding without the copies."""
        parts = []
        stream = io.BytesIO(text)
        while block := stream.read(BYTES_PER_BLOCK) + stream.readline(BYTES_PER_BLOCK):
            is_copy_N = self._mark_copies(block.translate(_TO_SPACES))
            parts.append(np.frombuffer(block, np.uint8)[~is_copy_N].tobytes())
        kept = b"".join(parts)
        if len(kept) < len(text):
            self.counts["training byte"] += len(text) - len(kept)
        return kept

    def describe(self) -> list[str]:
        """Return the notes on the texts that have been filtered."""
        amount = " and ".join(format_count(count, noun) for noun, count in self.counts.items())
        notes = [describe_copies(amount, are_left_out=True)] if amount else []
        if self._windows.is_mostly_boilerplate:
            # Records that share a long template are still new, since their copies are left out.
            notes.append(REPETITION_WARNING if self._records else NO_SCORES_WARNING)
        return notes

    def _mark_copies(self, data: bytes) -> NDArray[np.bool_]:
        is_copy_N = np.zeros(len(data), bool)
        hashes_W, offsets_N = hash_windows(data)
        for begin, end in locate_passages(data, offsets_N, self._windows.find_copies(hashes_W)):
            is_copy_N[begin:end] = True
        begin = 0
        for line in data.splitlines(keepends=True):
            normalized = b" ".join(line.split())
            if normalized in self._lines or (
                self._records and compute_position(normalized) in self._records
            ):
                is_copy_N[begin : begin + len(line)] = True
            begin += len(line)
        return is_copy_N


def _encode(text: str | bytes) -> bytes:
    return text if isinstance(text, bytes) else text.encode(errors="surrogatepass")


def remove_copied_text(dataset: TextDataset, seq_len: int) -> TextDataset:
    """Return a dataset without the copies, unless a resumed run has trained on them.

    Raises:
        UserError: No more than `seq_len` bytes of training text remain.
    """
    if not leaves_out_copies():
        return dataset
    copies = CopyFilter((text, False) for text in dataset.test)
    train = tuple(map(copies.filter_bytes, dataset.train))
    if copies.counts and sum(map(len, train)) <= seq_len:
        raise UserError("the test text also contains nearly all of the training text", COPIES_HINT)
    source = replace(dataset.source, sha256=hash_splits(train, dataset.test))
    return replace(dataset, train=train, source=source, notes=(*dataset.notes, *copies.describe()))


def remove_copied_tokens(
    train_P: NDArray[np.int32], test_P: NDArray[np.int32], min_tokens: int
) -> tuple[list[NDArray[np.int32]], list[str]]:
    """Return the parts of the training tokens between the passages of an automatic test split.

    Here, a window is `WINDOW_SIZE` tokens, because the parts of one text share many short passages.
    A text that consists of repetitions stays whole, with `NO_SCORES_WARNING`.
    """
    are_left_out = leaves_out_copies()
    warning = NO_SCORES_WARNING if are_left_out else REPETITION_WARNING
    windows = _TestWindows(hash_value_windows(test_P))
    copies = _find_passages(train_P, windows)
    num_copied = sum(end - begin for begin, end in copies)
    num_spare = min(len(train_P) // 2, len(train_P) - min_tokens)
    if copies and num_copied > num_spare:
        return [train_P], [warning]
    notes: list[str] = [warning] if windows.is_mostly_boilerplate else []
    if not copies:
        return [train_P], notes
    amount = format_count(num_copied, "training token")
    notes.append(describe_copies(amount, are_left_out=are_left_out))
    if not are_left_out:
        return [train_P], notes
    return np.split(train_P, [offset for passage in copies for offset in passage])[::2], notes


def _find_passages(tokens_P: NDArray[np.int32], windows: _TestWindows) -> list[tuple[int, int]]:
    starts = [np.zeros(0, np.intp)]
    for offset in range(0, len(tokens_P), TOKENS_PER_CHUNK):
        chunk = tokens_P[offset : offset + TOKENS_PER_CHUNK + WINDOW_SIZE - 1]
        starts.append(offset + windows.find_copies(hash_value_windows(chunk)))
    return merge_windows(np.concatenate(starts))
