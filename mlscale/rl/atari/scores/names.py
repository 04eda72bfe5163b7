"""Parse the agent, game and seed from the path of a score file."""

from __future__ import annotations

import functools
import os
import re
from dataclasses import dataclass, replace
from pathlib import Path

from mlscale.core.data.compression import COMPRESSED_SUFFIXES
from mlscale.core.data.tables import TABLE_SUFFIXES
from mlscale.rl.atari.games import (
    SUITE_PREFIX,
    canonicalize_name,
    is_benchmark_game,
    is_non_benchmark_game,
)
from mlscale.rl.atari.scores.vocabulary import (
    ALGORITHM_WORDS,
    HYPERPARAMETER_WORDS,
    TRAINING_PROGRESS_WORDS,
    clean_name,
    split_words,
)

SEED_PATTERN = re.compile(r"(?<![a-z0-9])s(\d+)(?![a-z0-9]|\.\d)|seed[\W_]?(\d+)", re.IGNORECASE)
TIMESTAMP_PATTERN = re.compile(
    r"(?<![\d.])(?:20\d\d[-_./]?[01]\d[-_./]?[0-3]\d(?:[T_ -]{1,2}\d\d(?:[-_:.]?\d\d){1,2})?"
    r"|1[4-9]\d{8}(?:\d{3})?)(?:\.\d+)?(?!\d)"
    r"|(?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)\d\d_\d\d-\d\d-\d\d"
)
RUN_NUMBER_PATTERN = re.compile(
    r"(?<![a-z])(?:run|trial|rep|repeat|replicate)[\W_]?(\d+)(?![a-z0-9]|\.\d)", re.IGNORECASE
)
GENERIC_PATH_NAMES = frozenset(
    (
        "all",
        "atari",
        "csv",
        "data",
        "eval",
        "evals",
        "evaluation",
        "evaluations",
        "experiments",
        "exports",
        "final",
        "log",
        "logs",
        "metrics",
        "monitor",
        "out",
        "output",
        "outputs",
        "progress",
        "result",
        "results",
        "returns",
        "rewards",
        "runs",
        "score",
        "scores",
        "test",
        "train",
    )
)
"""File and directory names that do not identify an agent."""
MAX_RUN_PATH_PARENT_DIRS = 3
"""Directories above the given path that are searched for a game or an agent."""

_SUFFIXES = sorted({".monitor", ".npz"} | TABLE_SUFFIXES | COMPRESSED_SUFFIXES, reverse=True)
_ENDINGS = re.compile(f"({'|'.join(map(re.escape, _SUFFIXES))})+$", re.IGNORECASE)
_NO_AGENT = re.compile(
    r"[\d.]*|\..*|monitor|evaluations|progress|tb|tb_logs?|tensorboard|summaries|-"
)
"""Numbers, hidden directories, and the names that tools give to their logs."""
_BEFORE_GAME = re.compile(
    r"(.*?)(?:(?<![a-z])ALE)?[\W_]*(?:eval\w*|results?|scores?|returns?)?[\W_]*", re.IGNORECASE
)
_CLEANRL_RUN = re.compile(
    r"(?P<game>.+?)__(?P<agent>.+?)__(?P<seed>\d+)(?:__(?P<time>\d+|\d{4,}[\W_].*))?"
)
_TENSORBOARD_EXPORT = re.compile(r"run[-_](?P<run>.+)-tag-(?P<tag>.+)")
_COPY = re.compile(r"\s*\(\d+\)$|[ _-]+copy(?: \d+)?$", re.IGNORECASE)
_ENV_SUFFIX = re.compile(r"(?:-ram)?(?:NoFrameskip|Deterministic)?[-_]v\d+(?![\d.])", re.IGNORECASE)
_ENV_VARIANT = re.compile(r"(-ram)?(NoFrameskip|Deterministic)?[-_](v\d+)$", re.IGNORECASE)
_OTHER_ENV = re.compile(r"[A-Z][A-Za-z0-9]+-v\d+")
_WORD = re.compile(r"(?:\de-\d|[^\W_]|(?<=\d)\.(?=\d)|=-?)+|\0")
_VALUE = re.compile(r"\d[\d.]*(?:e-?\d+)?[kmb]?", re.IGNORECASE)
_SETTING = re.compile(r".*(?:=|\d\.\d|\de-?\d).*|v\d+|\d+[kmb]|\d+0000", re.IGNORECASE)
_UUID_SUFFIX = re.compile(r"(?:_\d+)?[_-](?P<uuid>[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})$")
_SHARD = re.compile(r"(?:part|shard|job|node|gpu|seeds)[_-]?\d+(?:-\d+)?", re.IGNORECASE)


