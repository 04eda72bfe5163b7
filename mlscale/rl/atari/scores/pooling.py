"""Decide which runs are seeds of one agent.

Runs are pooled only if they differ in nothing but the seed. Files whose paths name different
algorithms or hyperparameters become separate agents. Any other difference is an error.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from mlscale.core.errors import UserError
from mlscale.core.system.shell import quote_argument
from mlscale.rl.atari.games import get_benchmark_games
from mlscale.rl.atari.metrics.agent_runs import AgentRuns, RunEpisodes
from mlscale.rl.atari.scores.cells import UNKNOWN_FRAMES
from mlscale.rl.atari.scores.columns import get_score_kind
from mlscale.rl.atari.scores.names import (
    GENERIC_PATH_NAMES,
    get_env_protocol,
    get_env_variant,
    is_hyperparameter_word,
    is_rl_algorithm_name,
)
from mlscale.rl.atari.scores.settings import (
    TRUNCATED_COLUMN,
    CellValue,
    ColumnValues,
    find_column_conflict,
    find_settings_conflict,
)
from mlscale.rl.atari.scores.sources import ScoreSource
from mlscale.rl.atari.scores.step_means import MeanScoreAtStep, StepMeans
from mlscale.rl.atari.scores.vocabulary import ALGORITHM_WORDS, split_words

MERGE_HINT = "to score the evaluations as the training runs of one agent, pass --merge-as NAME"
SAME_BUDGET_TOLERANCE = 0.05
"""Training runs whose lengths differ by less than this fraction count as equally long."""
MIN_SCORES_TO_DETECT_COPY = 3
"""Distinct scores that two identical learning curves need to be reported as a likely copy."""
MIN_SCORES_TO_SKIP_COPY = 10
"""With fewer distinct scores, as in a game with sparse rewards, two seeds may agree by chance."""
SEED_NAMING_HINT = (
    "if they are seeds, add seed1, seed2, ... to otherwise equal names; if not, score them "
    "separately or name them AGENT_GAME_seed1.csv"
)
RENAME_AGENTS_HINT = "give them different agent names, or score them separately"


@dataclass(slots=True, kw_only=True, eq=False)
class ScoredRun:
    """The scores of one (agent, game, seed) run, read from one score table or training log.

    Attributes:
        source: The files that the scores were read from.
        file: Name of the source in messages.
        agent: Agent name in the file; empty if the path has to supply it.
        game: Index into `get_benchmark_games()`.
        seed: Seed in the file; None if the file has no seeds.
        totals: Mean score at each training step, in ascending order.
        progress_unit: Unit of those steps: "frames", or "iterations" of unknown length.
        env_ids: Spellings of the game.
        score_name: Column or tag of the scores, if there is exactly one.
        columns: Values of the unused columns that may be settings, by folded name.
        episodes: The episodes that the final score averages, if mlscale has recorded them.
        evaluation: The agent of the `atari eval` run that these come from, if any.
    """

    source: ScoreSource
    file: str
    agent: str
    game: int
    seed: int | None
    totals: Sequence[MeanScoreAtStep]
    progress_unit: str = "frames"
    env_ids: Collection[str] = ()
    score_name: str = ""
    columns: dict[str, ColumnValues] = field(default_factory=dict)
    episodes: RunEpisodes = ()
    evaluation: AgentRuns | None = None

    @property
    def step_means(self) -> StepMeans:
        """The `totals` as arrays."""
        return StepMeans.from_rows(self.totals)

    @property
    def has_frames(self) -> bool:
        """Whether the number of training frames is known."""
        return self.progress_unit == "frames" and self.totals[-1].frames != UNKNOWN_FRAMES


def group_runs(
    runs: Sequence[ScoredRun], ignore_columns: Collection[str], notes: list[str]
) -> dict[str, dict[int, list[ScoredRun]]]:
    """Group runs by agent and game.

    Args:
        runs: All runs, in the order of their files.
        ignore_columns: Configuration keys in which pooled runs may differ.
        notes: Receives notes on how runs were grouped.

    Raises:
        UserError: Runs of one agent and game differ in more than the seed, or share a seed. Or
            the environments of an agent's games have different protocols.
    """
    groups = assign_runs(runs, notes)
    examples: dict[str, str] = {}
    for agent, games in groups.items():
        for game, seeds in games.items():
            subject = f"agent {agent!r} on {get_benchmark_games()[game].display_name}"
            _check_environments(subject, seeds, get_env_variant)
            _check_columns(subject, seeds)
            _check_files(subject, seeds, ignore_columns)
            _check_budgets(subject, seeds)
            for first, copy in list(_find_copies(seeds, MIN_SCORES_TO_SKIP_COPY)):
                notes.append(f"{subject}: skipped {copy.file}, which repeats {first.file}")
                seeds.remove(copy)
            for topic, note in _get_notes(subject, seeds):
                examples.setdefault(topic, note)
        _check_environments(f"agent {agent!r}", itertools.chain(*games.values()), get_env_protocol)
    notes += examples.values()
    return groups


def assign_runs(
    runs: Sequence[ScoredRun], notes: list[str]
) -> dict[str, dict[int, list[ScoredRun]]]:
    """Group runs by agent and game, without checking that they can be pooled."""
    by_name: dict[str, list[ScoredRun]] = {}
    for run in runs:
        by_name.setdefault(run.agent or run.source.name.agent, []).append(run)
    groups: dict[str, dict[int, list[ScoredRun]]] = {}
    for name, agent_runs in by_name.items():
        names = _split_agent(name, agent_runs)
        if len(set(names)) > 1:
            notes.append(f"separate agents by file path: {', '.join(dict.fromkeys(names))}")
        for agent, run in zip(names, agent_runs, strict=True):
            groups.setdefault(agent, {}).setdefault(run.game, []).append(run)
    return groups


def _split_agent(name: str, runs: Sequence[ScoredRun]) -> list[str]:
    """Return each run's agent name, adding a suffix if the paths show several configurations."""
    paths = {run.source.name for run in runs}
    common = set.intersection(*({word.lower() for word in path.words} for path in paths))
    extra = {path: [word for word in path.words if word.lower() not in common] for path in paths}
    words = [word for path_words in extra.values() for word in path_words]
    by_game: dict[int, set[str]] = {}
    for run in runs:
        by_game.setdefault(run.game, set()).add("_".join(extra[run.source.name]).lower())
    would_pool = any(len(variants) > 1 for variants in by_game.values())
    is_from_path = not any(run.agent for run in runs)
    is_named_loosely = is_from_path or (would_pool and not split_words(name) & ALGORITHM_WORDS)
    is_generic = is_from_path and name.lower() in GENERIC_PATH_NAMES
    directories_differ = any(
        word.lower() not in common | GENERIC_PATH_NAMES
        for path in paths
        for word in path.directory_words
    )
    if not (
        (would_pool and any(map(is_hyperparameter_word, words)))
        or (is_named_loosely and any(map(is_rl_algorithm_name, words)))
        or (is_generic and directories_differ)
    ):
        return [name] * len(runs)
    suffixes = {path: "_".join(dict.fromkeys(path_words)) for path, path_words in extra.items()}
    prefix = "" if is_generic else f"{name}_"
    return [prefix + suffix if (suffix := suffixes[run.source.name]) else name for run in runs]


