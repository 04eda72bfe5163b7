"""Read the files that `RecordAtariScores` writes into the runs of each agent.

    logs/ppo/seed1/training-pong-3f2a….atari.jsonl     one file per worker
    logs/ppo/seed1/training-pong-91c0….atari.jsonl
    logs/ppo/seed2/training-pong-77b1….atari.jsonl

The files of one directory are one run per game, and its path gives the agent and the seed. Games
with another purpose or other settings become a separate agent, such as "ppo (training, v5)".
"""

from __future__ import annotations

import dataclasses
import itertools
import json
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from mlscale.core.errors import UserError, format_truncated_list, summarize_error
from mlscale.core.report.numbers import format_count
from mlscale.core.runs.reporter import WarningNote
from mlscale.rl.atari.episode_record import EpisodeRecord
from mlscale.rl.atari.games import find_game, get_benchmark_games, is_benchmark_game
from mlscale.rl.atari.metrics.agent_runs import AgentRuns
from mlscale.rl.atari.metrics.origins import EVALUATED_ORIGIN_PREFIX
from mlscale.rl.atari.scores.agent_runs import build_agent_runs
from mlscale.rl.atari.scores.cells import UNKNOWN_FRAMES
from mlscale.rl.atari.scores.episode_rows import describe_trend
from mlscale.rl.atari.scores.names import parse_score_path
from mlscale.rl.atari.scores.pooling import ScoredRun, assign_runs, group_runs
from mlscale.rl.atari.scores.saved_settings import read_settings
from mlscale.rl.atari.scores.sources import ScoreSource, is_score_file
from mlscale.rl.atari.scores.step_means import MeanScoreAtStep, StepMeans
from mlscale.rl.atari.training_window import (
    compute_window_means,
    count_final_episodes,
    describe_window,
)
from mlscale.rl.atari.user_env import games as played
from mlscale.rl.atari.user_env.settings import EnvSettings, match_protocol


class RecordedGame(NamedTuple):
    """One line of a file. Times are in seconds since the epoch, and `start_time` is the file's."""

    time: float
    start_time: float
    process: int
    file: Path
    purpose: str
    game: str
    score: int
    frames: int
    end: str
    settings: EnvSettings


class _RunFacts(NamedTuple):
    """A run's purpose and settings."""

    purpose: str
    settings: EnvSettings


def find_recorded_files(path: Path) -> list[Path]:
    """Return the files of `RecordAtariScores` at or below a path."""
    files = sorted(path.rglob(f"[!.]*{played.RECORD_SUFFIX}")) if path.is_dir() else [path]
    return [file for file in files if file.name.endswith(played.RECORD_SUFFIX) and file.is_file()]


def read_recorded_agents(
    path: Path, last_episodes: int | None, ignore_columns: Collection[str], notes: list[str]
) -> list[AgentRuns]:
    """Read all recorded games at or below a path.

    Raises:
        UserError: A file is corrupt, no game is finished, or runs cannot be pooled as seeds.
    """
    files = find_recorded_files(path)
    root = path if path.is_dir() else path.parent
    others = sorted(filter(is_score_file, path.rglob("*")))
    if others:
        notes.append(
            f"{format_truncated_list(others, 1)}: skipped, recorded games take precedence; pass "
            "such files to `mlscale atari compare`, or choose their --score-column"
        )
    games = sorted(
        (game for file in files for game in _read_file(file, notes)), key=lambda game: game.time
    )
    _note_unscored_games(games, notes)
    by_run: dict[tuple[Path, str, str, EnvSettings], list[RecordedGame]] = {}
    for game in games:
        if is_benchmark_game(game.game):
            key = game.file.parent, game.purpose, game.game, game.settings
            by_run.setdefault(key, []).append(game)
    facts = dict(
        _build_run(run_games, root, last_episodes, notes)
        for run_games in sorted(by_run.values(), key=lambda run: run[0].file.parent)
        if any(game.end not in played.UNSCORED_ENDS for game in run_games)
    )
    if not facts:
        raise UserError(
            f"{path} has no finished game of the 57 benchmark games",
            notes[-1] if notes else "play until game over",
        )
    runs = _name_agents(facts, notes)
    return [
        _build_agent(agent, agent_runs, facts, notes)
        for agent, agent_runs in group_runs(runs, ignore_columns, notes).items()
    ]


