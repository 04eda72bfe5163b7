"""Identify the columns of a score table, and choose the one that holds the scores.

Of `reward`, `unclipped_reward` and `eval_reward`, the last is the score, and the second is next.
`best_eval_reward` and `eval_reward_std` are other quantities. Nothing in the names `GameScore` and
`Return` says which is clipped, so such a pair needs `--score-column`.

A trainer logs many rewards and returns that are not scores, such as those of a batch or of a
normalizer. So a logged metric is chosen only if its name says what it is: `eval/return` and
`episode_reward` are scores, but `train/returns_running_mean` needs `--score-column`.
"""

from __future__ import annotations

import functools
import itertools
import re
from collections.abc import Sequence

import numpy as np

from mlscale.core.data.columns import IrregularTableError, iter_column_blocks
from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.numbers import is_missing
from mlscale.core.data.tables import InputTable
from mlscale.core.errors import UserError, format_truncated_list
from mlscale.core.system.shell import quote_argument
from mlscale.rl.atari.games import is_benchmark_game
from mlscale.rl.atari.scores.cells import STEP_UNITS, is_numeric_column
from mlscale.rl.atari.scores.dreamer import DREAMER_CURVE_KEY, DREAMER_SCORE_TAG
from mlscale.rl.atari.scores.iterations import is_dopamine_tag
from mlscale.rl.atari.scores.rllib import RLLIB_SCORE_COLUMNS, RLLIB_STEP_COLUMNS
from mlscale.rl.atari.scores.vocabulary import (
    BOOKKEEPING_WORDS,
    EVALUATION_WORDS,
    HYPERPARAMETER_WORDS,
    MEAN_WORDS,
    MEASUREMENT_WORDS,
    NORMALIZED_SCORE_PATTERN,
    SCORE_WORDS,
    STATISTIC_WORDS,
    TRAINING_PROGRESS_WORDS,
    UNCLIPPED_WORDS,
    make_word_set,
    split_words,
)

COLUMN_NAMES_BY_ROLE: dict[str, tuple[str, ...]] = {
    "agent": ("agent", "algorithm", "algo", "method", "model", "exp_name", "agent_name"),
    "game": (
        "game", "game_name", "env", "env_id", "env_name", "environment", "environment_name", "rom",
        "rom_id", "task",
    ),
    "seed": ("seed", "run", "run_id", "run_seed", "trial", "seed_id"),
    "score": (
        "raw_score", "score", "scores", "mean_score", "final_score", "eval_score",
        "eval_episode_return", "eval_return", "episode_return", "episodic_return",
        "charts/episodic_return", "return", "returns", "mean_return", "final_return",
        "average_return", "mean_reward", "episode_reward", "reward", "train_episode_return",
        "value", "eval/mean_reward", "rollout/ep_rew_mean", "Eval/AverageReturns",
        "Train/AverageReturns", "episode/score", *RLLIB_SCORE_COLUMNS,
    ),
    "frames": ("frames", "frame", "training_frames", "train_frames", "num_frames", "total_frames"),
    "steps": (
        "global_step", "n_timesteps", "timesteps", "total_timesteps", "steps", "step", "env_steps",
        "environment_steps", "time/total_timesteps", *RLLIB_STEP_COLUMNS,
    ),
    "iteration": ("iteration",),
    "episode": ("episode", "episode_id", "ep"),
}  # fmt: skip
"""Column names by role, in order of preference."""
KNOWN_COLUMN_NAMES = (
    *(name for names in COLUMN_NAMES_BY_ROLE.values() for name in names),
    "r",
    "l",
    "t",
)
TYPE_INFERENCE_SAMPLE_ROWS = 100
MAX_LISTED_METRICS = 8
EVALUATION_KIND = "evaluation returns"
TRAINING_KIND = "training returns"
_PLAIN_SCORE_WORDS = (
    (SCORE_WORDS - {"points"})
    | EVALUATION_WORDS
    | UNCLIPPED_WORDS
    | MEAN_WORDS
    | make_word_set("episode episodes episodic ep total sum final last game env runners charts")
    | make_word_set("train training rollout greedy metrics stats")
)
"""Words that leave a name the game score itself, unlike "best" or "per step"."""
_REFERENCE_WORDS = make_word_set("human random record baseline reference target best worst")
"""Words for a score that is not the run's own final one."""
_WHOLE_GAME_WORDS = EVALUATION_WORDS | make_word_set(
    "episode episodes episodic ep game score scores"
)
"""Words that tell the return of a whole game from that of a step or a batch."""


