"""Sums of scores per agent, game, seed and training step, for tables larger than memory.

Large plain tables are read by whole columns, others row by row. Memory grows by about 30 bytes
with every run, and by 8 with every row where a table has episodes.

Letters: R rows, K distinct runs.
"""

from __future__ import annotations

import array
import itertools
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.columns import NotPlain, column_blocks
from mlscale.core.errors import UserError
from mlscale.rl.atari.games import all_games
from mlscale.rl.atari.scores.cells import MAX_SCORE, UNKNOWN, Cells
from mlscale.rl.atari.scores.vocabulary import clean_name

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from mlscale.core.data.tables import Table
    from mlscale.rl.atari.scores.entries import Entry, Form

MAX_AGENTS = 10_000
MAX_CODES = 1 << 22
"""Distinct seeds, and distinct training steps: a key has 22 of 64 bits for each."""
MERGE_AT = 1 << 20

Ints = NDArray[np.int64]
FAST_FROM_BYTES = 4_000_000  # below this rows take less time than Arrow's import
ROWS_AT_ONCE = 65_536


class Rows(NamedTuple):
    """Some rows of a score table, checked: (R,) each.

    Attributes:
        agents: Codes under `MAX_AGENTS`.
        games: Places in `all_games()`.
        seeds: Whole numbers.
        frames: Training frames, negative where the table does not say.
        episodes: Whole numbers, or None in a table without episodes.
        scores: Game points, finite.
    """

    agents: Ints
    games: Ints
    seeds: Ints
    frames: Ints
    episodes: Ints | None
    scores: NDArray[np.float64]


class Total(NamedTuple):
    """One run at one training step: what its scores came to."""

    agent: int
    game: int
    seed: int
    frames: int
    mean: float
    num_episodes: int


@dataclass(slots=True)
class _Codes:
    """Numbers of any size as small ones, in the order in which they came."""

    places: dict[int, int] = field(default_factory=dict)

    def of(self, value_R: Ints) -> Ints:
        distinct, inverse_R = np.unique(value_R, return_inverse=True)
        codes = [self.places.setdefault(int(one), len(self.places)) for one in distinct]
        return np.array(codes, np.int64)[inverse_R]


class TooMany(ValueError):
    """More distinct seeds or training steps than a table can have."""