def _read_file(file: Path, notes: list[str]) -> list[RecordedGame]:
    """Read a file's games. A later line replaces an earlier one for the same game."""
    try:
        *lines, rest = file.read_bytes().split(b"\n")
    except OSError as error:
        raise UserError(f"cannot read {file}: {error.strerror}") from None
    by_episode: dict[int, RecordedGame] = {}
    known_settings: dict[str, EnvSettings] = {}
    for number, line in enumerate([*lines, rest], 1):
        try:
            if line.strip():
                episode, game = _parse_line(line, file, known_settings)
                by_episode[episode] = game
        except (ArithmeticError, KeyError, RecursionError, TypeError, ValueError) as error:
            if number <= len(lines):
                raise UserError(
                    f"{file}: line {number} is not a recorded game: {summarize_error(error)}",
                    "delete that line, or the file",
                ) from None
            notes.append(f"{file}: skipped the incomplete last line")
    return list(by_episode.values())


def _parse_line(
    line: bytes, file: Path, known_settings: dict[str, EnvSettings]
) -> tuple[int, RecordedGame]:
    record = json.loads(line)
    if record["version"] != played.RECORD_FORMAT_VERSION:
        raise UserError(f"{file} was written by a newer version of mlscale", "upgrade mlscale")
    if record["end"] not in played.GAME_ENDS or record["purpose"] not in played.PURPOSES:
        raise ValueError("unknown end or purpose")
    text = str(record["settings"])
    if text not in known_settings:  # a training run repeats them on every line
        known_settings[text] = EnvSettings.from_dict(record["settings"])
    return int(record["episode"]), RecordedGame(
        time=float(record["time"]),
        start_time=float(record["start_time"]),
        process=int(record["process"]),
        file=file,
        purpose=record["purpose"],
        game=str(record["game"]),
        score=int(record["score"]),
        frames=int(record["frames"]),
        end=record["end"],
        settings=known_settings[text],
    )


def _note_unscored_games(games: Sequence[RecordedGame], notes: list[str]) -> None:
    if others := sorted({game.game for game in games if not is_benchmark_game(game.game)}):
        notes.append(f"skipped, not among the 57 benchmark games: {', '.join(others)}")
    counts = Counter(game.end for game in games)
    if count := counts[played.ABANDONED]:
        notes.append(f"not scored: {format_count(count, 'game')} abandoned by a reset or close")
    if count := counts[played.LIFE_LOST]:
        notes.append(
            WarningNote(
                f"not scored: {format_count(count, 'game')} that a wrapper restarted after a lost "
                "life; for whole games, pass terminal_on_life_loss=False"
            )
        )
    if count := counts[played.STATE_CHANGED]:
        notes.append(
            WarningNote(
                f"not scored: {format_count(count, 'game')} in which the emulator was stepped "
                "directly or restored from a snapshot"
            )
        )


def _build_run(
    games: Sequence[RecordedGame], root: Path, last_episodes: int | None, notes: list[str]
) -> tuple[ScoredRun, _RunFacts]:
    """Score the games of one run, which are in the order in which they ended."""
    first = games[0]
    directory = first.file.parent
    is_training = first.purpose == "training"
    totals = itertools.accumulate(game.frames for game in games)  # also of abandoned games
    finished = [
        (game, frames)
        for game, frames in zip(games, totals, strict=True)
        if game.end not in played.UNSCORED_ENDS
    ]
    scores = [game.score for game, _ in finished]
    step_E = [frames for _, frames in finished]
    window = last_episodes if is_training else last_episodes or 0
    notes.append(f"{first.purpose} games: {describe_window(window)}")
    if not is_training and not window and (trend := describe_trend(scores)):
        notes.append(WarningNote(f"{directory}: {trend}; an evaluation should have one policy"))
    if (num_sessions := _count_sessions(games)) > 1:
        notes.append(
            WarningNote(
                f"{directory}: the {first.purpose} games of {num_sessions} successive processes "
                "count as one run; give each run its own directory"
            )
        )

    ends = range(1, len(scores) + 1) if is_training else [len(scores)]
    game_index = get_benchmark_games().index(find_game(first.game))
    mean_P = compute_window_means(step_E, scores, ends, window)
    means = [
        MeanScoreAtStep(0, game_index, 0, frames, mean, 1)
        for frames, mean in zip(step_E if is_training else [UNKNOWN_FRAMES], mean_P, strict=True)
    ]
    scored = [game for game, _ in finished[-count_final_episodes(step_E, window) :]]
    source = ScoreSource(
        files=[first.file],
        name=parse_score_path(directory, root, is_log=True),
        settings=read_settings(directory),
    )
    run = ScoredRun(
        source=source,
        file=str(directory),
        agent="",
        game=game_index,
        seed=None,
        totals=StepMeans.from_rows(means),
        episodes=_make_records(scored),
    )
    return run, _RunFacts(first.purpose, first.settings)