class NoScoresError(UserError):
    """A file has no scores that can be assigned to a game."""


@functools.lru_cache(maxsize=1024)
def is_score_name(name: str) -> bool:
    """Return whether a column or scalar tag is named like a raw game score."""
    words = split_words(name)
    is_other = words & (STATISTIC_WORDS | {"loss", "losses"}) or NORMALIZED_SCORE_PATTERN.fullmatch(
        name
    )
    return normalize_column_name(name) in map(
        normalize_column_name, COLUMN_NAMES_BY_ROLE["score"]
    ) or bool(words & SCORE_WORDS and not is_other)


def is_episode_score_name(name: str) -> bool:
    """Return whether a logged metric's name says that it is the score of whole episodes."""
    words = split_words(name)
    is_plain = words <= _PLAIN_SCORE_WORDS and bool(words & SCORE_WORDS)
    return is_dopamine_tag(name) or (is_plain and bool(words & _WHOLE_GAME_WORDS))


def _describe_unconfirmed_score(name: str, names: Sequence[str]) -> tuple[str, str]:
    """Return the message and the hint that ask whether a metric is the score."""
    others = sorted((other for other in names if other != name), key=is_score_name, reverse=True)
    hint = f"if it is, pass --score-column {quote_argument(name)}"
    if others:
        hint += f"; or choose another: {format_truncated_list(others, MAX_LISTED_METRICS)}"
    hint += "; if no score was logged, use RecordAtariScores or `mlscale atari eval`"
    return f"cannot tell whether {name!r} is the score of an episode", hint


def is_running_mean(name: str) -> bool:
    """Return whether a score is named like `mean 100 episode reward` of OpenAI Baselines."""
    words = split_words(name)
    has_window = bool(words & {"running", "moving"} or re.search(r"\d\d", name))
    return has_window and bool(words & MEAN_WORDS) and not words & EVALUATION_WORDS


def is_auxiliary_column(name: str) -> bool:
    """Return whether a column is named like a measurement or a setting, not like an agent."""
    return bool(
        split_words(name)
        & (MEASUREMENT_WORDS | BOOKKEEPING_WORDS | HYPERPARAMETER_WORDS | TRAINING_PROGRESS_WORDS)
    )


def get_score_kind(name: str) -> str | None:
    """Classify a score column as evaluation or training returns by its name, or return None."""
    words = split_words(name)
    if words & EVALUATION_WORDS:
        return EVALUATION_KIND
    is_listed = name in (*RLLIB_SCORE_COLUMNS, DREAMER_CURVE_KEY, DREAMER_SCORE_TAG)
    is_training = is_listed or words & {"train", "training", "rollout", "charts"}
    return TRAINING_KIND if is_training else None


def _rank_score_name(name: str) -> tuple[bool, bool]:
    """Return whether a name says that it is from an evaluation, and that it is unclipped."""
    words = split_words(name)
    if not words <= _PLAIN_SCORE_WORDS:
        return False, False
    return bool(words & EVALUATION_WORDS), bool(words & UNCLIPPED_WORDS)


def find_conventional_score_name(names: Sequence[str]) -> str:
    """Return the name that comes first in `COLUMN_NAMES_BY_ROLE`, or "" if none is listed."""
    by_folded = {normalize_column_name(name): name for name in reversed(names)}
    for listed in map(normalize_column_name, COLUMN_NAMES_BY_ROLE["score"]):
        if listed in by_folded and listed != "value":
            return by_folded[listed]
    return ""


def _is_plain(name: str) -> bool:
    return split_words(name) <= _PLAIN_SCORE_WORDS | SCORE_WORDS


def _is_named_score(name: str) -> bool:
    """Return whether a name says "score", unlike a return or a reward, which may be clipped."""
    words = split_words(name)
    return bool(words & {"score", "scores", "points"}) and not words & _REFERENCE_WORDS


