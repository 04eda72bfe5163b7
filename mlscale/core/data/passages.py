"""Detection of the passages that two texts share, from the hashes of their windows.

Shape letters: N values, which are bytes or tokens; W windows; H distinct windows.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

WINDOW_SIZE = 48
"""As bytes without spaces, about ten English words or 16 Chinese characters."""
MIN_LINE_BYTES = 20
"""Shorter lines, such as headings, recur in any text and do not count as copies."""
MAX_PARTIAL_WORD_BYTES = 24
"""A removed passage shrinks by up to this much at either end, to keep a partly matched word."""
HASH_BASE = 0x9E3779B97F4A7C15
HASH_BITS = 64
FILTER_BITS = 23
SPACE, NEWLINE = b" \n"
UTF8_CONTINUATION_BYTES = range(0x80, 0xC0)


def hash_value_windows(values_N: NDArray[np.integer[Any]]) -> NDArray[np.uint64]:
    """Return the (W,) polynomial hashes of all windows of `WINDOW_SIZE` values."""
    if len(values_N) < WINDOW_SIZE:
        return np.zeros(0, np.uint64)
    wide_N = values_N.astype(np.uint64)
    base = np.uint64(HASH_BASE)
    hashes = ((wide_N[:-2] * base + wide_N[1:-1]) * base + wide_N[2:]) * base
    width = 3
    while width < WINDOW_SIZE:  # which is 3 times a power of 2
        hashes = hashes[:-width] * np.uint64(pow(HASH_BASE, width, 1 << HASH_BITS)) + hashes[width:]
        width *= 2
    return hashes


def hash_windows(data: bytes) -> tuple[NDArray[np.uint64], NDArray[np.intp]]:
    """Return the (W,) hashes of a text without its spaces, and the (N,) offsets of the bytes."""
    values = np.frombuffer(data, np.uint8)
    offsets_N = np.flatnonzero((values != SPACE) & (values != NEWLINE))
    return hash_value_windows(values[offsets_N]), offsets_N


class WindowIndex:
    """A set of window hashes, which `hashes_H` lists in ascending order."""

    def __init__(self, hashes_W: NDArray[np.uint64]) -> None:
        self.hashes_H = np.unique(hashes_W)
        self._is_candidate = np.zeros(1 << FILTER_BITS, bool)  # avoids most binary searches
        self._is_candidate[_get_filter_slots(self.hashes_H)] = True

    def find(self, hashes_W: NDArray[np.uint64]) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
        """Return the positions of the windows that are in the set, and their indices in it."""
        starts = np.flatnonzero(self._is_candidate[_get_filter_slots(hashes_W)])
        indices = np.searchsorted(self.hashes_H[:-1], hashes_W[starts])
        is_match = self.hashes_H[indices] == hashes_W[starts]
        return starts[is_match], indices[is_match]


def _get_filter_slots(hashes: NDArray[np.uint64]) -> NDArray[np.int64]:
    return (hashes >> np.uint64(HASH_BITS - FILTER_BITS)).view(np.int64)


def merge_windows(starts: NDArray[np.intp]) -> list[tuple[int, int]]:
    """Return the (begin, end) of each passage that the windows at ascending positions cover."""
    if not len(starts):
        return []
    runs = np.split(starts, np.flatnonzero(np.diff(starts) > WINDOW_SIZE) + 1)
    return [(int(run[0]), int(run[-1]) + WINDOW_SIZE) for run in runs]


def locate_passages(
    data: bytes, offsets_N: NDArray[np.intp], starts: NDArray[np.intp]
) -> list[tuple[int, int]]:
    """Return the byte spans of the whole words that some windows of `hash_windows` cover."""
    return [
        (_align(data, int(offsets_N[begin]), 1), _align(data, int(offsets_N[end - 1]) + 1, -1))
        for begin, end in merge_windows(starts)
    ]


def _align(data: bytes, offset: int, direction: int) -> int:
    """Move an offset to a nearby word boundary, or if there is none, to a character boundary."""
    for moved in range(offset, offset + direction * MAX_PARTIAL_WORD_BYTES, direction):
        if moved in (0, len(data)) or {data[moved - 1], data[moved]} & {SPACE, NEWLINE}:
            return moved
    while data[offset] in UTF8_CONTINUATION_BYTES:
        offset += direction
    return offset