@dataclass(frozen=True, slots=True, kw_only=True)
class ParsedRunPath:
    """The agent, game, seed and other run identifiers parsed from a score file's path.

    Attributes:
        agent: Agent name for scores that do not carry one.
        game: Game or environment ID as spelled in the path.
        seed: Seed that is labeled as such (`seed3`, CleanRL's run name).
        run_numbers: Numbers labeled as repetitions (`run2`, `PPO_2`).
        numbers: Unlabeled integers (`dqn_pong_2`), which may or may not be seeds.
        words: Everything else except timestamps. Seeds of one experiment share these.
        directory_words: The subset of `words` that comes from directories.
        tag: Scalar tag in the name of a TensorBoard CSV export.
    """

    agent: str
    game: str | None = None
    seed: int | None = None
    run_numbers: tuple[int, ...] = ()
    numbers: tuple[int, ...] = ()
    words: tuple[str, ...] = ()
    directory_words: tuple[str, ...] = ()
    tag: str | None = None


@functools.lru_cache(maxsize=4096)
def _find_game_span(text: str) -> tuple[int, int] | None:
    """Return the span of the Atari game in a name, including its environment version."""
    words = [match.span() for match in re.finditer(r"[A-Za-z0-9]+", text)]
    spans = [
        (words[first][0], words[first + length - 1][1])
        for length in range(min(len(words), 6), 0, -1)
        for first in range(len(words) - length + 1)
    ]
    for is_known in (is_benchmark_game, is_non_benchmark_game):
        for start, end in spans:
            # The suite stays a word of the name, because suites have different protocols
            if is_known(text[start:end]) and not SUITE_PREFIX.match(text, start, end):
                suffix = _ENV_SUFFIX.match(text, end)
                return start, suffix.end() if suffix and suffix[0][0] == "-" else end
    return None


def find_game_in_name(text: str) -> str | None:
    """Return the game in a name such as `dqn_space_invaders.csv`."""
    span = _find_game_span(text)
    return text[span[0] : span[1]] if span else None


def find_game_in_path(path: str) -> str | None:
    """Return the game in the name of a file or of its two nearest directories."""
    return next(filter(None, map(find_game_in_name, Path(path).parts[:-4:-1])), None)


def match_cleanrl_name(text: str) -> re.Match[str] | None:
    """Match CleanRL's run name, `{env_id}__{exp_name}__{seed}__{int(time.time())}`."""
    match = _CLEANRL_RUN.fullmatch(text)
    return (
        match
        if match and (find_game_in_name(match["game"]) or get_env_variant(match["game"]))
        else None
    )


def get_env_variant(env_id: str) -> str | None:
    """Return the part of an environment ID that selects its dynamics, e.g. `noframeskip-v4`."""
    match = _ENV_VARIANT.search(env_id) or SUITE_PREFIX.match(env_id)
    return match[0].lower().strip("-_/:") if match else None


def get_env_protocol(env_id: str) -> str | None:
    """Return the part of an environment ID that selects its frame skip and sticky actions."""
    variant = (get_env_variant(env_id) or "").removeprefix("ram").lstrip("-_")
    return None if variant in ("", "ale") else variant  # `ALE/Pong` has no version


def is_rl_algorithm_name(word: str) -> bool:
    """Return whether a word of a file name is a well-known RL algorithm."""
    return word.lower() in ALGORITHM_WORDS


def is_hyperparameter_word(word: str) -> bool:
    """Return whether a word of a file name gives a setting, e.g. `lr0.1`, `bs_32` or `10M`."""
    names = HYPERPARAMETER_WORDS | TRAINING_PROGRESS_WORDS | {"step", "steps", "frames"}
    has_value = any(char.isdigit() for char in word)
    return bool(_SETTING.fullmatch(word) or (has_value and split_words(word) & names))