def _outranks(name: str, other: str) -> bool:
    """Return whether two names show that the first is the game score, rather than the other."""
    if _is_named_score(other) and not _is_named_score(name):
        if get_score_kind(other) != TRAINING_KIND and not split_words(name) & UNCLIPPED_WORDS:
            return False
    elif _is_plain(name) and not _is_plain(other) and other not in RLLIB_SCORE_COLUMNS:
        return True
    return _rank_score_name(name) > _rank_score_name(other)


def find_best_score_names(names: Sequence[str]) -> list[str]:
    """Return the names that could be the game score, because no other name outranks them."""
    best = [name for name in names if not any(_outranks(other, name) for other in names)]
    # RLlib logs its one score under the names of several of its versions.
    if best and set(best) <= set(RLLIB_SCORE_COLUMNS):
        return [find_conventional_score_name(best)]
    return best


def choose_score_metric(source: str, names: Sequence[str], score_column: str) -> str:
    """Choose the logged metric that holds the scores.

    Args:
        source: File name for error messages.
        names: Scalar tags of an event file, or metrics of a Weights & Biases export.
        score_column: The user's choice; empty to infer it.

    Raises:
        NoScoresError: No metric matches.
        UserError: Several metrics match, or the only one could be another quantity.
    """
    by_folded = {normalize_column_name(name): name for name in names}
    if score_column in names:
        return score_column
    if score_column and normalize_column_name(score_column) in by_folded:
        return by_folded[normalize_column_name(score_column)]
    candidates = [] if score_column else find_best_score_names([*filter(is_score_name, names)])
    candidates = [*filter(is_episode_score_name, candidates)] or candidates
    if len(candidates) == 1:
        if is_episode_score_name(candidates[0]):
            return candidates[0]
        cause, hint = _describe_unconfirmed_score(candidates[0], names)
        raise UserError(f"{source}: {cause}", hint)
    hint = f"choose one with --score-column: {', '.join(candidates or names[:20]) or 'none found'}"
    if candidates:
        raise UserError(f"{source}: several metrics could be the score", hint)
    cause = f"metric {score_column!r} not found" if score_column else "no metric looks like a score"
    raise NoScoresError(f"{source}: {cause}", hint)


def find_numeric_columns(table: InputTable, indices: Sequence[int]) -> list[int]:
    """Filter column indices to the columns that have a header and numeric values."""
    rows = [row for _, row in itertools.islice(table.rows(), TYPE_INFERENCE_SAMPLE_ROWS)]
    return [
        index
        for index in indices
        if table.names[index] and is_numeric_column(table, [row[index] for row in rows])
    ]


def find_column_roles(table: InputTable, score_column: str) -> dict[str, int]:
    """Return the column index of each role in `COLUMN_NAMES_BY_ROLE`. Wide tables have no "score".

    Raises:
        UserError: `score_column` is not in the table, or the score column is ambiguous.
    """
    roles = table.find_columns(COLUMN_NAMES_BY_ROLE)
    if "game" not in roles and not table.names[0]:
        first_cells = (
            str(row[0]) for _, row in itertools.islice(table.rows(), TYPE_INFERENCE_SAMPLE_ROWS)
        )
        if any(map(is_benchmark_game, first_cells)):
            roles["game"] = 0
    if score_column:
        index = table.find_columns({"score": (score_column,)}).get("score")
        if score_column in table.names:
            index = table.names.index(score_column)
        if index is None:
            available = ", ".join(filter(None, table.names))
            raise table.error(f"--score-column {score_column!r} not found", f"columns: {available}")
        return {role: other for role, other in roles.items() if other != index} | {"score": index}
    if "score" in roles:
        roles["score"] = _find_better_score_column(table, roles)
    elif not any(map(is_benchmark_game, table.names)):
        index = _infer_score_column(table, roles)
        if index is not None:
            roles["score"] = index
    return roles


