"""Logs of a single training run: TensorBoard scalars, and the files of RL libraries.

Shape suffixes: R rows, E episodes, P training steps.
"""

from __future__ import annotations

import bisect
import zipfile
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.columns import IrregularTableError, read_number_columns
from mlscale.core.data.expansion import check_zip_expansion
from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.tables import InputTable
from mlscale.core.errors import UserError, summarize_error
from mlscale.rl.atari.scores.cells import UNKNOWN_FRAMES, CellParser, check_scores
from mlscale.rl.atari.scores.columns import (
    NoScoresError,
    choose_score_metric,
    describe_score_choice,
    find_conventional_score_name,
    is_score_name,
)
from mlscale.rl.atari.scores.dreamer import DREAMER_SCORE_TAG
from mlscale.rl.atari.scores.entries import ScoreEntry, TableLayout
from mlscale.rl.atari.scores.events import read_tensorboard_events
from mlscale.rl.atari.scores.iterations import get_consecutive_step_length, is_dopamine_tag
from mlscale.rl.atari.scores.rllib import RLLIB_SCORE_COLUMNS
from mlscale.rl.atari.scores.row_batches import Int64Array, ScoreRowBatch
from mlscale.rl.atari.scores.sources import ScoreSource
from mlscale.rl.atari.scores.step_means import StepMeans, find_group_starts

CLEANRL_EVALUATION_TAG = "eval/episodic_return"
"""With `--save-model`, CleanRL evaluates the final model and logs episode i at step i."""
CLEANRL_EVALUATION_NOTE = (
    f"{CLEANRL_EVALUATION_TAG} has the episodes of one final evaluation, which are averaged"
)
MONITOR_SCORE_NAME = "training episodes"
GAME_IN_PATH_HINT = (
    "pass one game with --games, or put the game in the file or directory name, e.g. dqn_pong.csv "
    "or pong/PPO_1/"
)
SEPARATE_RUNS_HINT = "give each training run its own directory"
NOTES_BY_LOGGED_METRIC = {
    normalize_column_name("rollout/ep_rew_mean"): (
        "rollout/ep_rew_mean averages training episodes; it is the game score only if Monitor "
        "wraps the environment before reward clipping and EpisodicLifeEnv, as in make_atari_env"
    ),
    normalize_column_name(DREAMER_SCORE_TAG): (
        "the steps of episode/score are read as emulator frames, as DreamerV3 logs them, unless "
        "--frame-skip is given"
    ),
    **{
        normalize_column_name(name): (
            f"{name} averages recent episodes; it is the game score only if RLlib's wrappers did "
            "not clip the rewards or end episodes at a lost life"
        )
        for name in RLLIB_SCORE_COLUMNS
    },
}


def make_table(name: str, columns: tuple[str, ...], rows: Sequence[Sequence[Any]]) -> InputTable:
    """Return a table of rows that are already in memory."""
    return InputTable(name=name, unit="entry", names=columns, _rows=lambda *_: enumerate(rows, 1))


def read_sb3_evaluations(path: Path) -> InputTable:
    """Read `evaluations.npz` as a table with one row per evaluation episode.

    Raises:
        UserError: The file cannot be read, or has other contents.
    """
    try:
        with np.load(path, allow_pickle=False) as saved:
            hint = "check that it is the intended file; if so, save it again with numpy.savez"
            check_zip_expansion(str(path), saved.zip.infolist(), path.stat().st_size, hint)
            steps = saved["timesteps"].tolist()
            returns = saved["results"].tolist()
        rows = [
            (step, score) for step, scores in zip(steps, returns, strict=True) for score in scores
        ]
    except (OSError, EOFError, ValueError, KeyError, TypeError, zipfile.BadZipFile) as error:
        raise UserError(
            f"{path} is not a Stable-Baselines3 evaluations file: {summarize_error(error)}"
        ) from None
    return make_table(str(path), ("timesteps", "eval/mean_reward"), rows)


