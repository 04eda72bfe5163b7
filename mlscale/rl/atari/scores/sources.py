"""Find the score files in a directory, and the settings that were saved next to them."""

from __future__ import annotations

import contextlib
import importlib.util
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from mlscale.core.data.compression import COMPRESSED_SUFFIXES
from mlscale.core.data.tables import TABLE_SUFFIXES
from mlscale.core.errors import UserError, format_truncated_list
from mlscale.core.runs.manifest import RUN_MANIFEST_FILE
from mlscale.core.runs.stored import StoredRun, read_run
from mlscale.rl.atari.games import is_benchmark_game
from mlscale.rl.atari.observations import DEFAULT_OBSERVATION
from mlscale.rl.atari.scores.artifacts import (
    DOPAMINE_COLLECTOR_PATH,
    find_dopamine_events,
    has_sb3_evaluations,
    is_saved_model,
    is_wandb_directory,
    may_hold_scores,
)
from mlscale.rl.atari.scores.columns import is_score_name
from mlscale.rl.atari.scores.dreamer import DREAMER_LOG_FILE
from mlscale.rl.atari.scores.names import (
    GENERIC_PATH_NAMES,
    ParsedRunPath,
    get_env_variant,
    parse_score_path,
)
from mlscale.rl.atari.scores.rllib import TUNE_STATE_FILE, is_rllib_trial, normalize_trial_name
from mlscale.rl.atari.scores.saved_settings import SETTINGS_FILE, flatten_settings, read_settings
from mlscale.rl.atari.scores.vocabulary import split_words
from mlscale.rl.atari.stored_agents import EPISODES_FILE
from mlscale.rl.atari.user_env.games import RECORD_SUFFIX

MARKDOWN_SUFFIXES = frozenset({".md", ".markdown"})
SB3_EVALUATIONS_FILE = "evaluations.npz"
"""Written by Stable-Baselines3's `EvalCallback`."""
VEGA_CHART_SUFFIXES = (".vg.json", ".vl.json")
"""Vega chart specifications, which Dopamine publishes next to its results."""
_REPORT_TABLES = ("aggregates.csv", "games.md", "games.tex")
_WORKER_MONITOR = re.compile(r"\d+\.monitor\.csv")
_ENV_KEYS = ("env_id", "env", "task")
_CONVENTIONS = ("records", "references", "saber_clip", "ties", "interval_method")
"""Entries of an evaluation's protocol that do not affect raw scores."""


@dataclass(slots=True, kw_only=True)
class ScoreSource:
    """A score table, or the log files of one training run.

    Attributes:
        files: One file, or all monitor files or event files of the run.
        name: The parsed path.
        settings: Hyperparameters and evaluation conditions that were saved with the run.
        env_id: Environment ID from the run's own files, if any.
        is_evaluation: Whether the files are the episodes of an `atari eval` run.
        score_column: Column or tag to read instead of the inferred one, if any.
        outranked_column: Its conventional score column or tag, which another may have outranked.
        outranked_monitors: Its monitor files, if the evaluations in its log have outranked them.
        event_names: The scalar tags and hyperparameters in its event files, once they are read.
        given_game: The only game in `--games`, if nothing else names the game.
    """

    files: list[Path]
    name: ParsedRunPath
    settings: dict[str, Any] = field(default_factory=dict)
    env_id: str | None = None
    is_evaluation: bool = False
    score_column: str = ""
    outranked_column: str = ""
    outranked_monitors: list[Path] = field(default_factory=list)
    event_names: tuple[str, ...] = ()
    given_game: str | None = None

    @property
    def game(self) -> str | None:
        """The game from the run's metadata or path, used for rows without a game column."""
        values = (self.settings.get(key) for key in _ENV_KEYS)
        saved = next(
            (
                v
                for v in values
                if isinstance(v, str) and (is_benchmark_game(v) or get_env_variant(v))
            ),
            None,
        )
        if _get_log_format(self.files[0]):
            return self.env_id or saved or self.name.game or self.given_game
        return self.name.game or saved or self.given_game