def _describe_files(first: ScoredRun, second: ScoredRun) -> str:
    return first.file if first.source is second.source else f"{first.file} and {second.file}"


def _check_environments(
    subject: str, runs: Iterable[ScoredRun], get_variant: Callable[[str], str | None]
) -> None:
    variants = {
        variant: (env_id, run)
        for run in runs
        for env_id in run.env_ids
        if (variant := get_variant(env_id))
    }
    if len(variants) > 1:
        (first_id, first), (second_id, second), *_ = variants.values()
        raise UserError(
            f"{_describe_files(first, second)}: {subject} mixes the environments "
            f"{first_id} and {second_id}",
            RENAME_AGENTS_HINT,
        )


def _check_columns(subject: str, runs: Sequence[ScoredRun]) -> None:
    has_steps = all(run.totals[-1].frames != UNKNOWN_FRAMES for run in runs)
    for key in dict.fromkeys(key for run in runs for key in run.columns):
        if key == TRUNCATED_COLUMN:  # a measurement, which is collected to mark the score
            continue
        column_runs = [run for run in runs if key in run.columns]
        columns = [run.columns[key] for run in column_runs]
        if has_steps:
            columns = [column.without_gaps() for column in columns]
        values = find_column_conflict(columns, has_steps=has_steps)
        if values is None:
            continue
        first, second = (
            column_runs[[value in column.counts for column in columns].index(True)]
            for value in values
        )
        name = first.columns[key].name
        raise UserError(
            f"{_describe_files(first, second)}: rows of {subject} differ in column {name!r} "
            f"({' and '.join(map(_format_value, values))})",
            f"add it to the agent name, or keep one value; if it is not a setting, pass "
            f"--ignore-columns {quote_argument(name)}",
        )


