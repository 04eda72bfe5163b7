"""Aggregate scores by agent, game, seed and training step, for tables larger than memory.

Large, well-formed tables are read by column, and others row by row. Memory use is about 30 bytes
per run, plus 8 bytes per row if the table has an episode column.

Shape suffixes: R rows, K distinct runs.
"""

from __future__ import annotations

import array
import itertools
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.columns import IrregularTableError, iter_column_blocks
from mlscale.core.errors import UserError
from mlscale.rl.atari.games import get_benchmark_games
from mlscale.rl.atari.scores.cells import MAX_ABS_SCORE, UNKNOWN_FRAMES, CellParser
from mlscale.rl.atari.scores.vocabulary import clean_name

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from mlscale.core.data.tables import InputTable
    from mlscale.rl.atari.scores.entries import ScoreEntry, TableLayout

MAX_TABLE_AGENTS = 10_000
MAX_DISTINCT_SEEDS_OR_STEPS = 1 << 22
"""Maximum number of distinct seeds or training steps. Each gets 22 bits of a 64-bit key."""
MIN_PENDING_ROWS_TO_MERGE = 1 << 20

Int64Array = NDArray[np.int64]
MIN_COLUMNAR_READ_BYTES = 4_000_000  # smaller files parse faster than pyarrow imports
ROWS_PER_CHUNK = 65_536


class ScoreRowBatch(NamedTuple):
    """A batch of validated score table rows, as (R,) arrays.

    Attributes:
        agents: Agent codes below `MAX_TABLE_AGENTS`.
        games: Indices into `get_benchmark_games()`.
        seeds: Integer seeds.
        frames: Training frames, or a negative value if unknown.
        episodes: Episode indices, or None if the table has no episode column.
        scores: Finite raw scores.
    """

    agents: Int64Array
    games: Int64Array
    seeds: Int64Array
    frames: Int64Array
    episodes: Int64Array | None
    scores: NDArray[np.float64]


class MeanScoreAtStep(NamedTuple):
    """The mean score and episode count of one run at one training step."""

    agent: int
    game: int
    seed: int
    frames: int
    mean: float
    num_episodes: int


@dataclass(slots=True)
class _IntegerEncoder:
    """Maps arbitrary integers to small consecutive codes in order of first appearance."""

    code_by_value: dict[int, int] = field(default_factory=dict)

    def encode(self, value_R: Int64Array) -> Int64Array:
        distinct, inverse_R = np.unique(value_R, return_inverse=True)
        codes = [
            self.code_by_value.setdefault(int(value), len(self.code_by_value)) for value in distinct
        ]
        return np.array(codes, np.int64)[inverse_R]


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
        self.has_episodes = False

    def encode_keys(self, rows: ScoreRowBatch) -> NDArray[np.uint64]:
        """Encode each row's agent, game, seed and frames as a unique (R,) integer key.

        Raises:
            TooManySeedsOrStepsError: More than `MAX_DISTINCT_SEEDS_OR_STEPS` distinct seeds or
                frames.
        """
        seed_R = self._seeds.encode(rows.seeds)
        frames_R = self._frames.encode(rows.frames)
        for quantity, codes in (("seeds", self._seeds), ("training steps", self._frames)):
            if len(codes.code_by_value) > MAX_DISTINCT_SEEDS_OR_STEPS:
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
        if rows.episodes is None:
            return key_R
        return _splitmix64(_splitmix64(key_R) + rows.episodes.astype(np.uint64))

    def add(self, rows: ScoreRowBatch) -> None:
        """Add a non-empty batch of rows to the running sums."""
        ones_R = np.ones(len(rows.scores), np.int64)
        self._parts.append(_sum_by_key(self.encode_keys(rows), rows.scores, ones_R))
        self._num_pending += len(self._parts[-1][0])
        if rows.episodes is not None:
            self.has_episodes = True
            self._row_keys.frombytes(self.encode_row_keys(rows).tobytes())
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

    def iter_means(self) -> Iterator[MeanScoreAtStep]:
        """Yield each run's mean score at each step, sorted by agent, game, seed and frames."""
        self._merge()
        if not self._parts:
            return
        keys, sums, counts = self._parts[0]
        num_games = len(get_benchmark_games())
        seeds = np.array(list(self._seeds.code_by_value), np.int64)
        frames = np.array(list(self._frames.code_by_value), np.int64)
        bits = MAX_DISTINCT_SEEDS_OR_STEPS - 1
        pair_K = (keys >> np.uint64(44)).astype(np.int64)
        seed_K = seeds[(keys.astype(np.int64) >> 22) & bits]
        frames_K = frames[keys.astype(np.int64) & bits]
        for k in np.lexsort((frames_K, seed_K, pair_K)):
            agent, game = divmod(int(pair_K[k]), num_games)
            mean = float(sums[k] / counts[k])
            count = int(counts[k])
            yield MeanScoreAtStep(agent, game, int(seed_K[k]), int(frames_K[k]), mean, count)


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

    Raises:
        UserError: A row is malformed.
        TooManySeedsOrStepsError: The table has too many distinct seeds or training steps.
    """
    num_bytes = table.text.path.stat().st_size if table.text else 0
    if layout.long is not None and num_bytes >= MIN_COLUMNAR_READ_BYTES:
        agents = AgentNameEncoder(table)
        totals = ScoreAccumulator()
        try:
            for rows in _read_columnar_batches(table, layout.long, agents, cells):
                cells.rollovers.add(rows.games, rows.scores)
                totals.add(rows)
        except IrregularTableError:
            pass  # the row-by-row reader handles irregular rows and reports errors
        else:
            return agents.get_names(), totals
    agents = AgentNameEncoder(table)
    totals = ScoreAccumulator()
    for _, rows in iter_row_batches(layout, agents):
        cells.rollovers.add(rows.games, rows.scores)
        totals.add(rows)
    return agents.get_names(), totals


def iter_row_batches(
    layout: TableLayout, agents: AgentNameEncoder
) -> Iterator[tuple[list[ScoreEntry], ScoreRowBatch]]:
    """Yield a table's entries in chunks, each with the equivalent batch of arrays."""
    entries = layout.entries()
    while chunk := list(itertools.islice(entries, ROWS_PER_CHUNK)):
        _, agent, game, seed, frames, episode, score, *_ = zip(*chunk, strict=True)
        yield (
            chunk,
            ScoreRowBatch(
                agents=np.array([agents.encode(name) for name in agent], np.int64),
                games=np.array(game, np.int64),
                seeds=np.array(seed, np.int64),
                frames=np.array(frames, np.int64),
                episodes=np.array(episode, np.int64) if layout.has_episodes else None,
                scores=np.array(score, np.float64),
            ),
        )


