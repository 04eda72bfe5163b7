"""Find the score files in a directory, and the settings that were saved next to them."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.core.data.tables import TABLE_SUFFIXES
from mlscale.core.data.text_files import COMPRESSED_SUFFIXES
from mlscale.core.errors import UserError, format_truncated_list, summarize_error
from mlscale.core.runs.stored import read_run
from mlscale.rl.atari.episode_notes import build_episode_notes
from mlscale.rl.atari.games import is_benchmark_game
from mlscale.rl.atari.observations import DEFAULT_OBSERVATION
from mlscale.rl.atari.scores.columns import is_score_name
from mlscale.rl.atari.scores.dreamer import DREAMER_LOG_FILE
from mlscale.rl.atari.scores.names import ParsedRunPath, get_env_variant, parse_score_path
from mlscale.rl.atari.scores.rllib import TUNE_STATE_FILE, is_rllib_trial, normalize_trial_name

if TYPE_CHECKING:
    from collections.abc import Iterator

MARKDOWN_SUFFIXES = frozenset({".md", ".markdown"})
SB3_EVALUATIONS_FILE = "evaluations.npz"
"""Written by Stable-Baselines3's `EvalCallback`."""
VEGA_CHART_SUFFIXES = (".vg.json", ".vl.json")
"""Vega chart specifications, which Dopamine publishes next to its results."""
_WORKER_MONITOR = re.compile(r"\d+\.monitor\.csv")
_SETTINGS_FILE = re.compile(r"(args|config|h?params|hyperparameters)\.(json|ya?ml)")
_ENV_KEYS = ("env_id", "env", "task")
_CONVENTIONS = ("records", "references", "saber_clip", "ties")
"""Entries of an evaluation's protocol that do not affect raw scores."""


@dataclass(slots=True, kw_only=True)
class ScoreSource:
    """A score table, or the log files of one training run.

    Attributes:
        files: One file, or all monitor files or event files of the run.
        name: The parsed path.
        settings: Hyperparameters and evaluation conditions that were saved with the run.
        env_id: Environment ID from the run's own files, if any.
        notes: What the run recorded about how its scores arose.
    """

    files: list[Path]
    name: ParsedRunPath
    settings: dict[str, Any] = field(default_factory=dict)
    env_id: str | None = None
    notes: tuple[str, ...] = ()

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
            return self.env_id or saved or self.name.game
        return self.name.game or saved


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
    if _SETTINGS_FILE.fullmatch(path.name) or path.name.startswith(("._", "~$")):
        return False
    if TUNE_STATE_FILE.fullmatch(path.name):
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
        source = _make_source([path], None)
        source.settings = _read_settings(path.parent) if _get_log_format(path) else {}
        return [source]
    skipped: dict[str, list[Path]] = {}
    sources = sorted(_walk(path, path, score_column, skipped), key=lambda source: source.files[0])
    for reason, paths in skipped.items():
        notes.append(f"{format_truncated_list(paths, 1)}: skipped, {reason}")
    if not sources:
        formats = "expected .csv, .tsv, .json, .parquet, .xlsx or TensorBoard event files"
        raise UserError(f"{path} contains no score tables", notes[-1] if skipped else formats)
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


def _walk(
    directory: Path,
    root: Path,
    score_column: str,
    skipped: dict[str, list[Path]],
    *,
    has_tables_above: bool = False,
) -> Iterator[ScoreSource]:
    try:
        entries = sorted(directory.iterdir())
    except OSError as error:
        raise UserError(f"cannot read {directory}: {error.strerror}") from None
    if _is_mlscale_run(directory):
        yield from _read_evaluation(directory, root, skipped)
        return
    if is_rllib_trial(directory):
        entries = _select_rllib_log(entries, skipped)
    groups = _group_files(entries, score_column, skipped, has_tables_above=has_tables_above)
    settings = _read_settings(directory) if groups else {}
    data_groups = [files for files in groups if not is_markdown_file(files[0])]  # no READMEs
    if (
        len(data_groups or groups) > 1
    ):  # one configuration file cannot give the seed or the game of each
        settings = {key: settings[key] for key in settings if key not in ("seed", *_ENV_KEYS)}
    for files in groups:
        source = _make_source(files, root)
        source.settings = dict(settings)
        if source.name.tag and not _is_score_tag(source.name.tag, score_column):
            skipped.setdefault("the TensorBoard tag is not a score", []).append(files[0])
        else:
            yield source
    has_tables = has_tables_above or any(not is_event_file(files[0]) for files in data_groups)
    for entry in entries:
        if entry.is_dir() and not entry.is_symlink() and entry.name != ".ipynb_checkpoints":
            yield from _walk(entry, root, score_column, skipped, has_tables_above=has_tables)