def read_event_table(source: ScoreSource, score_column: str, notes: list[str]) -> InputTable:
    """Read one scalar of a run's event files as a table, and add its settings to `source`.

    Raises:
        UserError: A file cannot be read, or the tag of the scores cannot be determined.
    """
    log = read_tensorboard_events(source.files)
    name = str(source.files[0] if len(source.files) == 1 else source.files[0].parent)
    source.settings |= log.settings
    source.event_names = (*log.scalars, *log.settings)
    notes += [f"{name}: {note}" for note in log.notes]
    tag = choose_score_metric(name, list(log.scalars), score_column)
    source.outranked_column = find_conventional_score_name(list(log.scalars))
    if not score_column and sum(map(is_score_name, log.scalars)) > 1:
        notes.append(f"scores in event files are from {tag}; --score-column chooses another tag")
    unit = "iteration" if tag.endswith("/AverageReturns") else "step"  # Dopamine's tags
    points: Sequence[tuple[int | None, float]] = log.scalars[tag]
    steps = [step for step, _ in log.scalars[tag]]
    if tag == CLEANRL_EVALUATION_TAG and steps == list(range(len(steps))):
        others = (values for other, values in log.scalars.items() if other != tag)
        last_step = max((step for values in others for step, _ in values), default=None)
        if last_step is None or last_step > len(steps):  # otherwise the steps count epochs
            budget = log.settings.get("total_timesteps", "")
            last_step = int(budget) if budget.isdecimal() else last_step
            points = [(last_step, score) for _, score in points]
            notes.append(CLEANRL_EVALUATION_NOTE)
    return make_table(name, (unit, tag), points)


def average_final_evaluation(
    layout: TableLayout, cells: CellParser, totals: StepMeans, notes: list[str]
) -> StepMeans:
    """Average the exported episodes of CleanRL's evaluation, whose steps are their indices."""
    if normalize_column_name(layout.score_name) != normalize_column_name(CLEANRL_EVALUATION_TAG):
        return totals
    frames_per_step = cells.frame_skip or max(cells.inferred_frame_skips, default=0)
    gaps = totals.compute_gaps()
    if not len(gaps) or gaps.max() > frames_per_step or cells.last_episodes is not None:
        return totals
    notes.append(CLEANRL_EVALUATION_NOTE)
    return replace(totals, frames=np.full_like(totals.frames, UNKNOWN_FRAMES))


def renumber_consecutive_steps(cells: CellParser, totals: StepMeans) -> StepMeans:
    """Read steps such as 0, 1, 2 as iterations. They count episodes, since no game takes one step.

    The frames are then unknown, unless `--frames-per-iteration` gives them.
    """
    frame_skips = {cells.frame_skip} if cells.frame_skip else set(cells.inferred_frame_skips)
    if cells.has_unconverted_steps:
        frame_skips = {1}
    is_converted = "--frame-skip" in cells.applicable_flags and len(frame_skips) == 1
    if not is_converted:
        return totals
    (frame_skip,) = frame_skips
    gaps = totals.compute_gaps()
    if not len(gaps) or (gaps != frame_skip).any():
        return totals
    cells.inferred_frame_skips.clear()
    cells.has_unconverted_steps = False
    cells.applicable_flags.remove("--frame-skip")
    cells.applicable_flags.add("--frames-per-iteration")
    starts_at_zero = bool((totals.frames == 0).any())
    length = get_consecutive_step_length(cells.frames_per_iteration, starts_at_zero=starts_at_zero)
    cells.iteration_length = length
    iterations = totals.frames // frame_skip + length.offset
    if int(iterations.max()) * (length.frames or 1) >= 2**60:
        raise cells.table.error(f"--frames-per-iteration {length.frames} is implausibly large")
    cells.has_consecutive_steps = length.frames is None
    return replace(totals, frames=iterations * (length.frames or 1))


def is_scalar_log(table: InputTable, roles: dict[str, int]) -> bool:
    """Return whether a table is a single run's log of a scalar metric by training step."""
    if "score" not in roles or roles.keys() & {"agent", "game", "seed", "episode"}:
        return False
    is_export = tuple(map(normalize_column_name, table.names)) == ("walltime", "step", "value")
    is_logged = "/" in table.names[roles["score"]] or "training_iteration" in table.names
    return len(roles) > 1 and (is_export or is_logged)


