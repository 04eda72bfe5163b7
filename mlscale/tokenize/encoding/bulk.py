"""Texts into tokens by distinct units: cut, look each up, gather; new ones are encoded once.

Units are numbered by a hash table with open addressing whose keys are the strings themselves, 16
bytes each, so that no two are ever taken for one.

Letters: U units, T tokens, S texts that start, K keys.
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from mlscale.tokenize.encoding.coded import Coded
from mlscale.tokenize.encoding.cutting import START
from mlscale.tokenize.encoding.word_encoder import END

if TYPE_CHECKING:
    from numpy.typing import NDArray

LONGEST = 16
"""Bytes of a key."""

_MIX_LOW, _MIX_HIGH = np.uint64(0xD6E8FEB86659FD93), np.uint64(0x9E3779B97F4A7C15)
_MASK_LOW = np.array([*((1 << 8 * min(n, 8)) - 1 for n in range(LONGEST + 1)), 0], np.uint64)
_MASK_HIGH = np.array([*((1 << 8 * max(n - 8, 0)) - 1 for n in range(LONGEST + 1)), 0], np.uint64)
MOST_UNITS = 4_000_000
"""Distinct units that are remembered; then all are forgotten, so that memory has an end."""


def keys_of(
    data: bytes, begin_K: NDArray[np.intp], length_K: NDArray[np.intp]
) -> tuple[NDArray[np.uint64], NDArray[np.uint64]]:
    """Return parts of a text as keys.

    Args:
        data: Text without the byte 0: text that ends in it has the key of a shorter one.
        begin_K: (K,) where parts begin.
        length_K: (K,) their lengths; what is longer than `LONGEST` gets the key of nothing.

    Returns:
        (K,) the first eight bytes as numbers, and (K,) the rest.
    """
    padded = np.frombuffer(data + bytes(LONGEST), np.uint8)
    windows = np.ndarray((len(data) + 8,), "<u8", padded.data, strides=(1,))
    length_K = np.minimum(length_K, LONGEST + 1)
    low_K = windows[begin_K] & _MASK_LOW[length_K]
    high_K = np.zeros(len(low_K), np.uint64)
    longer = np.flatnonzero(length_K > 8)
    high_K[longer] = windows[begin_K[longer] + 8] & _MASK_HIGH[length_K[longer]]
    return low_K, high_K


class KeyTable:
    """Numbers from 1 on, by key. The empty string is no key."""

    def __init__(self) -> None:
        self._bits = 16
        self._slots = np.zeros(1 << self._bits, np.intp)
        self._low = np.zeros(1 << self._bits, np.uint64)
        self._high = np.zeros(1 << self._bits, np.uint64)
        self._numbers: list[NDArray[np.intp]] = []
        self._num_keys = 0

    def find(self, low_K: NDArray[np.uint64], high_K: NDArray[np.uint64]) -> NDArray[np.intp]:
        """Return (K,) the numbers of keys, 0 for those that are not in the table."""
        slot_K = self._home(low_K, high_K)
        found_K = self._slots.take(slot_K)
        other = np.flatnonzero(self._differ(found_K, low_K, high_K))
        while len(other):
            slot_K[other] = (slot_K[other] + 1) & (len(self._slots) - 1)
            found = self._slots[slot_K[other]]
            found_K[other] = found
            other = other[self._differ(found, low_K[other], high_K[other])]
        return found_K

    def _differ(
        self, found_K: NDArray[np.intp], low_K: NDArray[np.uint64], high_K: NDArray[np.uint64]
    ) -> NDArray[np.bool_]:
        """Return where a slot is taken by another key."""
        differ: NDArray[np.bool_] = (self._low.take(found_K) != low_K) | (
            self._high.take(found_K) != high_K
        )
        differ &= found_K != 0
        return differ

    def add(
        self, low_K: NDArray[np.uint64], high_K: NDArray[np.uint64], numbers_K: NDArray[np.intp]
    ) -> None:
        """Take in keys that differ from one another and from those in the table."""
        if not len(numbers_K):
            return
        self._num_keys += len(numbers_K)
        self._numbers.append(numbers_K)
        last = int(numbers_K.max())
        if last >= len(self._low):
            self._low, self._high = (np.resize(one, 2 * last) for one in (self._low, self._high))
        self._low[numbers_K], self._high[numbers_K] = low_K, high_K
        if 4 * self._num_keys > len(self._slots):
            while 4 * self._num_keys > 1 << self._bits:
                self._bits += 1
            self._slots = np.zeros(1 << self._bits, np.intp)
            self._numbers = [np.concatenate(self._numbers)]
            numbers_K = self._numbers[0]
        self._place(numbers_K)

    def _place(self, numbers_K: NDArray[np.intp]) -> None:
        """Put keys into the first free slots from where they belong."""
        slot_K = self._home(self._low[numbers_K], self._high[numbers_K])
        while len(numbers_K):
            free = self._slots[slot_K] == 0
            self._slots[slot_K[free]] = numbers_K[free]
            out = self._slots[slot_K] != numbers_K
            numbers_K, slot_K = numbers_K[out], (slot_K[out] + 1) & (len(self._slots) - 1)

    def _home(self, low_K: NDArray[np.uint64], high_K: NDArray[np.uint64]) -> NDArray[np.int64]:
        mixed_K = (low_K ^ high_K * _MIX_HIGH) * _MIX_LOW
        return (mixed_K >> np.uint64(64 - self._bits)).astype(np.int64)


class UnitEncoder(Protocol):
    """Knows what units are for a tokenizer, and what tokens they have."""

    def prepared(self, data: bytes) -> bytes:
        """Return texts as they are to be cut."""

    def cut(self, data: bytes) -> NDArray[np.intp]:
        """Return (U + 1,) where units begin, and the end of the data."""

    def known(self) -> dict[bytes, list[int]]:
        """Return the codes of units that `encode` is not asked for, at most 16 bytes each."""

    def encode(self, units: bytes) -> tuple[NDArray[np.uint32], NDArray[np.int64]]:
        """Return (T,) the codes of units, each behind END, and (U,) their numbers of tokens."""


class UnitCoder:
    """Encodes distinct units once.

    Args:
        encoder: What gives units their tokens.
    """

    def __init__(self, encoder: UnitEncoder) -> None:
        self._encoder = encoder
        self._forget()

    def code(self, data: bytes) -> Coded:
        """Return the tokens of texts.

        Args:
            data: Texts in UTF-8, START in front of each that starts here; none is empty. A text
                may go on from call to call where a whitespace character begins.
        """
        data = self._encoder.prepared(data)
        edges = self._encoder.cut(data)
        numbers_U = self._numbers(data, edges)
        begin_U = self._end.take(numbers_U - 1)
        length_U = self._end.take(numbers_U) - begin_U
        end_U = np.cumsum(length_U)
        before_U = end_U - length_U
        from_T = np.repeat(begin_U - before_U, length_U)
        from_T += np.arange(len(from_T))
        at_S = np.flatnonzero(np.frombuffer(data, np.uint8) == START[0])
        return Coded(self._codes.take(from_T), before_U[np.searchsorted(edges, at_S)])

    def _forget(self) -> None:
        """Start with the units that have no word."""
        self._table = KeyTable()
        self._number_of_long: dict[bytes, int] = {}
        self._codes = np.zeros(1 << 16, np.uint32)
        self._end = np.zeros(1 << 16, np.int64)
        self._num_units = 0
        known = self._encoder.known()
        if known:
            codes = np.array(list(itertools.chain(*known.values())), np.uint32)
            numbers = self._remember(codes, np.array([len(one) for one in known.values()]))
            length = np.array([len(one) for one in known], np.intp)
            keys = keys_of(b"".join(known), np.cumsum(length) - length, length)
            self._table.add(*keys, numbers)

    def _numbers(self, data: bytes, edges: NDArray[np.intp]) -> NDArray[np.intp]:
        """Return (U,) the numbers of units; those not seen before are encoded."""
        if self._num_units > MOST_UNITS:
            self._forget()
        length_U = np.diff(edges)
        if b"\0" in data:  # no key can have it
            at = np.flatnonzero(np.frombuffer(data, np.uint8) == 0)
            length_U[np.searchsorted(edges, at, side="right") - 1] = LONGEST + 1
        low_U, high_U = keys_of(data, edges[:-1], length_U)
        numbers_U = self._table.find(low_U, high_U)
        missing = np.flatnonzero(numbers_U == 0)
        if len(missing):
            is_long = length_U[missing] > LONGEST
            short, long = missing[~is_long], missing[is_long]
            spans = zip(edges[long].tolist(), edges[long + 1].tolist(), strict=True)
            numbers_U[long] = self._learn_long([data[begin:end] for begin, end in spans])
            numbers_U[short] = self._learn_short(
                data, edges[short], length_U[short], low_U[short], high_U[short]
            )
        return numbers_U

    def _learn_short(
        self,
        data: bytes,
        begin_K: NDArray[np.intp],
        length_K: NDArray[np.intp],
        low_K: NDArray[np.uint64],
        high_K: NDArray[np.uint64],
    ) -> NDArray[np.intp]:
        """Return (K,) the numbers of units that the table has not, some of them the same."""
        if not len(begin_K):
            return np.zeros(0, np.intp)
        order_K = np.lexsort((high_K, low_K))
        low_K, high_K = low_K[order_K], high_K[order_K]
        is_first_K = np.ones(len(order_K), bool)
        is_first_K[1:] = (low_K[1:] != low_K[:-1]) | (high_K[1:] != high_K[:-1])
        new = order_K[is_first_K]
        found = self._encoder.encode(behind_ends(data, begin_K[new], length_K[new]))
        numbers = self._remember(*found)
        self._table.add(low_K[is_first_K], high_K[is_first_K], numbers)
        numbers_K = np.empty(len(order_K), np.intp)
        numbers_K[order_K] = numbers[np.cumsum(is_first_K) - 1]
        return numbers_K

    def _learn_long(self, units: list[bytes]) -> list[int]:
        """Return the numbers of units that are no keys."""
        known = self._number_of_long
        new = list(dict.fromkeys(unit for unit in units if unit not in known))
        if new:
            numbers = self._remember(*self._encoder.encode(END + END.join(new)))
            known.update(zip(new, numbers.tolist(), strict=True))
        return [known[unit] for unit in units]

    def _remember(self, codes: NDArray[np.uint32], lengths: NDArray[np.int64]) -> NDArray[np.intp]:
        """Take in the tokens of units, and return their numbers."""
        first, last = self._num_units + 1, self._num_units + len(lengths)
        begin = int(self._end[first - 1])
        ends = begin + np.cumsum(lengths)
        self._codes = _with_room(self._codes, int(ends[-1]))
        self._end = _with_room(self._end, last + 1)
        self._codes[begin : ends[-1]] = codes
        self._end[first : last + 1] = ends
        self._num_units = last
        return np.arange(first, last + 1, dtype=np.intp)


def behind_ends(data: bytes, begin_K: NDArray[np.intp], length_K: NDArray[np.intp]) -> bytes:
    """Return parts of a text together, END in front of each.

    Args:
        data: The text.
        begin_K: (K,) where parts begin.
        length_K: (K,) their lengths.
    """
    size_K = length_K + 1
    end_K = np.cumsum(size_K)
    place_K = end_K - size_K
    from_N = np.repeat(begin_K - place_K - 1, size_K)
    from_N += np.arange(len(from_N))
    text_N = np.frombuffer(data, np.uint8).take(from_N, mode="clip")  # -1 is where an END comes
    text_N[place_K] = END[0]
    return text_N.tobytes()


def _with_room(array: NDArray[Any], length: int) -> NDArray[Any]:
    """Return an array that is long enough, twice as long where it was not."""
    return array if length <= len(array) else np.resize(array, 2 * length)
