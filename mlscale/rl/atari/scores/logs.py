"""Logs of a single training run: TensorBoard scalars, and the files of RL libraries."""

from __future__ import annotations

import contextlib
import itertools
import re
import zipfile
from statistics import fmean
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.data.expansion import check_zip_expansion
from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.settings_files import parse_json
from mlscale.core.data.tables import InputTable
from mlscale.core.errors import UserError, summarize_error
from mlscale.rl.atari.scores.cells import UNKNOWN_FRAMES, CellParser
from mlscale.rl.atari.scores.columns import (
    NoScoresError,
    choose_score_metric,
    describe_score_choice,
    find_conventional_score_name,
    is_score_name,
)
from mlscale.rl.atari.scores.dreamer import DREAMER_SCORE_TAG
from mlscale.rl.atari.scores.entries import ScoreEntry, TableLayout
from mlscale.rl.atari.scores.episode_rows import TRAINING_WINDOW_EPISODES
from mlscale.rl.atari.scores.episode_windows import (
    average_logged_episodes,
    compute_running_means,
    describe_window,
    is_episode_metric,
)
from mlscale.rl.atari.scores.events import read_tensorboard_events
from mlscale.rl.atari.scores.frame_skip import infer_monitor_frame_skip
from mlscale.rl.atari.scores.iterations import get_consecutive_step_length, is_dopamine_tag
from mlscale.rl.atari.scores.rllib import RLLIB_SCORE_COLUMNS

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from mlscale.rl.atari.scores.accumulate import MeanScoreAtStep
    from mlscale.rl.atari.scores.sources import ScoreSource

CLEANRL_EVALUATION_TAG = "eval/episodic_return"
"""With `--save-model`, CleanRL evaluates the final model and logs episode i at step i."""
CLEANRL_EVALUATION_NOTE = (
    f"{CLEANRL_EVALUATION_TAG} has the episodes of one final evaluation, which are averaged"
)
MONITOR_SCORE_NAME = "training episodes"
MAX_MONITOR_GAP_S = 600.0
"""A monitor that starts this long after another one has ended belongs to a different run."""
GAME_IN_PATH_HINT = (
    "pass one game with --games, or put the game in the file or directory name, e.g. dqn_pong.csv "
    "or pong/PPO_1/"
)
SEPARATE_RUNS_HINT = "give each training run its own directory"
UNKNOWN_FRAME_SKIP_NOTE = (
    "the frame skip is not recorded, so training frames and the learning curve are omitted; pass "
    "--frame-skip 1 if the monitor wraps the bare emulator, or 4 if it counts agent steps"
)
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
    layout: TableLayout, cells: CellParser, totals: list[MeanScoreAtStep], notes: list[str]
) -> list[MeanScoreAtStep]:
    """Average the exported episodes of CleanRL's evaluation, whose steps are their indices."""
    if normalize_column_name(layout.score_name) != normalize_column_name(CLEANRL_EVALUATION_TAG):
        return totals
    frames_per_step = cells.frame_skip or max(cells.inferred_frame_skips, default=0)
    runs = [list(run) for _, run in itertools.groupby(totals, lambda total: total[:3])]
    gaps = [late.frames - early.frames for run in runs for early, late in itertools.pairwise(run)]
    if not gaps or max(gaps) > frames_per_step:
        return totals
    notes.append(CLEANRL_EVALUATION_NOTE)
    return [total._replace(frames=UNKNOWN_FRAMES) for total in totals]


