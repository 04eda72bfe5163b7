"""Read a Stable-Baselines3 run once, even if its logs are in different directories.

    pong_seed1/results/evaluations.npz      read
    pong_seed1/monitor/0.monitor.csv        the same run, skipped
    tensorboard/pong_seed1_1/events.out...  the same run, skipped

`Monitor`, `EvalCallback` and the logger each take a path of their own. Logs belong to one run if
their paths are equal without words such as `monitor` and without the logger's run number, or if the
logger repeats the evaluations of an `evaluations.npz` or the episodes of the monitor files. RL Zoo
writes the same words in another order: `ppo/Pong-v4_1` and `tensorboard/Pong-v4/PPO_1`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Literal

import numpy as np

from mlscale.core.errors import UserError, format_truncated_list
from mlscale.rl.atari.games import canonicalize_name
from mlscale.rl.atari.scores.artifacts import has_sb3_evaluations
from mlscale.rl.atari.scores.events import read_tensorboard_events
from mlscale.rl.atari.scores.logs import read_sb3_evaluations
from mlscale.rl.atari.scores.monitors import MONITOR_NAME, is_evaluation_monitor
from mlscale.rl.atari.scores.names import GENERIC_PATH_NAMES, is_rl_algorithm_name, parse_score_path
from mlscale.rl.atari.scores.saved_settings import read_settings
from mlscale.rl.atari.scores.sb3_rollouts import (
    count_shared_rollouts,
    load_monitor_episodes,
    read_logged_rollouts,
    read_monitor_rollouts,
)
from mlscale.rl.atari.scores.sources import (
    SB3_EVALUATIONS_FILE,
    ScoreSource,
    is_event_file,
    read_monitor_env_id,
)
from mlscale.rl.atari.scores.vocabulary import make_word_set

LogKind = Literal["evaluations", "monitor", "logger"]
RunWords = tuple[str, ...]
"""The words and numbers of a path that identify a run."""

_ROLE_WORDS = GENERIC_PATH_NAMES | make_word_set(
    "best env model models monitors summaries tb tblog tblogs tensorboard training"
)
_RUN_COUNTER = re.compile(r"(?P<name>.+)_\d+")


def drop_repeated_logs(
    sources: Sequence[ScoreSource], root: Path, score_column: str, notes: list[str]
) -> list[ScoreSource]:
    """Keep one log of each run below `root`, and name it after the run's directory."""
    runs = _group_logs(sources, root)
    skipped: list[ScoreSource] = []
    chosen: list[tuple[ScoreSource, list[ScoreSource]]] = []
    for logs in runs:
        best = min(logs, key=lambda log: _rank_log(log, score_column))
        kept = [log for log in logs if _get_kind(log) == _get_kind(best)]
        if _get_kind(best) == "monitor":
            kept = _select_monitors(kept)
        skipped += [log for log in logs if log not in kept]
        if len(kept) == 1:
            chosen.append((kept[0], logs))
    if not skipped:
        return list(sources)
    replacements = {log.files[0]: _describe_run(log, logs, root) for log, logs in chosen}
    files = [file for source in skipped for file in source.files]
    notes.append(f"{format_truncated_list(files, 1)}: skipped, the run is read from another log")
    dropped = set(files)
    return [replacements.get(log.files[0], log) for log in sources if log.files[0] not in dropped]


def _get_kind(source: ScoreSource) -> LogKind | None:
    file = source.files[0]
    if file.name == SB3_EVALUATIONS_FILE:
        return "evaluations"
    if MONITOR_NAME.fullmatch(file.name):
        return "monitor"
    return "logger" if is_event_file(file) or file.stem == "progress" else None


def _select_monitors(monitors: list[ScoreSource]) -> list[ScoreSource]:
    """Choose between the monitors of a run's training and evaluation environments.

    An evaluation after training takes precedence. One during training mixes many checkpoints.
    """
    evaluation = [log for log in monitors if is_evaluation_monitor(log.files[0])]
    training = [log for log in monitors if log not in evaluation]
    if not evaluation or not training:
        return monitors
    evaluation_ends, training_ends = (
        [end for log in logs for end in load_monitor_episodes(log.files).end_times.tolist()]
        for logs in (evaluation, training)
    )
    is_final = min(evaluation_ends, default=-np.inf) >= max(training_ends, default=0.0)
    return evaluation if is_final else training


def _rank_log(source: ScoreSource, score_column: str) -> int:
    """Return a log's precedence, in which 0 is the highest."""
    kind = _get_kind(source)
    if score_column:
        return 0 if kind == ("monitor" if score_column == "r" else "logger") else 1
    if kind == "logger":
        return 1 if has_sb3_evaluations(source.files) else 3
    return 0 if kind == "evaluations" else 2


def _get_run_words(path: Path) -> RunWords:
    words = re.findall(r"[^\W\d_]+|\d+", path.as_posix().lower())
    return tuple(word for word in words if word not in _ROLE_WORDS)


def _get_run_path(source: ScoreSource, root: Path) -> Path:
    """Return a log's directory relative to `root`, with the label of e.g. `seed1.monitor.csv`."""
    file = source.files[0].relative_to(root)
    match = MONITOR_NAME.fullmatch(file.name)
    return file.parent / match["label"] if match and match["label"] else file.parent


