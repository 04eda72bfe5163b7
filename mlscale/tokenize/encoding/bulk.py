"""Cached bulk encoder: split text into units, look up each unit, and gather their tokens.

A unit is a pre-token with its leading space; new units are encoded once. Units are indexed by an
open-addressing hash table whose 16-byte keys are the strings themselves, so lookups are exact.

Shape suffixes: U units; T tokens; S texts that start in a batch; K keys.
"""

from __future__ import annotations

import itertools
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from mlscale.core.errors import UserError
from mlscale.core.resources.allocations import format_bytes
from mlscale.core.resources.limits import get_available_memory
from mlscale.tokenize.encoding.token_codes import TokenCodes
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.encoding.word_encoder import UNIT_SEPARATOR

MAX_HASH_KEY_BYTES = 16
"""Length of a hash table key; longer units are cached in a dict instead."""

_MIX_LOW, _MIX_HIGH = np.uint64(0xD6E8FEB86659FD93), np.uint64(0x9E3779B97F4A7C15)
_MASK_LOW = np.array(
    [*((1 << 8 * min(n, 8)) - 1 for n in range(MAX_HASH_KEY_BYTES + 1)), 0], np.uint64
)
_MASK_HIGH = np.array(
    [*((1 << 8 * max(n - 8, 0)) - 1 for n in range(MAX_HASH_KEY_BYTES + 1)), 0], np.uint64
)
MAX_CACHED_UNITS = 2_000_000
MAX_CACHED_BYTES = 128_000_000
"""The cache is cleared when it has this many units, or bytes of tokens and long units."""
LONG_UNIT_OVERHEAD_BYTES = 120
MAX_BATCH_BYTES = 1 << 20
"""Long units are encoded in batches of about this size."""
MEMORY_PER_TEXT_BYTE = 300
"""Upper estimate of the bytes that `tokenizers` needs for each byte of one text."""


def check_text_fits(num_bytes: int) -> None:
    """Raise `UserError` if `tokenizers` would abort for lack of memory on a text of this size."""
    needed = MEMORY_PER_TEXT_BYTE * num_bytes
    if num_bytes > MAX_BATCH_BYTES and needed > get_available_memory():
        raise UserError(
            f"a document is too large: {format_bytes(num_bytes)} of it cannot be split for this "
            f"tokenizer, and needs about {format_bytes(needed)} of memory",
            "split it into shorter files, or encode each document alone with --append-eos",
        )


def pack_hash_keys(
    data: bytes, begin_K: NDArray[np.intp], length_K: NDArray[np.intp]
) -> tuple[NDArray[np.uint64], NDArray[np.uint64]]:
    """Pack substrings of `data` into 128-bit hash table keys.

    Args:
        data: Text without NUL bytes, because a trailing NUL would alias a shorter key.
        begin_K: (K,) start offsets of the substrings.
        length_K: (K,) their lengths; those above `MAX_HASH_KEY_BYTES` get the empty key.

    Returns:
        (K,) first eight bytes and (K,) remaining bytes of each key, as integers.
    """
    padded = np.frombuffer(data + bytes(MAX_HASH_KEY_BYTES), np.uint8)
    windows = np.ndarray((len(data) + 8,), "<u8", padded.data, strides=(1,))
    length_K = np.minimum(length_K, MAX_HASH_KEY_BYTES + 1)
    low_K = windows[begin_K] & _MASK_LOW[length_K]
    high_K = np.zeros(len(low_K), np.uint64)
    longer = np.flatnonzero(length_K > 8)
    high_K[longer] = windows[begin_K[longer] + 8] & _MASK_HIGH[length_K[longer]]
    return low_K, high_K