def _select_rllib_log(entries: list[Path], skipped: dict[str, list[Path]]) -> list[Path]:
    """Keep a trial's `progress.csv`. `result.json` repeats it, and directories are checkpoints."""
    for file in filter(is_score_file, entries):
        if file.name != "progress.csv":
            skipped.setdefault("the run is read from progress.csv", []).append(file)
    return [file for file in entries if file.name == "progress.csv"]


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


def _make_source(files: list[Path], root: Path | None) -> ScoreSource:
    first = files[0]
    if _get_log_format(first) is None:
        return ScoreSource(files=files, name=parse_score_path(first, root))
    directory = first.parent
    if first.name == "progress.csv" and is_rllib_trial(directory):
        directory = directory.absolute()
        root = root and root.absolute()
        root = directory.parent if root in (None, directory) else root
        directory = directory.with_name(normalize_trial_name(directory.name))
    name = parse_score_path(directory, root, is_log=True)
    monitors = sorted(first.parent.glob("*monitor.csv"))
    return ScoreSource(
        files=files, name=name, env_id=next(filter(None, map(_read_env_id, monitors[:1])), None)
    )


def _read_env_id(monitor: Path) -> str | None:
    """Return the environment ID in the first line of a monitor file."""
    try:
        with monitor.open(encoding="utf-8", errors="replace") as stream:
            match = re.search(r'"env_id": "([^"]+)"', stream.readline())
    except OSError:
        return None
    return match[1] if match and match[1] != "None" else None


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
    if not (directory / "scores.csv").is_file():
        skipped.setdefault("the run has no evaluation episodes", []).append(directory)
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
    agents = stored.result.get("tables", {}).get("agents", ())
    notes = tuple(note for agent in agents for note in build_episode_notes(agent["games"]))
    files = [directory / "scores.csv"]
    yield ScoreSource(files=files, name=name, settings=_flatten(settings), notes=notes)


def _read_settings(directory: Path) -> dict[str, Any]:
    """Read a run's configuration files. RL Zoo saves them in a subdirectory named for the env."""
    import yaml  # type: ignore[import-untyped, unused-ignore]

    settings: dict[str, Any] = {}
    zoo_files = sorted(directory.glob("*-v[0-9]/*.yml"))
    zoo_files = [
        file for file in zoo_files if directory.absolute().name.startswith(file.parent.name)
    ]
    for file in [*sorted(directory.glob("*.*")), *zoo_files]:
        if not _SETTINGS_FILE.fullmatch(file.name) or not file.is_file():
            continue
        try:
            text = file.read_text(encoding="utf-8-sig")
            # BaseLoader builds only strings, lists and dicts, whatever tags the file has
            document = (
                json.loads(text) if file.suffix == ".json" else yaml.load(text, yaml.BaseLoader)  # noqa: S506
            )
            if isinstance(document, list):  # an OrderedDict, as RL Zoo dumps it
                document = dict(document[0])
            settings |= _flatten(document or {})
        except (OSError, ValueError, TypeError, LookupError, AttributeError, yaml.YAMLError) as e:
            raise UserError(
                f"cannot read the run settings in {file}: {summarize_error(e)}"
            ) from None
    return settings


def _flatten(document: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    flat: dict[str, Any] = {}
    for key, value in document.items():
        if isinstance(value, dict) and value and key not in ("hyperparams", "env_kwargs"):
            flat |= _flatten(value, f"{prefix}{key}.")
        else:
            flat[f"{prefix}{key}"] = value
    return flat