def parse_score_path(
    path: Path, root: Path | None = None, *, is_log: bool = False
) -> ParsedRunPath:
    """Infer the agent, game and seed of a run from its score file's path.

    Args:
        path: The file, or the directory of a training run.
        root: Directory that is being scored. None if `path` was given directly, in which case a
            seed in the name stays part of the agent name.
        is_log: Whether `path` is a training run's directory, to which Stable-Baselines3 appends
            a run number.
    """
    if root is None:
        return _parse_given_path(path, is_log=is_log)
    return _parse_found_path(path, len(path.relative_to(root).parts), is_log=is_log)


def _split_path(path: Path, depth: int) -> tuple[list[str], str | None]:
    """Return the last `depth` names of a path after those of its parents, and an export's tag."""
    absolute = Path(os.path.abspath(path))  # noqa: PTH100 (symlinks keep their own names)
    parts = [clean_name(_ENDINGS.sub("", part)) for part in absolute.parts[1:]] or [""]
    parts = parts[-(depth + MAX_RUN_PATH_PARENT_DIRS + 1) :]
    parts = ["" if part == "ALE" else part for part in parts]  # ALE/Pong-v5 in a run name
    if export := _TENSORBOARD_EXPORT.fullmatch(_COPY.sub("", parts[-1])):
        return [*parts[:-1], export["run"]], export["tag"]
    return parts, None


def _find_innermost_game(parts: list[str], *, is_log: bool) -> str | None:
    """Return the last game in the names. A training run may also name another environment."""
    game = next(filter(None, map(find_game_in_name, parts[::-1])), None)
    if game is None and is_log:
        return next((match[0] for part in parts[::-1] if (match := _OTHER_ENV.search(part))), None)
    return game


def _parse_given_path(path: Path, *, is_log: bool) -> ParsedRunPath:
    """Parse the agent and game of a path that the user gave."""
    parts, tag = _split_path(path, depth=1)
    names = [_UUID_SUFFIX.sub("", part) for part in parts]
    if is_log:
        game = _find_innermost_game(parts, is_log=True)
    else:  # The directories that the user has not typed say nothing about a file.
        names = names[-len(path.parts) :]
        game = _find_innermost_game(names, is_log=False)
        names = names[-MAX_RUN_PATH_PARENT_DIRS - 1 :]
    return ParsedRunPath(agent=_infer_agent_name(names) or names[-1], game=game, tag=tag)


def _parse_found_path(path: Path, depth: int, *, is_log: bool) -> ParsedRunPath:
    """Parse a path whose last `depth` names distinguish it from the other runs of a directory."""
    parts, tag = _split_path(path, depth)
    name = ParsedRunPath(agent="", game=_find_innermost_game(parts, is_log=is_log), tag=tag)
    stripped = parts[:-depth]
    for index, part in enumerate(parts[-depth:], 1):
        is_last = index == depth
        name, rest = _add_path_component(name, part, is_run=is_last and (is_log or tag is not None))
        stripped.append("" if part.startswith(".") else rest)
        if is_log or not is_last:
            name = replace(name, directory_words=name.words)
    if name.seed is not None:
        stripped = [
            part if match_cleanrl_name(part) else _remove_matches(TIMESTAMP_PATTERN, part)
            for part in stripped
        ]
    agent = _infer_agent_name(stripped) or parts[-1]
    if name.seed is None and agent.lower() in GENERIC_PATH_NAMES:
        agent = _infer_agent_name(parts) or agent  # results/run1.csv and run2.csv may be anything
    return replace(name, agent=agent)