def is_event_file(path: Path) -> bool:
    """Return whether a file is named like a TensorBoard event file."""
    return "tfevents" in path.name and path.suffix.lower() not in TABLE_SUFFIXES


def is_markdown_file(path: Path) -> bool:
    """Return whether a file is named like a Markdown document."""
    return path.suffix.lower() in MARKDOWN_SUFFIXES and path.is_file()


def is_score_file(path: Path) -> bool:
    """Return whether a file in a scanned directory may be a score table or training log."""
    is_table = (
        path.suffix.lower() in TABLE_SUFFIXES | MARKDOWN_SUFFIXES | COMPRESSED_SUFFIXES
        and not path.name.endswith(VEGA_CHART_SUFFIXES)
    )
    if SETTINGS_FILE.fullmatch(path.name) or path.name.startswith(("._", "~$")):
        return False
    if TUNE_STATE_FILE.fullmatch(path.name) or path.name.endswith(RECORD_SUFFIX):
        return False
    return (is_table or path.name == SB3_EVALUATIONS_FILE or is_event_file(path)) and path.is_file()


def find_score_sources(path: Path, score_column: str, notes: list[str]) -> list[ScoreSource]:
    """Find the score tables and training logs under a path, with one source per training run.

    Args:
        path: A file or a directory.
        score_column: The user's choice of score column; empty to infer it.
        notes: Receives a note for anything that is skipped.

    Raises:
        UserError: A directory has no score files, or an unfinished evaluation.
    """
    if not path.is_dir():
        source = _make_source([path], path.parent, None)
        source.settings = read_settings(path.parent) if _get_log_format(path) else {}
        return [source]
    skipped: dict[str, list[Path]] = {}
    artifacts = _find_artifacts(path, score_column)
    found = _walk(path, path, score_column, skipped, frozenset(artifacts))
    sources = sorted(found, key=lambda source: source.files[0])
    if artifacts:
        names = list(dict.fromkeys(artifact.name for artifact in artifacts))
        notes.append(f"{path}: skipped, without scores: {format_truncated_list(names, 10)}")
    for reason, paths in skipped.items():
        notes.append(f"{format_truncated_list(paths, 1)}: skipped, {reason}")
    if not sources:
        formats = "expected .csv, .tsv, .json, .parquet, .xlsx or TensorBoard event files"
        raise UserError(
            f"{path} contains no score tables", notes[-1] if skipped or artifacts else formats
        )
    return sources


def _get_log_format(path: Path) -> str | None:
    """Identify a training log's format from a standard file name, such as `progress.csv`."""
    if is_event_file(path):
        return "events"
    if path.name == "monitor.csv" or _WORKER_MONITOR.fullmatch(path.name):
        return "monitor"
    if path.name == DREAMER_LOG_FILE and path.with_name("metrics.jsonl").is_file():
        return DREAMER_LOG_FILE
    return (
        path.name if path.name in (SB3_EVALUATIONS_FILE, "progress.csv", "progress.json") else None
    )


def _find_artifacts(root: Path, score_column: str) -> list[Path]:
    """Return the files and directories without scores, if a tree has training logs or models.

    In any other directory, a table without scores is more likely a mistake, and is an error.
    """
    files: list[Path] = []
    artifacts: list[Path] = []
    for parent, subdirectories, names in os.walk(root):
        directory = Path(parent)
        subdirectories[:] = sorted(name for name in subdirectories if not name.startswith("."))
        if is_wandb_directory(directory) and directory != root:
            artifacts.append(directory)
            subdirectories.clear()
        elif _is_mlscale_run(directory) or is_rllib_trial(directory):  # these have fixed files
            subdirectories.clear()
        else:
            files += [directory / name for name in sorted(names) if not name.startswith(".")]
    if not artifacts and not any(_get_log_format(file) or is_saved_model(file) for file in files):
        return []
    for file in files:
        is_dreamer = file.name == "metrics.jsonl" and file.with_name(DREAMER_LOG_FILE).is_file()
        is_settings = SETTINGS_FILE.fullmatch(file.name)
        if _get_log_format(file) or is_markdown_file(file) or is_dreamer or is_settings:
            continue
        if (
            not is_score_file(file)
            or is_saved_model(file)
            or not may_hold_scores(file, score_column)
        ):
            artifacts.append(file)
    return artifacts