def read_scalar_log_layout(
    table: InputTable,
    cells: CellParser,
    source: ScoreSource,
    score_index: int,
    steps: tuple[str, int],
) -> TableLayout:
    """Read one training run's scalar log. Values at one step are episodes that ended together.

    Raises:
        UserError: The game is unknown, or the log holds several runs.
    """
    name = source.name.tag or table.names[score_index]
    env_id = source.game
    if env_id is None:
        raise NoScoresError(f"{table.name}: cannot determine the game", GAME_IN_PATH_HINT)
    game = cells.parse_game(env_id, 1)
    if normalize_column_name(name) == normalize_column_name(DREAMER_SCORE_TAG):
        steps = steps if cells.frame_skip else ("frames", steps[1])
    elif is_dopamine_tag(cells.tag):
        steps = "iteration", steps[1]
    frames_E = np.empty(0, np.int64)
    score_E = np.empty(0)
    if game is not None:
        try:
            frames_E, score_E = _read_points_by_column(table, cells, score_index, steps, env_id)
        except IrregularTableError:
            frames_E, score_E = _read_points(table, cells, score_index, steps, env_id)
        cells.rollovers.add(game, score_E)
    start_P = find_group_starts(frames_E)

    metric = normalize_column_name(name)
    notes = [NOTES_BY_LOGGED_METRIC[metric]] if metric in NOTES_BY_LOGGED_METRIC else []
    notes += describe_score_choice(table, name)
    return replace(
        make_curve_layout(env_id, game or 0, frames_E[start_P], _average_by_step(start_P, score_E)),
        logged_values=(np.append(start_P, len(score_E))[1:], score_E),
        score_name=name,
        notes=tuple(notes),
    )


def make_curve_layout(
    env_id: str, game: int, frames_P: Int64Array, mean_P: NDArray[np.float64]
) -> TableLayout:
    """Return the layout of one run's (P,) scores at distinct, ascending training frames."""

    def entries() -> Iterator[ScoreEntry]:
        for frames, mean in zip(frames_P.tolist(), mean_P.tolist(), strict=True):
            yield ScoreEntry(0, "", game, 0, frames, 0, mean, env_id)

    def batches(encode_agent: Callable[[str], int], _: Collection[int]) -> Iterator[ScoreRowBatch]:
        zero_P = np.zeros_like(frames_P)
        if len(frames_P):
            yield ScoreRowBatch(
                zero_P + encode_agent(""), zero_P + game, zero_P, frames_P, None, mean_P
            )

    return TableLayout(entries, batches)


def _average_by_step(start_P: Int64Array, score_E: NDArray[np.float64]) -> NDArray[np.float64]:
    mean_P = score_E[start_P]
    end_P = np.append(start_P, len(score_E))[1:]
    for index in np.flatnonzero(end_P - start_P > 1):
        mean_P[index] = fmean(score_E[start_P[index] : end_P[index]].tolist())
    return mean_P


def _read_points(
    table: InputTable, cells: CellParser, score_index: int, steps: tuple[str, int], env_id: str
) -> tuple[Int64Array, NDArray[np.float64]]:
    """Return the (E,) training frames and scores of a log, without the steps that it repeats."""
    all_frames: list[int] = []
    scores: list[float] = []
    for line, row in table.rows():
        score = cells.parse_score(row[score_index], line)
        if score is None:  # the logger writes a row whenever any metric is dumped
            continue
        frames = cells.parse_frames(steps[0], row[steps[1]], line, env_id)
        if all_frames and frames < all_frames[-1]:
            # A run that resumes from a checkpoint repeats only its most recent steps
            if 2 * frames <= all_frames[0] + all_frames[-1]:
                raise table.error(
                    f"{table.names[steps[1]]} goes back to {row[steps[1]]}, so the log contains "
                    "several runs",
                    SEPARATE_RUNS_HINT,
                    line=line,
                )
            num_kept = bisect.bisect_left(all_frames, frames)
            del all_frames[num_kept:], scores[num_kept:]
        all_frames.append(frames)
        scores.append(score)
    return np.array(all_frames, np.int64), np.array(scores)


def _read_points_by_column(
    table: InputTable, cells: CellParser, score_index: int, steps: tuple[str, int], env_id: str
) -> tuple[Int64Array, NDArray[np.float64]]:
    """Return the result of `_read_points`, or raise `IrregularTableError` instead of its errors."""
    score_R, step_R = read_number_columns(table, [score_index, steps[1]])
    has_score_R = ~np.isnan(score_R)
    score_E = check_scores(score_R[has_score_R])
    frames_E = cells.parse_frames_column(steps[0], step_R[has_score_R], env_id)
    resumes = np.flatnonzero(np.diff(frames_E) < 0) + 1
    if not len(resumes):
        return frames_E, score_E
    if (2 * frames_E[resumes] <= frames_E[0] + frames_E[resumes - 1]).any():
        raise IrregularTableError
    # A row is kept if it precedes the step of every later resumption.
    limit_E = np.full_like(frames_E, np.iinfo(np.int64).max)
    limit_E[resumes - 1] = frames_E[resumes]
    is_kept_E = frames_E < np.minimum.accumulate(limit_E[::-1])[::-1]
    return frames_E[is_kept_E], score_E[is_kept_E]