def _find_better_score_column(table: InputTable, roles: dict[str, int]) -> int:
    """Compare the column with a conventional name to the others that could have the scores.

    A column outranks it only if it covers all its runs.

    Raises:
        UserError: Several columns could be the score.
    """
    listed = roles["score"]
    name = table.names[listed]
    rivals = [
        index
        for index, other in enumerate(table.names)
        if index not in roles.values()
        and is_score_name(other)
        and (_is_plain(other) or _is_named_score(other))
        and not _outranks(name, other)
    ]
    if not rivals:
        return listed
    keys = [roles[role] for role in ("agent", "game", "seed") if role in roles]
    runs = _find_scored_runs(table, keys, [listed, *rivals])
    rivals = [
        index
        for index in rivals
        if runs[index] and (runs[index] >= runs[listed] or not _outranks(table.names[index], name))
    ]
    indices = sorted([listed, *rivals]) if runs[listed] or not rivals else rivals
    return _choose_score_column(table, [table.names[index] for index in indices])


def _find_scored_runs(
    table: InputTable, keys: Sequence[int], indices: Sequence[int]
) -> dict[int, set[tuple[str, ...]]]:
    """Return for each column the cells in `keys` of the rows in which it has a number."""
    runs: dict[int, set[tuple[str, ...]]] = {index: set() for index in indices}
    try:
        for block in iter_column_blocks(table, cells=keys, numbers=indices):
            for index, column_runs in runs.items():
                has_number_R = ~np.isnan(block.numbers[index])
                cells = [map(str, block.cells[key].select(has_number_R).to_list()) for key in keys]
                if has_number_R.any():
                    column_runs.update(zip(*cells, strict=True) if keys else [()])
    except IrregularTableError:
        for _, row in table.rows():
            for index, column_runs in runs.items():
                if not is_missing(row[index]) and is_numeric_column(table, [row[index]]):
                    column_runs.add(tuple(str(row[key]) for key in keys))
    return runs


def _choose_score_column(table: InputTable, names: Sequence[str]) -> int:
    best = find_best_score_names(names)
    if len(best) > 1:
        hint = f"choose one with --score-column: {', '.join(best)}"
        raise table.error("several columns could be the score", hint)
    return table.names.index(best[0])


def describe_score_choice(table: InputTable, name: str) -> list[str]:
    """Return a note on the chosen score column if the table has others, or else no note."""
    if sum(map(is_score_name, table.names)) > 1:
        return [f"scores are from {name}; --score-column chooses another column"]
    return []


def _is_evident_score_column(name: str, numeric: Sequence[str], roles: dict[str, int]) -> bool:
    """Return whether the only numeric column with a word such as "reward" is surely the score.

    In a table of results, unlike in a log of metrics, a plain name or a lack of rivals suffices.
    """
    if is_episode_score_name(name):
        return True
    has_steps = bool(roles.keys() & set(STEP_UNITS))
    is_log = "/" in name or (has_steps and not roles.keys() & {"game", "episode"})
    return not is_log and (_is_plain(name) or len(numeric) == 1)


def _infer_score_column(table: InputTable, roles: dict[str, int]) -> int | None:
    """Return the score column of a long table; None if the columns may be agents instead."""
    unused = [index for index in range(len(table.names)) if index not in roles.values()]
    numeric = {index: table.names[index] for index in find_numeric_columns(table, unused)}
    normalized = [name for name in numeric.values() if NORMALIZED_SCORE_PATTERN.fullmatch(name)]
    candidates = [index for index, name in numeric.items() if is_score_name(name)]
    agents = [name for name in numeric.values() if not is_auxiliary_column(name)]
    agents = [name for name in agents if name not in normalized]
    can_be_wide = "game" in roles and "agent" not in roles
    if len(candidates) == 1 and not (can_be_wide and (agents or len(numeric) == 1)):
        name, names = numeric[candidates[0]], list(numeric.values())
        if not _is_evident_score_column(name, names, roles):
            raise table.error(*_describe_unconfirmed_score(name, names))
        return candidates[0]
    if normalized and not candidates and not agents:
        raise table.error(
            f"column {normalized[0]!r} is already normalized",
            "pass raw scores; for human-normalized ratios, pass --human-normalized --score-column "
            f"{quote_argument(normalized[0])}",
        )
    are_metrics = all(
        split_words(numeric[index])
        <= MEASUREMENT_WORDS | {"eval", "train", "test", "final", "last"}
        for index in candidates
    )
    are_plain = not agents and all(_is_plain(numeric[index]) for index in candidates)
    if len(candidates) > 1 and (not can_be_wide or are_plain or (normalized and are_metrics)):
        return _choose_score_column(table, [numeric[index] for index in candidates])
    return None