def _walk(
    directory: Path,
    root: Path,
    score_column: str,
    skipped: dict[str, list[Path]],
    artifacts: frozenset[Path],
    *,
    has_tables_above: bool = False,
) -> Iterator[ScoreSource]:
    try:
        entries = sorted(set(directory.iterdir()) - artifacts)
    except OSError as error:
        raise UserError(f"cannot read {directory}: {error.strerror}") from None
    if _is_mlscale_run(directory):
        yield from _read_evaluation(directory, root, skipped)
        return
    if is_rllib_trial(directory):
        entries = _select_rllib_log(entries, skipped)
    elif collected := find_dopamine_events(directory):
        entries = _select_dopamine_log(entries, collected, skipped)
        artifacts |= set(collected)  # they are not a run of their own
    elif nested := _find_nested_evaluations(entries):
        entries += nested
        artifacts |= set(nested)  # they are not a run of their own
    groups = _group_files(entries, score_column, skipped, has_tables_above=has_tables_above)
    data_groups = [files for files in groups if not is_markdown_file(files[0])]  # no READMEs
    settings = _read_shared_settings(directory, len(data_groups or groups))
    for files in groups:
        source = _make_source(files, directory, root)
        source.settings = dict(settings)
        if source.name.tag and not _is_score_tag(source.name.tag, score_column):
            skipped.setdefault("the TensorBoard tag is not a score", []).append(files[0])
        else:
            yield source
    has_tables = has_tables_above or any(not is_event_file(files[0]) for files in data_groups)
    for entry in entries:
        if entry.is_dir() and not entry.is_symlink() and entry.name != ".ipynb_checkpoints":
            yield from _walk(
                entry, root, score_column, skipped, artifacts, has_tables_above=has_tables
            )


def _read_shared_settings(directory: Path, num_sources: int) -> dict[str, Any]:
    """Read a directory's settings. One file cannot give the seed or the game of several sources."""
    settings = read_settings(directory) if num_sources else {}
    if num_sources > 1:
        return {key: settings[key] for key in settings if key not in ("seed", *_ENV_KEYS)}
    return settings


def _find_nested_evaluations(entries: list[Path]) -> list[Path]:
    """Return the evaluations of a run that gave `EvalCallback` a `log_path` such as `RUN/eval`.

    Without a `log_path`, they are only in the logger's event files, e.g. in `RUN/tb/PPO_1`.
    """
    formats = set(map(_get_log_format, entries)) - {None}
    if not formats or SB3_EVALUATIONS_FILE in formats:
        return []
    nested = [
        entry / SB3_EVALUATIONS_FILE
        for entry in entries
        if split_words(entry.name) <= GENERIC_PATH_NAMES | {"best", "model"}
        and not any(char.isdigit() for char in entry.name)
        and (entry / SB3_EVALUATIONS_FILE).is_file()
    ]
    if nested or formats != {"monitor"}:
        return nested if len(nested) == 1 else []
    files = (file for entry in entries if entry.is_dir() for file in entry.rglob("*"))
    logs = sorted(filter(_get_log_format, files))
    is_one_run = all(map(is_event_file, logs)) and len({file.parent for file in logs}) == 1
    is_readable = is_one_run and importlib.util.find_spec("tensorboard") is not None
    return logs if is_readable and has_sb3_evaluations(logs) else []