class UnitHashTable:
    """Vectorized hash table from non-empty 128-bit keys to unit indices, which start at 1."""

    def __init__(self) -> None:
        self._bits = 16
        self._slots = np.zeros(1 << self._bits, np.intp)
        self._low = np.zeros(1 << self._bits, np.uint64)
        self._high = np.zeros(1 << self._bits, np.uint64)
        self._indices: list[NDArray[np.intp]] = []
        self._num_keys = 0

    def find(self, low_K: NDArray[np.uint64], high_K: NDArray[np.uint64]) -> NDArray[np.intp]:
        """Look up the (K,) unit indices of keys, with 0 for missing keys."""
        slot_K = self._hash(low_K, high_K)
        index_K = self._slots.take(slot_K)
        colliding = np.flatnonzero(self._is_collision(index_K, low_K, high_K))
        while len(colliding):
            slot_K[colliding] = (slot_K[colliding] + 1) & (len(self._slots) - 1)
            probed = self._slots[slot_K[colliding]]
            index_K[colliding] = probed
            colliding = colliding[self._is_collision(probed, low_K[colliding], high_K[colliding])]
        return index_K

    def _is_collision(
        self, index_K: NDArray[np.intp], low_K: NDArray[np.uint64], high_K: NDArray[np.uint64]
    ) -> NDArray[np.bool_]:
        """Return a mask of the probed slots that are occupied by a different key."""
        differ: NDArray[np.bool_] = (self._low.take(index_K) != low_K) | (
            self._high.take(index_K) != high_K
        )
        differ &= index_K != 0
        return differ

    def add(
        self, low_K: NDArray[np.uint64], high_K: NDArray[np.uint64], index_K: NDArray[np.intp]
    ) -> None:
        """Insert distinct keys that are not yet in the hash table."""
        if not len(index_K):
            return
        self._num_keys += len(index_K)
        self._indices.append(index_K)
        last = int(index_K.max())
        if last >= len(self._low):
            self._low, self._high = (np.resize(half, 2 * last) for half in (self._low, self._high))
        self._low[index_K], self._high[index_K] = low_K, high_K
        if 4 * self._num_keys > len(self._slots):
            while 4 * self._num_keys > 1 << self._bits:
                self._bits += 1
            self._slots = np.zeros(1 << self._bits, np.intp)
            self._indices = [np.concatenate(self._indices)]
            index_K = self._indices[0]
        self._insert_slots(index_K)

    def _insert_slots(self, index_K: NDArray[np.intp]) -> None:
        """Insert unit indices into the first free slots by linear probing."""
        slot_K = self._hash(self._low[index_K], self._high[index_K])
        while len(index_K):
            free = self._slots[slot_K] == 0
            self._slots[slot_K[free]] = index_K[free]
            pending = self._slots[slot_K] != index_K
            index_K = index_K[pending]
            slot_K = (slot_K[pending] + 1) & (len(self._slots) - 1)

    def _hash(self, low_K: NDArray[np.uint64], high_K: NDArray[np.uint64]) -> NDArray[np.int64]:
        mixed_K = (low_K ^ high_K * _MIX_HIGH) * _MIX_LOW
        return (mixed_K >> np.uint64(64 - self._bits)).astype(np.int64)


class UnitEncoder(Protocol):
    """Protocol for splitting text into cacheable units (words or chunks) and encoding them."""

    def normalize(self, data: bytes) -> bytes:
        """Normalize texts before they are split into units."""

    def split_units(self, data: bytes) -> NDArray[np.intp]:
        """Return the (U + 1,) start offsets of the units, followed by the end of the data."""

    def get_predefined_units(self) -> dict[bytes, list[int]]:
        """Return the token codes of units (up to 16 bytes each) that bypass `encode`."""

    def encode(self, units: bytes) -> tuple[NDArray[np.uint32], NDArray[np.int64]]:
        """Encode separator-prefixed units; return (T,) token codes and (U,) token counts."""


