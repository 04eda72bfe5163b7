"""Aggregate scores by agent, game, seed and training step, for tables larger than memory.

Well-formed tables are read by column, and others row by row. Memory use is about 50 bytes per run
and step, plus 8 bytes per row if the table has an episode column.

Shape suffixes: R rows, K distinct runs and steps, V distinct values.
"""

from __future__ import annotations

import array
from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.columns import IrregularTableError
from mlscale.core.data.tables import InputTable
from mlscale.rl.atari.games import get_benchmark_games
from mlscale.rl.atari.scores.cells import CellParser
from mlscale.rl.atari.scores.entries import TableLayout, iter_entry_batches
from mlscale.rl.atari.scores.row_batches import Int64Array, ScoreRowBatch
from mlscale.rl.atari.scores.step_means import StepMeans

MAX_TABLE_AGENTS = 10_000
MAX_DISTINCT_SEEDS_OR_STEPS = 1 << 22
"""Maximum number of distinct seeds or training steps. Each gets 22 bits of a 64-bit key."""
MIN_PENDING_ROWS_TO_MERGE = 1 << 20


class _IntegerEncoder:
    """Maps arbitrary integers to small consecutive codes, which later calls do not change.

    Attributes:
        value_V: The integer of each code.
    """

    def __init__(self) -> None:
        self.value_V = np.empty(0, np.int64)
        self._sorted_V = np.empty(0, np.int64)
        self._code_V = np.empty(0, np.int64)

    def encode(self, value_R: Int64Array) -> Int64Array:
        distinct, inverse_R = np.unique(value_R, return_inverse=True)
        positions = np.searchsorted(self._sorted_V, distinct)
        is_new = positions == np.searchsorted(self._sorted_V, distinct, side="right")
        if is_new.any():
            new_codes = len(self.value_V) + np.arange(is_new.sum())
            self.value_V = np.concatenate([self.value_V, distinct[is_new]])
            self._sorted_V = np.insert(self._sorted_V, positions[is_new], distinct[is_new])
            self._code_V = np.insert(self._code_V, positions[is_new], new_codes)
            positions += np.cumsum(is_new) - is_new
        return self._code_V[positions][inverse_R]


class TooManySeedsOrStepsError(ValueError):
    """A score table has more distinct seeds or training steps than the key encoding allows."""