def _make_records(games: Sequence[RecordedGame]) -> list[EpisodeRecord]:
    settings = games[0].settings
    protocol = match_protocol([settings]).name
    return [
        EpisodeRecord(
            game=game.game,
            score=game.score,
            mode=settings.mode,
            difficulty=settings.difficulty,
            protocol=protocol,
            env_settings=settings,
            end=game.end,
            frames=game.frames,
            episode=number,
        )
        for number, game in enumerate(games)
    ]


def _count_sessions(games: Sequence[RecordedGame]) -> int:
    """Count the groups of processes that started after all earlier ones had finished."""
    spans: dict[int, tuple[float, float]] = {}
    for game in games:
        spans[game.process] = spans.get(game.process, (game.start_time,))[0], game.time
    num_sessions = 0
    latest_end = float("-inf")
    for start, end in sorted(spans.values()):
        if start > latest_end:
            num_sessions += 1
        latest_end = max(latest_end, end)
    return num_sessions


def _name_agents(facts: dict[ScoredRun, _RunFacts], notes: list[str]) -> list[ScoredRun]:
    """Name each run's agent after its path, and after its conditions if an agent has several."""
    runs = []
    for agent, by_game in assign_runs(list(facts), notes).items():
        groups = list(_group_by_conditions([*itertools.chain(*by_game.values())], facts))
        purposes = [facts[group[0]].purpose for group in groups]
        names: list[str] = []
        for group, purpose in zip(groups, purposes, strict=True):
            labels = [purpose] if len(set(purposes)) > 1 else []
            if purposes.count(purpose) > 1:
                labels.append(match_protocol([facts[run].settings for run in group]).name)
            names.append(", ".join(labels))
            if (count := names.count(names[-1])) > 1:
                labels[-1] += f" {count}"
            for run in group:
                run.agent = f"{agent} ({', '.join(labels)})" if labels else agent
            runs += group
        if len(groups) > 1:
            notes.append(f"{agent}: games with another purpose or other settings are not pooled")
    return runs


def _group_by_conditions(
    runs: list[ScoredRun], facts: dict[ScoredRun, _RunFacts]
) -> Iterator[list[ScoredRun]]:
    def can_pool(first: ScoredRun, second: ScoredRun) -> bool:
        settings = facts[first].settings, facts[second].settings
        is_same = settings[0] == settings[1]
        return facts[first].purpose == facts[second].purpose and (
            is_same or (first.game != second.game and settings[0].is_equivalent(settings[1]))
        )

    while runs:
        group: list[ScoredRun] = []
        for run in runs:
            if all(can_pool(member, run) for member in group):
                group.append(run)
        yield group
        runs = [run for run in runs if run not in group]


def _build_agent(
    agent: str,
    by_game: dict[int, list[ScoredRun]],
    facts: dict[ScoredRun, _RunFacts],
    notes: list[str],
) -> AgentRuns:
    all_facts = [facts[run] for runs in by_game.values() for run in runs]
    match = match_protocol([item.settings for item in all_facts])
    origin = f"{EVALUATED_ORIGIN_PREFIX}{match.name}, recorded {all_facts[0].purpose} games"
    return dataclasses.replace(
        build_agent_runs(agent, by_game, origin, notes),
        environment=f"{match.describe()} (wrappers outside RecordAtariScores are not observed)",
    )