class Totals:
    """Adds up rows, and finds those that are given twice."""

    def __init__(self) -> None:
        self._seeds, self._frames = _Codes(), _Codes()
        self._parts: list[tuple[NDArray[Any], ...]] = []
        self._num_pending = self._num_merged = 0
        self._row_keys = array.array("Q")
        self.has_episodes = False

    def keys(self, rows: Rows) -> NDArray[np.uint64]:
        """Return (R,) keys that are equal only where agent, game, seed and frames are.

        Raises:
            TooMany: There are more than `MAX_CODES` distinct seeds or frames.
        """
        seed_R, frames_R = self._seeds.of(rows.seeds), self._frames.of(rows.frames)
        for what, codes in (("seeds", self._seeds), ("training steps", self._frames)):
            if len(codes.places) > MAX_CODES:
                raise TooMany(f"more than {MAX_CODES:,} {what}")
        pair_R = rows.agents * len(all_games()) + rows.games
        return (pair_R << 44 | seed_R << 22 | frames_R).astype(np.uint64)

    def row_keys(self, rows: Rows) -> NDArray[np.uint64]:
        """Return (R,) keys that are equal where the episode is too.

        With episodes they are hashes: equal keys are a suspicion, not a proof.
        """
        key_R = self.keys(rows)
        if rows.episodes is None:
            return key_R
        return _mixed(_mixed(key_R) + rows.episodes.astype(np.uint64))

    def add(self, rows: Rows) -> None:
        """Add some rows, at least one."""
        ones_R = np.ones(len(rows.scores), np.int64)
        self._parts.append(_summed(self.keys(rows), rows.scores, ones_R))
        self._num_pending += len(self._parts[-1][0])
        if rows.episodes is not None:
            self.has_episodes = True
            self._row_keys.frombytes(self.row_keys(rows).tobytes())
        # Merging only when much is pending for what was merged keeps the total work n log n.
        if self._num_pending >= max(MERGE_AT, self._num_merged // 4):
            self._merge()

    def _merge(self) -> None:
        if len(self._parts) > 1:
            columns = [np.concatenate(column) for column in zip(*self._parts, strict=True)]
            self._parts = [_summed(*columns)]
        self._num_merged = sum(len(part[0]) for part in self._parts)
        self._num_pending = 0

    def suspects(self) -> NDArray[np.uint64]:
        """Return the row keys that came more than once, in ascending order."""
        self._merge()
        if not self.has_episodes:
            repeated = [keys[counts > 1] for keys, _, counts in self._parts]
            return np.concatenate([np.empty(0, np.uint64), *repeated])
        key_R = np.frombuffer(self._row_keys, np.uint64)
        key_R.sort()  # in place: a copy would double the memory
        return np.unique(key_R[1:][key_R[1:] == key_R[:-1]])

    def each(self) -> Iterator[Total]:
        """Yield the mean of every run at every step: by agent, game, seed and frames, ascending."""
        self._merge()
        if not self._parts:
            return
        (keys, sums, counts), num_games = self._parts[0], len(all_games())
        seeds = np.array(list(self._seeds.places), np.int64)
        frames = np.array(list(self._frames.places), np.int64)
        bits = MAX_CODES - 1
        pair_K = (keys >> np.uint64(44)).astype(np.int64)
        seed_K = seeds[(keys.astype(np.int64) >> 22) & bits]
        frames_K = frames[keys.astype(np.int64) & bits]
        for k in np.lexsort((frames_K, seed_K, pair_K)):
            agent, game = divmod(int(pair_K[k]), num_games)
            mean, count = float(sums[k] / counts[k]), int(counts[k])
            yield Total(agent, game, int(seed_K[k]), int(frames_K[k]), mean, count)


def _summed(
    key_R: NDArray[np.uint64], sum_R: NDArray[np.float64], count_R: Ints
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


def _mixed(key_R: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Scatter keys over 64 bits.

    Source: Steele et al. 2014, "Fast Splittable Pseudorandom Number Generators" (SplitMix64).
    """
    key_R = key_R + np.uint64(0x9E3779B97F4A7C15)
    key_R = (key_R ^ (key_R >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    key_R = (key_R ^ (key_R >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return key_R ^ (key_R >> np.uint64(31))


class Agents:
    """The agents of a table by the number they have in arrays, in the order of their names."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._codes: dict[str, int] = {}

    def code(self, name: str) -> int:
        """Return an agent's number, a new one for a new name.

        Raises:
            UserError: There are too many.
        """
        if name not in self._codes and len(self._codes) == MAX_AGENTS:
            hint = "is the agent column the right one?"
            raise self._table.error(f"more than {MAX_AGENTS:,} agents", hint)
        return self._codes.setdefault(name, len(self._codes))

    def names(self) -> list[str]:
        """Return the names by number."""
        return list(self._codes)


def read_totals(table: Table, form: Form, cells: Cells) -> tuple[list[str], Totals]:
    """Return the agents of a table, and its scores added up.

    Raises:
        UserError: A row is malformed.
        TooMany: There are more seeds or training steps than a table can have.
    """
    num_bytes = table.text.path.stat().st_size if table.text else 0
    if form.long is not None and num_bytes >= FAST_FROM_BYTES:
        agents, totals = Agents(table), Totals()
        try:
            for rows in _by_columns(table, form.long, agents, cells):
                cells.rollovers.add(rows.games, rows.scores)
                totals.add(rows)
        except NotPlain:
            pass  # row by row it will show what is wrong, or that nothing is
        else:
            return agents.names(), totals
    agents, totals = Agents(table), Totals()
    for _, rows in entries_in_arrays(form, agents):
        cells.rollovers.add(rows.games, rows.scores)
        totals.add(rows)
    return agents.names(), totals


def entries_in_arrays(form: Form, agents: Agents) -> Iterator[tuple[list[Entry], Rows]]:
    """Yield the entries of a table in chunks, each with its arrays."""
    entries = form.entries()
    while chunk := list(itertools.islice(entries, ROWS_AT_ONCE)):
        _, agent, game, seed, frames, episode, score, *_ = zip(*chunk, strict=True)
        yield (
            chunk,
            Rows(
                agents=np.array([agents.code(name) for name in agent], np.int64),
                games=np.array(game, np.int64),
                seeds=np.array(seed, np.int64),
                frames=np.array(frames, np.int64),
                episodes=np.array(episode, np.int64) if form.has_episodes else None,
                scores=np.array(score, np.float64),
            ),
        )


def _by_columns(
    table: Table, places: dict[str, int], agents: Agents, cells: Cells
) -> Iterator[Rows]:
    """Yield the rows of a table in long form.

    Raises:
        NotPlain: A row is anything out of the ordinary.
    """

    def game_of(name: str) -> int:
        try:
            game = cells.game(name, 0)
        except UserError as error:
            raise NotPlain from error
        if game is None:
            raise NotPlain
        return game

    texts = {places[what] for what in ("agent", "game") if what in places}
    numbers = set(places.values()) - texts
    for block in column_blocks(table, texts=texts, numbers=numbers):
        column = {what: block[place] for what, place in places.items()}
        score_R = _checked(column["score"], MAX_SCORE)
        zero_R = np.zeros(len(score_R), np.int64)
        yield Rows(
            agents=_codes(column["agent"], agents.code)
            if "agent" in places
            else zero_R + agents.code(""),
            games=_codes(column["game"], game_of),
            seeds=_whole(column["seed"]) if "seed" in places else zero_R,
            frames=_whole(column["frames"]) if "frames" in places else zero_R + UNKNOWN,
            episodes=_whole(column["episode"]) if "episode" in places else None,
            scores=score_R,
        )


def _codes(column: Any, code_of: Callable[[str], int]) -> NDArray[np.int64]:
    """Return (R,) codes of a dictionary-encoded text column."""
    names = [clean_name(name) for name in column.dictionary.to_pylist()]
    if not all(names):
        raise NotPlain
    codes = np.array([code_of(name) for name in names], np.int64)
    return codes[np.asarray(np.from_dlpack(column.indices), np.int32)]


def _checked(column: Any, limit: float) -> NDArray[np.float64]:
    """Return (R,) finite numbers of size up to `limit`."""
    value_R = np.asarray(np.from_dlpack(column), np.float64)  # Arrow's to_numpy imports pandas
    if not (np.abs(value_R) <= limit).all():  # not "any over it": NaN compares false
        raise NotPlain
    return value_R


def _whole(column: Any) -> NDArray[np.int64]:
    value_R = _checked(column, 2**53)
    whole_R = value_R.astype(np.int64)
    if not (whole_R == value_R).all():
        raise NotPlain
    return whole_R