def _add_path_component(
    name: ParsedRunPath, text: str, *, is_run: bool
) -> tuple[ParsedRunPath, str]:
    """Merge one path component into a parsed run name.

    Returns:
        The updated name, and the component's text without its seed and run number.
    """
    text = _COPY.sub("", text)
    if suffix_match := _UUID_SUFFIX.search(text):
        # With RL Zoo's --uuid, only the UUID tells runs apart: their run numbers may all be 1.
        number = int(suffix_match["uuid"].replace("-", ""), 16)
        name = replace(name, run_numbers=(*name.run_numbers, number))
        return _add_path_component(name, text[: suffix_match.start()], is_run=False)
    if cleanrl := match_cleanrl_name(text):
        words, _ = _split_name(cleanrl["agent"], None, keep_numbers=True)
        prefix, _ = _split_name(cleanrl["game"], name.game)
        suffix, _ = _split_name(TIMESTAMP_PATTERN.sub("\0", cleanrl["time"] or ""), None)
        words = [*name.words, *prefix, *words, *suffix]
        return replace(name, seed=int(cleanrl["seed"]), words=tuple(words)), text

    # Stable-Baselines3 numbers the runs of one log name: PPO_1, PPO_2
    run_numbers = [int(number) for number in RUN_NUMBER_PATTERN.findall(text)]
    if is_run and (counter := re.fullmatch(r"(.*?([^\W_]+))_(\d{1,3})", text)):
        label = f"{counter[2]}_0"
        is_labeled = (
            is_hyperparameter_word(label)
            or SEED_PATTERN.search(label)
            or RUN_NUMBER_PATTERN.search(label)
        )
        if not is_labeled or not counter[2].isalpha():
            text = counter[1]
            run_numbers.append(int(counter[3]))
    seeds = [int(short or long) for short, long in SEED_PATTERN.findall(text)]
    seeds = list(dict.fromkeys(seeds if name.seed is None else [name.seed, *seeds]))
    rest = _remove_matches(RUN_NUMBER_PATTERN, _remove_matches(SEED_PATTERN, text))
    for regex in (SEED_PATTERN, RUN_NUMBER_PATTERN, TIMESTAMP_PATTERN, _SHARD):
        text = regex.sub("\0", text)
    words, numbers = _split_name(text, name.game)
    outer_seeds = [f"seed{seed}" for seed in seeds[:-1]]  # e.g. a training and an evaluation seed
    name = replace(
        name,
        seed=seeds[-1] if seeds else None,
        run_numbers=(*name.run_numbers, *run_numbers),
        numbers=(*name.numbers, *numbers),
        words=(*name.words, *outer_seeds, *words),
    )
    return name, rest


def _remove_matches(regex: re.Pattern[str], text: str) -> str:
    """Remove the matches of a pattern, and the separators that this leaves behind."""
    return re.sub(r"[\W_]*\0", "", regex.sub("\0", text)).strip("_-., ")


def _split_name(
    text: str, game: str | None, *, keep_numbers: bool = False
) -> tuple[list[str], list[int]]:
    """Split a file name into words (excluding the game) and unlabeled integers."""
    span = _find_game_span(text)
    if span and game and canonicalize_name(text[span[0] : span[1]]) == canonicalize_name(game):
        before = re.sub(r"(?<![A-Za-z])ALE[\W_]*$", "", text[: span[0]])
        text = f"{before}\0{text[span[1] :]}"
    words: list[str] = []
    numbers: list[int] = []
    is_labeled = False  # whether a value would belong to the previous word, as in `lr_0.1`
    for word in _WORD.findall(text):
        is_value = _VALUE.fullmatch(word) is not None
        if is_value and is_labeled:
            words[-1] += f"_{word}"
        elif word.isdecimal() and not keep_numbers and not _SETTING.fullmatch(word):
            numbers.append(int(word))
        elif word != "\0":
            words.append(word)
        is_labeled = word.isalpha() and word.lower() not in ALGORITHM_WORDS | GENERIC_PATH_NAMES
    return words, numbers


def _infer_agent_name(parts: list[str]) -> str | None:
    """Infer the agent name from the innermost path component with usable text before the game."""
    for part in parts[::-1]:
        if cleanrl := match_cleanrl_name(_COPY.sub("", part)):
            return cleanrl["agent"]
        span = _find_game_span(part)
        before = _BEFORE_GAME.fullmatch(part[: span[0]]) if span else None
        name = before[1] if before else part
        if not _NO_AGENT.fullmatch(name):
            return name
    return None