def renumber_consecutive_steps(
    layout: TableLayout, cells: CellParser, totals: list[MeanScoreAtStep], notes: list[str]
) -> list[MeanScoreAtStep]:
    """Read steps such as 0, 1, 2 as iterations. They count episodes, since no game takes one step.

    The frames are then unknown, unless `--frames-per-iteration` gives them. Without it, whole
    numbers are the scores of single games, which are averaged. A running mean has fractions.
    """
    frame_skips = {cells.frame_skip} if cells.frame_skip else set(cells.inferred_frame_skips)
    is_converted = "--frame-skip" in cells.applicable_flags and len(frame_skips) == 1
    if not is_converted or layout.score_name == MONITOR_SCORE_NAME:
        return totals
    (frame_skip,) = frame_skips
    gaps = {
        late.frames - early.frames
        for early, late in itertools.pairwise(totals)
        if early[:3] == late[:3]
    }
    if gaps != {frame_skip}:
        return totals
    cells.inferred_frame_skips.clear()
    cells.applicable_flags.remove("--frame-skip")
    cells.applicable_flags.add("--frames-per-iteration")
    starts_at_zero = any(total.frames == 0 for total in totals)
    length = get_consecutive_step_length(cells.frames_per_iteration, starts_at_zero=starts_at_zero)
    cells.iteration_length = length
    totals = [
        total._replace(frames=(total.frames // frame_skip + length.offset) * (length.frames or 1))
        for total in totals
    ]
    is_per_game = length.frames is None and all(float(total.mean).is_integer() for total in totals)
    if is_per_game and not layout.has_episodes and not is_episode_metric(layout.score_name):
        return average_logged_episodes(layout.score_name, cells, totals, notes)
    return totals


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
    points = [] if game is None else _read_points(table, cells, score_index, steps, env_id)
    if game is not None:
        cells.rollovers.add(game, np.array([score for *_, scores in points for score in scores]))

    metric = normalize_column_name(name)
    notes = [NOTES_BY_LOGGED_METRIC[metric]] if metric in NOTES_BY_LOGGED_METRIC else []
    means = [fmean(scores) for *_, scores in points]
    if is_episode_metric(name):
        cells.applicable_flags.add("--last-episodes")
        notes.append(describe_window(name, cells.last_episodes))
        means = compute_running_means(
            [frames for _, frames, _ in points],
            [scores for *_, scores in points],
            cells.last_episodes,
        )

    def entries() -> Iterator[ScoreEntry]:
        for (line, frames, _), mean in zip(points, means, strict=True):
            if game is not None:
                yield ScoreEntry(line, "", game, 0, frames, 0, mean, env_id)

    notes += describe_score_choice(table, name)
    return TableLayout(entries, score_name=name, is_averaged=True, notes=tuple(notes))


def _read_points(
    table: InputTable, cells: CellParser, score_index: int, steps: tuple[str, int], env_id: str
) -> list[tuple[int, int, list[float]]]:
    """Return the line, training frames and scores of each step of a log."""
    points: list[tuple[int, int, list[float]]] = []
    for line, row in table.rows():
        score = cells.parse_score(row[score_index], line)
        if score is None:  # the logger writes a row whenever any metric is dumped
            continue
        frames = cells.parse_frames(steps[0], row[steps[1]], line, env_id)
        if points and frames < points[-1][1]:
            # A run that resumes from a checkpoint repeats only its most recent steps
            if frames <= (points[0][1] + points[-1][1]) / 2:
                raise table.error(
                    f"{table.names[steps[1]]} goes back to {row[steps[1]]}, so the log contains "
                    "several runs",
                    SEPARATE_RUNS_HINT,
                    line=line,
                )
            points = [point for point in points if point[1] < frames]
        if not points or frames != points[-1][1]:
            points.append((line, frames, []))
        points[-1][2].append(score)
    return points


def read_monitor_layout(
    tables: Sequence[InputTable], cells: CellParser, source: ScoreSource
) -> TableLayout:
    """Read a run's Stable-Baselines3 monitor files, one per parallel environment.

    A row is a training episode: its return, length in steps, and end time. A score is the mean of
    `TRAINING_WINDOW_EPISODES` consecutive episodes, aligned so that the last window ends with the
    run. If the frame skip is unknown, only that window is read.

    Raises:
        UserError: The game is unknown, or the files are from different runs.
    """
    first = tables[0]
    headers = [_read_monitor_header(table) for table in tables]
    saved_ids = (header.get("env_id") for header in headers)
    env_ids = {(source.game if saved in (None, "None") else saved) or "" for saved in saved_ids}
    if "" in env_ids:
        raise first.error(
            "cannot determine the game: the first line has no env_id", GAME_IN_PATH_HINT
        )
    if len(env_ids) > 1:
        raise first.error(
            f"the directory contains monitor files for several games: {', '.join(sorted(env_ids))}",
            SEPARATE_RUNS_HINT,
        )
    env_id = env_ids.pop()
    game = cells.parse_game(env_id, 1)

    episodes = read_monitor_episodes(tables, cells)
    scores = [score for *_, score in episodes]
    steps = list(itertools.accumulate(length for _, length, _ in episodes))
    cells.applicable_flags.update(["--frame-skip", "--last-episodes"])
    window = TRAINING_WINDOW_EPISODES
    if cells.last_episodes is not None:
        window = cells.last_episodes or max(len(scores), 1)
    frame_skip = cells.frame_skip
    if frame_skip is None:
        frame_skip = infer_monitor_frame_skip(str(headers[0].get("env_id")), source.settings)
        cells.inferred_frame_skips.update(filter(None, [frame_skip]))
    if game is not None:
        cells.rollovers.add(game, np.array(scores))

    def entries() -> Iterator[ScoreEntry]:
        first_end = len(scores) % window or window
        ends = range(first_end, len(scores) + 1, window)
        for end in ends if frame_skip else ends[-1:]:
            if game is not None:
                score = fmean(scores[max(0, end - window) : end])
                frames = frame_skip * steps[end - 1] if frame_skip else UNKNOWN_FRAMES
                yield ScoreEntry(end, "", game, 0, frames, 0, score, env_id)

    notes = () if frame_skip else (UNKNOWN_FRAME_SKIP_NOTE,)
    return TableLayout(entries, score_name=MONITOR_SCORE_NAME, notes=notes)


def read_monitor_episodes(
    tables: Sequence[InputTable], cells: CellParser
) -> list[tuple[float, int, float]]:
    """Return the end time, length and return of all episodes, in the order in which they ended."""
    headers = [_read_monitor_header(table) for table in tables]
    episodes: list[tuple[float, int, float]] = []
    last_start = max(header.get("t_start", 0.0) for header in headers)
    for table, header in zip(tables, headers, strict=True):
        parser = CellParser(table)
        end_time = None
        for line, row in table.rows():
            length = parser.parse_int("length", row[1], line)
            score = parser.parse_score(row[0], line)
            end_time = header.get("t_start", 0.0) + (
                table.parse_number(row[2], "time", line) or 0.0
            )
            if score is None:
                cells.num_missing += 1
            else:
                episodes.append((end_time, length, score))
        if end_time is not None and last_start > end_time + MAX_MONITOR_GAP_S:
            raise table.error(
                "this monitor file ended before another one in its directory started",
                SEPARATE_RUNS_HINT,
            )
    return sorted(episodes)


def _read_monitor_header(monitor: InputTable) -> dict[str, Any]:
    """Parse the JSON header line of a Stable-Baselines3 monitor file."""
    for line in monitor.preamble:
        if match := re.search(r"\{.*\}", line):
            with contextlib.suppress(ValueError):
                return dict(parse_json(match[0]))
    return {}