def _select_rllib_log(entries: list[Path], skipped: dict[str, list[Path]]) -> list[Path]:
    """Keep a trial's `progress.csv`. `result.json` repeats it, and directories are checkpoints."""
    for file in filter(is_score_file, entries):
        if file.name != "progress.csv":
            skipped.setdefault("the run is read from progress.csv", []).append(file)
    return [file for file in entries if file.name == "progress.csv"]


def _select_dopamine_log(
    entries: list[Path], collected: list[Path], skipped: dict[str, list[Path]]
) -> list[Path]:
    """Replace the event files of a run's base directory with those of Dopamine's collector."""
    for file in filter(is_event_file, entries):
        skipped.setdefault("the run is read from metrics/tensorboard", []).append(file)
    return [entry for entry in entries if not is_event_file(entry)] + collected


def _group_files(
    entries: list[Path],
    score_column: str,
    skipped: dict[str, list[Path]],
    *,
    has_tables_above: bool,
) -> list[list[Path]]:
    """Return the score files of one directory, grouped by source."""
    by_format: dict[str | None, list[Path]] = {}
    for file in filter(is_score_file, entries):
        by_format.setdefault(_get_log_format(file), []).append(file)
    groups = [[file] for file in by_format.pop(None, [])]
    if DREAMER_LOG_FILE in by_format:
        by_format["metrics"] = [file for (file,) in groups if file.name == "metrics.jsonl"]
        groups = [group for group in groups if group != by_format["metrics"]]
    if SB3_EVALUATIONS_FILE in by_format:
        groups = [group for group in groups if not group[0].name.endswith("monitor.csv")]
    has_tables = has_tables_above or not all(is_markdown_file(files[0]) for files in groups)
    if has_tables and not score_column and "events" in by_format:
        skipped.setdefault("score tables take precedence", []).extend(by_format.pop("events"))

    # Stable-Baselines3 writes one run in up to five formats
    formats = [SB3_EVALUATIONS_FILE, "monitor", "progress.csv", "progress.json", "events"]
    if score_column and score_column != "r":
        formats = formats[2:] + formats[:2]
    elif not score_column:  # without a `log_path`, `EvalCallback` writes only to the logger
        loggers = [name for name in formats[2:] if name in by_format]
        if "events" in loggers and importlib.util.find_spec("tensorboard") is None:
            loggers.remove("events")
        evaluated = [name for name in loggers if has_sb3_evaluations(by_format[name])]
        formats = list(dict.fromkeys([SB3_EVALUATIONS_FILE, *evaluated, *formats]))
    formats = [DREAMER_LOG_FILE, "metrics", *formats]
    logs = [by_format[name] for name in formats if name in by_format]
    if logs:
        is_whole = logs[0][-1].name != "monitor.csv" or len(logs[0]) == 1
        groups += [logs[0]] if is_whole else [logs[0][:-1], logs[0][-1:]]
    for files in logs[1:]:
        skipped.setdefault(f"the run is read from {logs[0][0].name}", []).extend(files)
    return groups


def _is_score_tag(tag: str, score_column: str) -> bool:
    if score_column and score_column.lower() != "value":
        return tag == score_column.replace("/", "_")
    return is_score_name(tag)


def _make_source(files: list[Path], directory: Path, root: Path | None) -> ScoreSource:
    first = files[0]
    if _get_log_format(first) is None:
        return ScoreSource(files=files, name=parse_score_path(first, root))
    monitors = sorted(directory.glob("*monitor.csv"))
    if first.name == "progress.csv" and is_rllib_trial(directory):
        directory = directory.absolute()
        root = root and root.absolute()
        root = directory.parent if root in (None, directory) else root
        directory = directory.with_name(normalize_trial_name(directory.name))
    if root is None and directory.parts[-2:] == DOPAMINE_COLLECTOR_PATH:
        directory = directory.parents[1]
    name = parse_score_path(directory, root, is_log=True)
    is_logger = _get_log_format(first) in ("progress.csv", "progress.json", "events")
    return ScoreSource(
        files=files,
        name=name,
        outranked_monitors=[file for file in monitors if is_logger and _get_log_format(file)],
        env_id=next(filter(None, map(read_monitor_env_id, monitors[:1])), None),
    )