def _read_columnar_batches(
    table: InputTable, roles: dict[str, int], agents: AgentNameEncoder, cells: CellParser
) -> Iterator[ScoreRowBatch]:
    """Read a long-format table by column and yield batches of rows.

    Raises:
        IrregularTableError: A row is irregular and requires the row-by-row reader.
    """

    def encode_game(name: str) -> int:
        try:
            game = cells.parse_game(name, 0)
        except UserError as error:
            raise IrregularTableError from error
        if game is None:
            raise IrregularTableError
        return game

    texts = {roles[role] for role in ("agent", "game") if role in roles}
    numbers = set(roles.values()) - texts
    for block in iter_column_blocks(table, texts=texts, numbers=numbers):
        column = {role: block[index] for role, index in roles.items()}
        score_R = _to_bounded_floats(column["score"], MAX_ABS_SCORE)
        zero_R = np.zeros(len(score_R), np.int64)
        yield ScoreRowBatch(
            agents=_encode_text_column(column["agent"], agents.encode)
            if "agent" in roles
            else zero_R + agents.encode(""),
            games=_encode_text_column(column["game"], encode_game),
            seeds=_to_integers(column["seed"]) if "seed" in roles else zero_R,
            frames=_to_integers(column["frames"]) if "frames" in roles else zero_R + UNKNOWN_FRAMES,
            episodes=_to_integers(column["episode"]) if "episode" in roles else None,
            scores=score_R,
        )


def _encode_text_column(column: Any, encode: Callable[[str], int]) -> NDArray[np.int64]:
    """Return (R,) codes of a dictionary-encoded text column."""
    names = [clean_name(name) for name in column.dictionary.to_pylist()]
    if not all(names):
        raise IrregularTableError
    codes = np.array([encode(name) for name in names], np.int64)
    return codes[np.asarray(np.from_dlpack(column.indices), np.int32)]


def _to_bounded_floats(column: Any, limit: float) -> NDArray[np.float64]:
    """Convert a column to (R,) finite floats whose magnitude is at most `limit`."""
    value_R = np.asarray(np.from_dlpack(column), np.float64)  # Arrow's to_numpy imports pandas
    if not (np.abs(value_R) <= limit).all():  # written this way to also reject NaN
        raise IrregularTableError
    return value_R


def _to_integers(column: Any) -> NDArray[np.int64]:
    value_R = _to_bounded_floats(column, 2**53)
    int_R = value_R.astype(np.int64)
    if not (int_R == value_R).all():
        raise IrregularTableError
    return int_R
