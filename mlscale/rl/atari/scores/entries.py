"""The common representation of score tables and training logs."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.columns import ROWS_PER_BLOCK, encode_cells
from mlscale.rl.atari.scores.row_batches import Int64Array, ScoreRowBatch

BatchReader = Callable[[Callable[[str], int], Collection[int]], Iterator[ScoreRowBatch]]
"""Takes a function that encodes agent names, and the indices of other columns to include."""


class ScoreEntry(NamedTuple):
    """One raw score read from a score table or training log.

    Attributes:
        line: Line or row number in the file.
        agent: Agent name; empty if the path has to supply it.
        game: Index into `all_games()`.
        seed: Seed, or a running number if the file has no seeds.
        frames: Training frames, or `UNKNOWN_FRAMES`.
        episode: Episode number; 0 if the file has none.
        score: Raw game score.
        env_id: The game as the file spells it.
        row: All cells of the row.
    """

    line: int
    agent: str
    game: int
    seed: int
    frames: int
    episode: int
    score: float
    env_id: str = ""
    row: Sequence[Any] = ()


@dataclass(slots=True)
class TableLayout:
    """The layout of a score table, and how to iterate over its scores.

    Attributes:
        entries: Yields every score; can be called repeatedly.
        batches: Yields the same scores much faster, or raises `IrregularTableError`.
        unused: Indices of columns that are not used for scoring.
        has_seeds: Whether the file states the seeds.
        has_run_names: Whether the agent names are those of single runs, which may be seeds.
        has_episodes: Whether entries have episode numbers.
        logged_values: For a log of one run, whose entries are means by step: the (P,) number of
            values up to and including each step, and all (E,) values.
        is_one_curve: Whether the rows were found to be the ascending steps of a single run.
        is_scored: Whether the entries are the run's scores already, and not single episodes.
        score_name: Name of the score column or tag, if there is exactly one.
        notes: Assumptions to report to the user.
    """

    entries: Callable[[], Iterator[ScoreEntry]]
    batches: BatchReader | None = None
    unused: tuple[int, ...] = ()
    has_seeds: bool = False
    has_run_names: bool = False
    has_episodes: bool = False
    logged_values: tuple[Int64Array, NDArray[np.float64]] | None = None
    is_one_curve: bool = False
    is_scored: bool = False
    score_name: str = ""
    notes: tuple[str, ...] = ()


def iter_entry_batches(
    layout: TableLayout, encode_agent: Callable[[str], int], columns: Collection[int] = ()
) -> Iterator[tuple[list[ScoreEntry], ScoreRowBatch]]:
    """Read a table row by row, and yield its entries in chunks, each with the equivalent batch."""
    entries = layout.entries()
    while chunk := list(itertools.islice(entries, ROWS_PER_BLOCK)):
        _, agent, game, seed, frames, episode, score, _, rows = zip(*chunk, strict=True)
        yield (
            chunk,
            ScoreRowBatch(
                agents=np.array([encode_agent(name) for name in agent], np.int64),
                games=np.array(game, np.int64),
                seeds=np.array(seed, np.int64),
                frames=np.array(frames, np.int64),
                episodes=np.array(episode, np.int64) if layout.has_episodes else None,
                scores=np.array(score, np.float64),
                cells={index: encode_cells([row[index] for row in rows]) for index in columns},
            ),
        )


def reread_batches(
    layout: TableLayout, agents: Sequence[str], columns: Collection[int] = ()
) -> Iterator[ScoreRowBatch]:
    """Read a table again after `accumulate_table_scores` has validated it and found its agents."""
    encode_agent = {name: code for code, name in enumerate(agents)}.__getitem__
    if layout.batches is not None:
        return layout.batches(encode_agent, columns)
    return (rows for _, rows in iter_entry_batches(layout, encode_agent, columns))