def _format_value(value: CellValue) -> str:
    return repr(value) if isinstance(value, str) else f"{value:.12g}"


def _check_files(subject: str, runs: Sequence[ScoredRun], ignore_keys: Collection[str]) -> None:
    """Check that runs from different files differ in the seed, and only in the seed."""
    per_file = list({id(run.source): run for run in runs}.values())
    for first, second in _iter_pairs_to_check(per_file):
        conflict = _find_conflict(first, second, ignore_keys)
        if conflict:
            cause, hint = conflict
            raise UserError(
                f"cannot pool {first.file} and {second.file} as {subject}: {cause}", hint
            )
    seen: dict[int, ScoredRun] = {}
    for run in runs:
        seed = _get_seed(run)
        if seed is not None and (first := seen.setdefault(seed, run)).source is not run.source:
            hint = f"remove the duplicate, or {RENAME_AGENTS_HINT}"
            if first.source.is_evaluation and run.source.is_evaluation:
                hint += f"; {MERGE_HINT}"
            raise UserError(f"{first.file} and {run.file} both have seed {seed} of {subject}", hint)


def _iter_pairs_to_check(runs: Sequence[ScoredRun]) -> Iterator[tuple[ScoredRun, ScoredRun]]:
    """Yield enough pairs of runs for `_find_conflict` to find any conflict.

    Runs that state their agent and seed, or whose paths differ only in the seed, conflict only by
    unequal values. So each is compared with the first run that has a value. The paths of other runs
    must be compared pair by pair.
    """
    are_stated = all(run.agent and run.seed is not None for run in runs)
    if not are_stated and not _differ_only_in_seed(runs):
        yield from itertools.combinations(runs, 2)
        return
    references: list[ScoredRun] = []
    known: set[Hashable] = set()
    for run in runs:
        yield from ((reference, run) for reference in references)
        keys = {*run.source.settings, (get_score_kind(run.score_name), run.source.name.tag)}
        if not keys <= known:
            known |= keys
            references.append(run)


def _differ_only_in_seed(runs: Sequence[ScoredRun]) -> bool:
    """Return True only if `_find_conflict` would accept the paths of every pair of runs.

    This applies the rules of `_find_number_conflict` to each number of the paths across all runs.
    """
    names = [run.source.name for run in runs]
    if len({tuple(word.lower() for word in name.words) for name in names}) > 1:
        return False
    seeds = tuple(map(_get_seed, runs))
    columns = itertools.zip_longest(*(name.numbers for name in names), fillvalue=-1)
    unexplained = [set(column) for column in columns if len(set(column)) > 1 and column != seeds]
    if any(sum(map(_is_size, values)) > 1 for values in unexplained):
        return False
    if unexplained and sum(name.seed is not None for name in names) > 1:
        return False
    if None not in seeds:
        return True
    numbers = [name.run_numbers + name.numbers for name in names]
    if len(set(map(len, numbers))) > 1 or len(set(numbers)) < len(runs):
        return False
    return len({column for column in zip(*numbers, strict=True) if len(set(column)) > 1}) == 1


def _is_size(number: int) -> bool:
    return number >= 32 and number.bit_count() == 1


def _get_seed(run: ScoredRun) -> int | None:
    """Return the seed that a run's rows, saved settings or path state explicitly."""
    if run.seed is not None:
        return run.seed
    saved = str(run.source.settings.get("seed"))
    return int(saved) if saved.isdecimal() else run.source.name.seed


def _find_conflict(
    first: ScoredRun, second: ScoredRun, ignore_keys: Collection[str]
) -> tuple[str, str] | None:
    """Return why two runs from different files are not seeds of one experiment, and a hint."""
    settings = first.source.settings, second.source.settings
    if key := find_settings_conflict(*settings, ignore_keys):
        cause = f"they differ in {key} ({settings[0][key]} and {settings[1][key]})"
        is_policy = key.partition(".")[0] in ("agent", "weights", "policy_files", "training_runs")
        if is_policy and first.source.is_evaluation and second.source.is_evaluation:
            return cause, MERGE_HINT
        flag = f"--ignore-columns {quote_argument(key)}"
        return cause, f"score them separately; if that is irrelevant, pass {flag}"
    kinds = get_score_kind(first.score_name), get_score_kind(second.score_name)
    if all(kinds) and kinds[0] != kinds[1]:
        cause = f"one has {kinds[0]}, the other {kinds[1]}"
        return cause, "choose a metric that both have with --score-column"
    names = first.source.name, second.source.name
    if names[0].tag and names[1].tag and names[0].tag != names[1].tag:
        cause = f"they differ in the tag ({names[0].tag} and {names[1].tag})"
        return cause, "choose one with --score-column"
    if all(run.agent and run.seed is not None for run in (first, second)):
        return None  # rows that state their agent and seed do not depend on the file name
    words = [[word.lower() for word in name.words] for name in names]
    if words[0] != words[1]:
        different = sorted(set(words[0]) ^ set(words[1])) or ["the order of words"]
        return f"the paths differ in more than a seed ({', '.join(different)})", SEED_NAMING_HINT
    conflict = _find_number_conflict(first, second)
    return (conflict, SEED_NAMING_HINT) if conflict else None