def read_monitor_env_id(monitor: Path) -> str | None:
    """Return the environment ID in the first line of a monitor file."""
    try:
        with monitor.open(encoding="utf-8", errors="replace") as stream:
            match = re.search(r'"env_id": "([^"]+)"', stream.readline())
    except OSError:
        return None
    return match[1] if match and match[1] != "None" else None


def find_stored_run(path: Path) -> StoredRun | None:
    """Return the run whose result a path stands for: its directory, or an evaluation's episodes.

    Raises:
        UserError: The directory has a corrupt run.
    """
    if path.name == EPISODES_FILE and path.is_file() and _is_mlscale_run(path.parent):
        stored = read_run(path.parent)
        return stored if stored.study == "atari.eval" else None
    if not _is_mlscale_run(path) and not (path / RUN_MANIFEST_FILE).is_file():
        return None
    stored = read_run(path)
    has_own_table = stored.study != "atari.eval" and (path / EPISODES_FILE).is_file()
    return None if has_own_table else stored


@contextlib.contextmanager
def explain_report_tables(path: Path) -> Iterator[None]:
    """If a path is a table of an Atari report that has no scores to read, name what to pass."""
    exports = [parent for parent in (path, path.parent) if parent.name == "tables"]
    directory = exports[0].parent if exports else path.parent
    is_report_table = bool(exports) or path.name in _REPORT_TABLES
    scores = directory / "games.csv"
    if not (is_report_table and scores.is_file() and _is_mlscale_run(directory)):
        yield
        return
    # The `Frames` of an exported table are those of the evaluation, and would be read as training.
    if not exports:
        with contextlib.suppress(UserError):
            yield
            return
    raise UserError(
        f"{path} is part of a report, and is not a score table",
        f"pass the run directory {directory}, or {scores} for only each game's mean score",
    )


def _is_mlscale_run(directory: Path) -> bool:
    if not all((directory / name).is_file() for name in ("result.json", "config.json")):
        return False
    try:
        read_run(directory)
    except UserError:
        return False
    return True


def _read_evaluation(
    directory: Path, root: Path, skipped: dict[str, list[Path]]
) -> Iterator[ScoreSource]:
    """Yield the episode table of an `atari eval` run, with its protocol as the settings."""
    stored = read_run(directory)
    if stored.study == "atari.eval" and stored.status != "complete":
        raise UserError(
            f"the evaluation in {directory} is {stored.status}",
            "finish it with `mlscale runs resume`, or move it elsewhere",
        )
    if not (directory / EPISODES_FILE).is_file():
        skipped.setdefault("the run has no evaluation episodes", []).append(directory)
        return
    if stored.study != "atari.eval":  # The user's table, next to the result of scoring it.
        yield _make_source([directory / EPISODES_FILE], directory, root)
        return
    protocol = stored.result.get("protocol", {})
    settings = {"protocol": protocol.get("name"), "observation": str(DEFAULT_OBSERVATION)}
    settings |= {key: value for key, value in protocol.items() if key not in _CONVENTIONS}
    settings |= {
        key: stored.config.get(key) for key in ("episodes", "deterministic", "stop_at_record")
    }
    if "weights" not in protocol:
        settings["agent"] = stored.config.get("agent")
    name = ParsedRunPath(agent=parse_score_path(directory, root).agent)
    yield ScoreSource(
        files=[directory / EPISODES_FILE],
        name=name,
        settings=flatten_settings(settings),
        is_evaluation=True,
    )