def _group_logs(sources: Sequence[ScoreSource], root: Path) -> list[list[ScoreSource]]:
    """Return the logs of each run that has evaluations or monitor files, those first."""
    by_words: dict[RunWords, list[ScoreSource]] = {}
    for kind in ("evaluations", "monitor"):
        for source in sources:
            if _get_kind(source) == kind:
                by_words.setdefault(_get_run_words(_get_run_path(source, root)), []).append(source)
    loggers: dict[RunWords | None, list[ScoreSource]] = {}
    for source in sources:
        if _get_kind(source) == "logger":
            candidates = map(_get_run_words, _list_logger_paths(source, root))
            words = next((words for words in candidates if words in by_words), None)
            loggers.setdefault(words, []).append(source)
    unmatched = loggers.pop(None, [])
    runs = []
    for words, logs in by_words.items():
        # PPO_1 and PPO_2 are two runs, of which the second has overwritten the first's other logs.
        is_one_run = len(loggers.get(words, ())) <= 1
        if is_one_run and sum(_get_kind(log) == "evaluations" for log in logs) <= 1:
            runs.append([*logs, *loggers.get(words, ())])
    _add_repeating_loggers(runs, unmatched)
    matched = {run[-1].files[0] for run in runs}
    _add_loggers_of_monitors(runs, [log for log in unmatched if log.files[0] not in matched], root)
    return runs


def _list_logger_paths(logger: ScoreSource, root: Path) -> list[Path]:
    """Return a logger's directory; for TensorBoard, also without its run number or its `PPO_1`."""
    directory = _get_run_path(logger, root)
    match = _RUN_COUNTER.fullmatch(directory.name)
    if match is None or not is_event_file(logger.files[0]):
        return [directory]
    paths = [directory, directory.with_name(match["name"])]
    return [*paths, directory.parent] if is_rl_algorithm_name(match["name"]) else paths


def _add_repeating_loggers(
    runs: Sequence[list[ScoreSource]], loggers: Sequence[ScoreSource]
) -> None:
    """Add each TensorBoard log to a run whose `evaluations.npz` starts with its evaluations."""
    loggers = [logger for logger in loggers if is_event_file(logger.files[0])]
    candidates = [
        (run, _read_mean_evaluations(run[0]), canonicalize_name(_get_game(run) or ""))
        for run in runs
        if loggers and _get_kind(run[0]) == "evaluations" and _get_kind(run[-1]) != "logger"
    ]
    for logger in loggers if candidates else ():
        try:
            points = read_tensorboard_events(logger.files).scalars.get("eval/mean_reward")
        except UserError:  # reported when the log is read
            continue
        own_game = canonicalize_name(logger.game or "")
        matches = [
            (run, game)
            for run, means, game in candidates
            if _get_kind(run[-1]) != "logger"
            and (game == own_game or not game or not own_game)
            and points
            and len(points) <= len(means)
            and np.allclose(means[: len(points)], points, rtol=1e-6)  # events hold float32
        ]
        if len({game for _, game in matches}) == 1:
            matches[0][0].append(logger)


def _add_loggers_of_monitors(
    runs: Sequence[list[ScoreSource]], loggers: Sequence[ScoreSource], root: Path
) -> None:
    """Add each logger to the run whose monitor has its episodes, or else the words of its path."""
    candidates = [
        (run, read_monitor_rollouts(log.files))
        for run in runs
        for log in run
        if loggers and _get_kind(log) == "monitor" and _get_kind(run[-1]) != "logger"
    ]
    remaining = []
    for logger in loggers if candidates else ():
        logged = read_logged_rollouts(logger.files)
        own_game = canonicalize_name(logger.game or "")
        counts = [
            (count_shared_rollouts(logged, rollouts), run)
            for run, rollouts in candidates
            if _get_kind(run[-1]) != "logger"
            and (not own_game or canonicalize_name(_get_game(run) or "") in ("", own_game))
        ]
        count, run = max(counts, key=lambda pair: pair[0], default=(0, []))
        # Parallel episodes that end in one step may be ordered differently, so some means differ.
        if 2 * count > len(logged):
            run.append(logger)
        else:
            remaining.append(logger)
    for logger in remaining:
        words = sorted(_get_run_words(_get_run_path(logger, root)))
        matches = [
            run for run in runs if sorted(_get_run_words(_get_run_path(run[0], root))) == words
        ]
        if len(matches) == 1 and _get_kind(matches[0][-1]) != "logger":
            matches[0].append(logger)


def _read_mean_evaluations(source: ScoreSource) -> list[tuple[int, float]]:
    """Return the step and the mean score of each evaluation in an `evaluations.npz`."""
    by_step: dict[int, list[float]] = {}
    for _, (step, score) in read_sb3_evaluations(source.files[0]).rows():
        by_step.setdefault(step, []).append(score)
    return [(step, fmean(scores)) for step, scores in by_step.items()]


def _get_game(logs: Sequence[ScoreSource]) -> str | None:
    monitors = (log.files[0] for log in logs if _get_kind(log) == "monitor")
    games = (*map(read_monitor_env_id, monitors), *(log.game for log in logs))
    return next(filter(None, games), None)


def _describe_run(source: ScoreSource, logs: Sequence[ScoreSource], root: Path) -> ScoreSource:
    """Return a run's chosen log with the name, game and settings that all its logs give."""
    path = _get_run_path(logs[0], root)
    while path.parts and not _get_run_words(Path(path.name)):
        path = path.parent
    directory = root / path
    monitors = [log.files for log in logs if _get_kind(log) == "monitor"]
    has_outranked_monitors = _get_kind(source) == "logger" and len(monitors) == 1
    return replace(
        source,
        name=parse_score_path(directory, root, is_log=True),
        env_id=_get_game(logs),
        settings=read_settings(directory) | source.settings,
        outranked_monitors=monitors[0] if has_outranked_monitors else source.outranked_monitors,
    )
