"""The common representation of score tables and training logs."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.rl.atari.scores.row_batches import ScoreRowBatch

BatchReader = Callable[[Callable[[str], int], Collection[int]], Iterator["ScoreRowBatch"]]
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
        has_episodes: Whether entries have episode numbers.
        is_averaged: Whether logged episode returns have been replaced with their running means.
        score_name: Name of the score column or tag, if there is exactly one.
        notes: Assumptions to report to the user.
    """

    entries: Callable[[], Iterator[ScoreEntry]]
    batches: BatchReader | None = None
    unused: tuple[int, ...] = ()
    has_seeds: bool = False
    has_episodes: bool = False
    is_averaged: bool = False
    score_name: str = ""
    notes: tuple[str, ...] = ()