def _find_number_conflict(first: ScoredRun, second: ScoredRun) -> str | None:
    """Check whether the numbers in two run paths can be seeds, and return the conflict if not.

    Without explicit seeds, exactly one number must differ.
    """
    names = first.source.name, second.source.name
    seeds = _get_seed(first), _get_seed(second)
    pairs = itertools.zip_longest(names[0].numbers, names[1].numbers, fillvalue=-1)
    unexplained = {pair for pair in pairs if pair[0] != pair[1]} - {seeds}
    for pair in sorted(unexplained):
        if all(map(_is_size, pair)):
            return f"{pair[0]} and {pair[1]} in the paths may be sizes instead of seeds"
    if None not in seeds:
        is_labeled = all(name.seed is not None for name in names)
        cause = "the paths differ in a number other than the seed"
        return cause if is_labeled and unexplained else None
    numbers = [name.run_numbers + name.numbers for name in names]
    changed = {pair for pair in zip(*numbers, strict=False) if pair[0] != pair[1]}
    if len(numbers[0]) != len(numbers[1]) or not changed:
        return "no seed distinguishes them"
    if len(changed) > 1:
        return "the paths differ in several numbers, and none is labeled as the seed"
    return None


def _check_budgets(subject: str, runs: Sequence[ScoredRun]) -> None:
    """Reject pooling final scores from different training budgets. Curves only get a note."""
    unit = runs[0].progress_unit
    if any(len(run.totals) > 1 or run.progress_unit != unit for run in runs):
        return
    short, *_, long = sorted([runs[0], *runs], key=lambda run: run.totals[0].frames)
    frames = short.totals[0].frames, long.totals[0].frames
    are_budgets = all(run.totals[0].frames % 1000 == 0 for run in runs)  # not episode lengths
    if (are_budgets or unit == "iterations") and frames[1] >= 2 * frames[0] > 0:
        raise UserError(
            f"{_describe_files(short, long)}: seeds of {subject} were trained for different "
            f"numbers of {unit} ({frames[0]:,} and {frames[1]:,})",
            RENAME_AGENTS_HINT,
        )


def _get_notes(subject: str, runs: Sequence[ScoredRun]) -> Iterator[tuple[str, str]]:
    """Yield (topic, note) pairs about pooled runs. Only the first note per topic is shown."""
    other = next((run for run in runs if run.source is not runs[0].source), None)
    if other is not None:
        example = f"{runs[0].file} and {other.file}"
        yield "pooled", f"files of one agent and game are pooled as seeds, e.g. {example}"
    ends = [run.totals[-1].frames for run in runs]
    unit = runs[0].progress_unit
    if len({run.has_frames for run in runs}) > 1:
        yield "frames", f"training frames are omitted if some seeds lack them, e.g. for {subject}"
    elif 0 <= min(ends) < (1 - SAME_BUDGET_TOLERANCE) * max(ends):
        yield (
            "ends",
            f"seeds end at different training steps, e.g. {min(ends):,} and {max(ends):,} {unit} "
            f"for {subject}; each seed's last score is used",
        )
    for first, run in _find_copies(runs, MIN_SCORES_TO_DETECT_COPY):
        yield "copy", f"{first.file} and {run.file} have identical scores; one may be a copy"


def _find_copies(
    runs: Sequence[ScoredRun], min_scores: int
) -> Iterator[tuple[ScoredRun, ScoredRun]]:
    """Yield (first, copy) for equal curves of different files with `min_scores` distinct scores."""
    if all(run.source is runs[0].source for run in runs):
        return
    curves: dict[int, ScoredRun] = {}
    for run in runs:
        totals = run.step_means
        first = curves.setdefault(hash((totals.frames.tobytes(), totals.means.tobytes())), run)
        if first.source is not run.source and len(set(totals.means.tolist())) >= min_scores:
            yield first, run