class CachedBulkEncoder:
    """Bulk encoder that tokenizes each distinct word or chunk once, using a `UnitEncoder`."""

    def __init__(self, encoder: UnitEncoder) -> None:
        self._encoder = encoder
        self._reset_cache()

    def encode_bytes(self, data: bytes) -> TokenCodes:
        """Encode a batch of non-empty UTF-8 texts, each prefixed with the text start byte.

        A text may continue in the next call, provided that the break is before a whitespace
        character.
        """
        data = self._encoder.normalize(data)
        edges = self._encoder.split_units(data)
        index_U = self._lookup_units(data, edges)
        begin_U = self._end.take(index_U - 1)
        length_U = self._end.take(index_U) - begin_U
        end_U = np.cumsum(length_U)
        before_U = end_U - length_U
        from_T = np.repeat(begin_U - before_U, length_U)
        from_T += np.arange(len(from_T))
        at_S = np.flatnonzero(np.frombuffer(data, np.uint8) == TEXT_START_BYTE[0])
        return TokenCodes(self._codes.take(from_T), before_U[np.searchsorted(edges, at_S)])

    def _reset_cache(self) -> None:
        """Clear the cache and seed it with the encoder's predefined whitespace units."""
        self._table = UnitHashTable()
        self._long_unit_indices: dict[bytes, int] = {}
        self._codes = np.zeros(1 << 16, np.uint32)
        self._end = np.zeros(1 << 16, np.int64)
        self._num_units = self._num_bytes = 0
        known = self._encoder.get_predefined_units()
        if known:
            codes = np.array(list(itertools.chain(*known.values())), np.uint32)
            indices = self._store_tokens(codes, np.array([len(item) for item in known.values()]))
            length = np.array([len(item) for item in known], np.intp)
            keys = pack_hash_keys(b"".join(known), np.cumsum(length) - length, length)
            self._table.add(*keys, indices)

    def _lookup_units(self, data: bytes, edges: NDArray[np.intp]) -> NDArray[np.intp]:
        """Return the (U,) cache indices of the units, encoding those that are not cached."""
        if self._num_units > MAX_CACHED_UNITS or self._num_bytes > MAX_CACHED_BYTES:
            self._reset_cache()
        length_U = np.diff(edges)
        if b"\0" in data:  # keys cannot contain NUL
            at = np.flatnonzero(np.frombuffer(data, np.uint8) == 0)
            length_U[np.searchsorted(edges, at, side="right") - 1] = MAX_HASH_KEY_BYTES + 1
        low_U, high_U = pack_hash_keys(data, edges[:-1], length_U)
        index_U = self._table.find(low_U, high_U)
        missing = np.flatnonzero(index_U == 0)
        if len(missing):
            is_long = length_U[missing] > MAX_HASH_KEY_BYTES
            short = missing[~is_long]
            long = missing[is_long]
            spans = zip(edges[long].tolist(), edges[long + 1].tolist(), strict=True)
            index_U[long] = self._cache_long_units([data[begin:end] for begin, end in spans])
            index_U[short] = self._cache_short_units(
                data, edges[short], length_U[short], low_U[short], high_U[short]
            )
        return index_U

    def _cache_short_units(
        self,
        data: bytes,
        begin_K: NDArray[np.intp],
        length_K: NDArray[np.intp],
        low_K: NDArray[np.uint64],
        high_K: NDArray[np.uint64],
    ) -> NDArray[np.intp]:
        """Encode and cache short units, which may repeat, and return their (K,) cache indices."""
        if not len(begin_K):
            return np.zeros(0, np.intp)
        order_K = np.lexsort((high_K, low_K))
        low_K, high_K = low_K[order_K], high_K[order_K]
        is_first_K = np.ones(len(order_K), bool)
        is_first_K[1:] = (low_K[1:] != low_K[:-1]) | (high_K[1:] != high_K[:-1])
        new = order_K[is_first_K]
        encoded = self._encoder.encode(join_with_separators(data, begin_K[new], length_K[new]))
        indices = self._store_tokens(*encoded)
        self._table.add(low_K[is_first_K], high_K[is_first_K], indices)
        index_K = np.empty(len(order_K), np.intp)
        index_K[order_K] = indices[np.cumsum(is_first_K) - 1]
        return index_K

    def _cache_long_units(self, units: list[bytes]) -> list[int]:
        """Return the cache indices of units that are too long for keys, encoding new ones."""
        known = self._long_unit_indices
        new = list(dict.fromkeys(unit for unit in units if unit not in known))
        sizes = np.fromiter(map(len, new), np.int64, len(new))
        check_text_fits(int(sizes.max(initial=0)))
        _, firsts = np.unique((np.cumsum(sizes) - sizes) // MAX_BATCH_BYTES, return_index=True)
        for begin, end in itertools.pairwise([*firsts.tolist(), len(new)]):
            batch = new[begin:end]
            indices = self._store_tokens(
                *self._encoder.encode(UNIT_SEPARATOR + UNIT_SEPARATOR.join(batch))
            )
            known.update(zip(batch, indices.tolist(), strict=True))
        self._num_bytes += int(sizes.sum()) + LONG_UNIT_OVERHEAD_BYTES * len(new)
        return [known[unit] for unit in units]

    def _store_tokens(
        self, codes: NDArray[np.uint32], lengths: NDArray[np.int64]
    ) -> NDArray[np.intp]:
        """Append the tokens of new units to the cache and return the units' indices."""
        first, last = self._num_units + 1, self._num_units + len(lengths)
        begin = int(self._end[first - 1])
        ends = begin + np.cumsum(lengths)
        self._codes = _ensure_capacity(self._codes, int(ends[-1]))
        self._end = _ensure_capacity(self._end, last + 1)
        self._codes[begin : ends[-1]] = codes
        self._end[first : last + 1] = ends
        self._num_units = last
        self._num_bytes += codes.nbytes
        return np.arange(first, last + 1, dtype=np.intp)


def join_with_separators(
    data: bytes, begin_K: NDArray[np.intp], length_K: NDArray[np.intp]
) -> bytes:
    """Concatenate the substrings given by (K,) offsets and lengths, each after a separator byte."""
    size_K = length_K + 1
    end_K = np.cumsum(size_K)
    offset_K = end_K - size_K
    from_N = np.repeat(begin_K - offset_K - 1, size_K)
    from_N += np.arange(len(from_N))
    text_N = np.frombuffer(data, np.uint8).take(
        from_N, mode="clip"
    )  # index -1 is overwritten below
    text_N[offset_K] = UNIT_SEPARATOR[0]
    return text_N.tobytes()


def _ensure_capacity(array: NDArray[Any], length: int) -> NDArray[Any]:
    """Return the array, resized to twice `length` if it is shorter than `length`."""
    return array if length <= len(array) else np.resize(array, 2 * length)
