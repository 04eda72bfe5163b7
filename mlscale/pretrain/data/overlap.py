"""Removal of validation text from the training documents, with memory bounded by the former.

Copies are found by content, so it does not matter how lines were joined, wrapped or split. A
training passage is a copy if it shares `WINDOW_SIZE` consecutive bytes with a validation document,
ignoring spaces, or if it is a whole validation line of at least `MIN_LINE_BYTES`.

Shape letters: N bytes without spaces; W windows; H distinct validation windows.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from mlscale.core.data.passages import (
    MIN_LINE_BYTES,
    NEWLINE,
    SPACE,
    WINDOW_SIZE,
    WindowIndex,
    hash_windows,
    locate_passages,
)

DOCUMENTS_PER_CHUNK = 256


class OverlapFilter:
    """Removes copies of validation text from a stream of documents.

    Args:
        validation: The lines of each validation document.

    Attributes:
        num_chars: Number of characters in the documents that have been filtered.
        num_removed_chars: Number of these characters that were removed.
    """

    def __init__(self, validation: Sequence[Sequence[str]]) -> None:
        self._validation = validation
        self._lines = {
            line
            for lines in validation
            for line in lines
            if len(line.encode()) >= MIN_LINE_BYTES or len(lines) == 1
        }
        hashes = [hash_windows(" ".join(lines).encode())[0] for lines in validation]
        self._windows = WindowIndex(np.concatenate([np.zeros(0, np.uint64), *hashes]))
        self._window_hits_H = np.zeros(len(self._windows.hashes_H), np.int64)
        self._line_hits: Counter[str] = Counter()
        self.num_chars = self.num_removed_chars = 0

    def filter(self, documents: Iterable[Sequence[str]]) -> Iterator[str]:
        """Yield each document, given as lines, without the copies. Skip it if nothing is left."""
        remaining = iter(documents)
        while chunk := list(itertools.islice(remaining, DOCUMENTS_PER_CHUNK)):
            size = sum(len(line) + 1 for lines in chunk for line in lines) - len(chunk)
            texts = self._filter_chunk(chunk)
            self.num_chars += size
            self.num_removed_chars += size - sum(map(len, texts))
            yield from texts

    def count_copied_chars(self) -> list[list[float]]:
        """Estimate how many characters were removed because of each line of each document."""
        counts = []
        for lines in self._validation:
            hashes_W, _ = hash_windows(" ".join(lines).encode())
            hits_W = self._window_hits_H[np.searchsorted(self._windows.hashes_H, hashes_W)]
            ends = np.cumsum([len(line.encode()) - line.count(" ") for line in lines])
            copies = [
                int(hits_W[max(0, begin - WINDOW_SIZE + 1) : end].max(initial=0))
                for begin, end in itertools.pairwise([0, *ends])
            ]
            counts.append(
                [
                    (len(line) + 1.0) * max(count, self._line_hits[line])
                    for line, count in zip(lines, copies, strict=True)
                ]
            )
        return counts

    def _filter_chunk(self, chunk: Sequence[Sequence[str]]) -> list[str]:
        """Filter documents as one text, to find the copies that continue in the next document."""
        data = "\n".join(map(" ".join, chunk)).encode()
        spans = [*self._find_copied_windows(data), *self._find_copied_lines(chunk)]
        if not spans:
            return data.decode().split("\n")
        values = np.frombuffer(data, np.uint8).copy()
        is_newline = values == NEWLINE
        for begin, end in spans:
            values[begin:end] = SPACE
        values[is_newline] = NEWLINE
        texts = (" ".join(text.split()) for text in values.tobytes().decode().split("\n"))
        return [text for text in texts if text]

    def _find_copied_lines(self, chunk: Sequence[Sequence[str]]) -> Iterator[tuple[int, int]]:
        """Yield the byte spans of the lines that are also validation lines."""
        if self._lines.isdisjoint(itertools.chain.from_iterable(chunk)):
            return
        begin = 0
        for line in itertools.chain.from_iterable(chunk):
            end = begin + len(line.encode())
            if line in self._lines:
                self._line_hits[line] += 1
                yield begin, end
            begin = end + 1

    def _find_copied_windows(self, data: bytes) -> list[tuple[int, int]]:
        """Return the byte spans that are covered by validation windows."""
        hashes_W, offsets_N = hash_windows(data)
        starts, indices = self._windows.find(hashes_W)
        np.add.at(self._window_hits_H, indices, 1)
        return locate_passages(data, offsets_N, starts)