class ScoreAccumulator:
    """Accumulates score rows by run and training step, and detects duplicate rows."""

    def __init__(self) -> None:
        self._seeds = _IntegerEncoder()
        self._frames = _IntegerEncoder()
        self._parts: list[tuple[NDArray[Any], ...]] = []
        self._num_pending = self._num_merged = 0
        self._row_keys = array.array("Q")
        self._only_curve: ScoreRowBatch | None = None
        self.has_episodes = False

    @property
    def is_one_curve(self) -> bool:
        """Whether all rows came in one batch, as the ascending steps of a single run."""
        return self._only_curve is not None

    def encode_keys(self, rows: ScoreRowBatch) -> NDArray[np.uint64]:
        """Encode each row's agent, game, seed and frames as a unique (R,) integer key.

        Raises:
            TooManySeedsOrStepsError: More than `MAX_DISTINCT_SEEDS_OR_STEPS` distinct seeds or
                frames.
        """
        seed_R = self._seeds.encode(rows.seeds)
        frames_R = self._frames.encode(rows.frames)
        for quantity, codes in (("seeds", self._seeds), ("training steps", self._frames)):
            if len(codes.value_V) > MAX_DISTINCT_SEEDS_OR_STEPS:
                raise TooManySeedsOrStepsError(
                    f"the table has more than {MAX_DISTINCT_SEEDS_OR_STEPS:,} distinct {quantity}"
                )
        pair_R = rows.agents * len(get_benchmark_games()) + rows.games
        return (pair_R << 44 | seed_R << 22 | frames_R).astype(np.uint64)

    def encode_row_keys(self, rows: ScoreRowBatch) -> NDArray[np.uint64]:
        """Return (R,) row keys that also include the episode index.

        With an episode column these are hashes, so equal keys indicate only a possible duplicate.
        """
        key_R = self.encode_keys(rows)
        return key_R if rows.episodes is None else _hash_with_episodes(key_R, rows.episodes)

    def add(self, rows: ScoreRowBatch) -> None:
        """Add a non-empty batch of rows to the running sums."""
        if self._only_curve is not None:
            self._add_sums(self._only_curve)
            self._only_curve = None
        if not self._parts and _is_one_curve(rows):
            self._only_curve = rows  # the usual training log needs neither sorting nor sums
        else:
            self._add_sums(rows)

    def _add_sums(self, rows: ScoreRowBatch) -> None:
        key_R = self.encode_keys(rows)
        self._parts.append(_sum_by_key(key_R, rows.scores, np.ones(len(rows), np.int64)))
        self._num_pending += len(self._parts[-1][0])
        if rows.episodes is not None:
            self.has_episodes = True
            self._row_keys.frombytes(_hash_with_episodes(key_R, rows.episodes).tobytes())
        # Merging only once the pending rows are a fraction of the merged ones keeps this O(n log
        # n).
        if self._num_pending >= max(MIN_PENDING_ROWS_TO_MERGE, self._num_merged // 4):
            self._merge()

    def _merge(self) -> None:
        if len(self._parts) > 1:
            columns = [np.concatenate(column) for column in zip(*self._parts, strict=True)]
            self._parts = [_sum_by_key(*columns)]
        self._num_merged = sum(len(part[0]) for part in self._parts)
        self._num_pending = 0

    def find_duplicate_keys(self) -> NDArray[np.uint64]:
        """Return the sorted row keys that occurred more than once."""
        self._merge()
        if not self.has_episodes:
            repeated = [keys[counts > 1] for keys, _, counts in self._parts]
            return np.concatenate([np.empty(0, np.uint64), *repeated])
        key_R = np.frombuffer(self._row_keys, np.uint64)
        key_R.sort()  # in place: a copy would double the memory
        return np.unique(key_R[1:][key_R[1:] == key_R[:-1]])

    def compute_means(self) -> StepMeans:
        """Return each run's mean score at each step."""
        if (curve := self._only_curve) is not None:
            agent_K, game_K, seed_K, one_K = (
                np.broadcast_to(np.int64(value), len(curve)) for value in (*curve.get_run(0), 1)
            )
            return StepMeans(agent_K, game_K, seed_K, curve.frames, curve.scores, one_K)
        self._merge()
        if not self._parts:
            empty = np.empty(0, np.int64)
            return StepMeans(empty, empty, empty, empty, np.empty(0), empty)
        keys, sums, counts = self._parts[0]
        bits = MAX_DISTINCT_SEEDS_OR_STEPS - 1
        pair_K = (keys >> np.uint64(44)).astype(np.int64)
        seed_K = self._seeds.value_V[(keys.astype(np.int64) >> 22) & bits]
        frames_K = self._frames.value_V[keys.astype(np.int64) & bits]
        agent_K, game_K = np.divmod(pair_K, len(get_benchmark_games()))
        means = StepMeans(agent_K, game_K, seed_K, frames_K, sums / counts, counts)
        if all((np.diff(codes.value_V) > 0).all() for codes in (self._seeds, self._frames)):
            return means  # the keys are in the order of the values
        return means[np.lexsort((frames_K, seed_K, pair_K))]


def _is_one_curve(rows: ScoreRowBatch) -> bool:
    """Return whether some rows are the ascending steps of a single run."""
    if rows.episodes is not None or not (rows.frames[1:] > rows.frames[:-1]).all():
        return False
    return all((key_R == key_R[0]).all() for key_R in (rows.agents, rows.games, rows.seeds))


def _sum_by_key(
    key_R: NDArray[np.uint64], sum_R: NDArray[np.float64], count_R: Int64Array
) -> tuple[NDArray[Any], ...]:
    """Return the distinct keys in ascending order, with their sums and counts."""
    order_R = np.argsort(key_R, kind="stable")
    key_R = key_R[order_R]
    starts_K = np.flatnonzero(np.append(True, key_R[1:] != key_R[:-1]))
    return (
        key_R[starts_K],
        np.add.reduceat(sum_R[order_R], starts_K),
        np.add.reduceat(count_R[order_R], starts_K),
    )


def _hash_with_episodes(key_R: NDArray[np.uint64], episode_R: Int64Array) -> NDArray[np.uint64]:
    return _splitmix64(_splitmix64(key_R) + episode_R.astype(np.uint64))


def _splitmix64(key_R: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Hash 64-bit keys with the SplitMix64 finalizer.

    Source: Steele et al. 2014, "Fast Splittable Pseudorandom Number Generators" (SplitMix64).
    """
    key_R = key_R + np.uint64(0x9E3779B97F4A7C15)
    key_R = (key_R ^ (key_R >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    key_R = (key_R ^ (key_R >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return key_R ^ (key_R >> np.uint64(31))


class AgentNameEncoder:
    """Assigns integer codes to a table's agent names in order of first appearance."""

    def __init__(self, table: InputTable) -> None:
        self._table = table
        self._codes: dict[str, int] = {}

    def encode(self, name: str) -> int:
        """Return an agent's integer code, assigning a new one to a new name.

        Raises:
            UserError: The table has too many agents.
        """
        if name not in self._codes and len(self._codes) == MAX_TABLE_AGENTS:
            hint = "check that the agent column is correct"
            raise self._table.error(f"more than {MAX_TABLE_AGENTS:,} agents", hint)
        return self._codes.setdefault(name, len(self._codes))

    def get_names(self) -> list[str]:
        """Return the agent names, ordered by code."""
        return list(self._codes)


def accumulate_table_scores(
    table: InputTable, layout: TableLayout, cells: CellParser
) -> tuple[list[str], ScoreAccumulator]:
    """Read a table and return its agent names and accumulated scores.

    If the table cannot be read by column, `layout.batches` is set to None.

    Raises:
        UserError: A row is malformed.
        TooManySeedsOrStepsError: The table has too many distinct seeds or training steps.
    """
    if layout.batches is not None:
        agents = AgentNameEncoder(table)
        try:
            totals = _accumulate(layout.batches(agents.encode, ()), cells)
        except IrregularTableError:
            layout.batches = None  # the row-by-row reader handles rare cells and reports errors
        else:
            layout.is_one_curve = totals.is_one_curve
            return agents.get_names(), totals
    agents = AgentNameEncoder(table)
    totals = _accumulate((rows for _, rows in iter_entry_batches(layout, agents.encode)), cells)
    return agents.get_names(), totals


def _accumulate(batches: Iterable[ScoreRowBatch], cells: CellParser) -> ScoreAccumulator:
    totals = ScoreAccumulator()
    for rows in batches:
        cells.rollovers.add(rows.games, rows.scores)
        totals.add(rows)
    return totals
