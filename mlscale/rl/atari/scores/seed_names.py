"""Recognize the agent names of a score table that stand for seeds of one agent.

game   seed1   seed2   mean     dqn_run1   dqn_run2   ppo
       the table's     unused   the agent dqn         the agent ppo
       own agent

A bare `s4` is a seed only if all agents have such names, because S4 and S5 are architectures too.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from mlscale.core.errors import format_truncated_list
from mlscale.rl.atari.scores.agent_columns import find_statistic_names
from mlscale.rl.atari.scores.names import GENERIC_PATH_NAMES, RUN_NUMBER_PATTERN, ParsedRunPath
from mlscale.rl.atari.scores.pooling import ScoredRun
from mlscale.rl.atari.scores.sources import ScoreSource, is_event_file, is_markdown_file
from mlscale.rl.atari.scores.vocabulary import MEAN_WORDS, SCORE_WORDS, split_words

_SEED = re.compile(r"seed[\W_]{0,3}(\d+)(?![a-z0-9]|\.\d)|^s(\d+)$", re.IGNORECASE)
_BARE_SEED = re.compile(r"s\d+", re.IGNORECASE)
_SUMMARY_WORDS = MEAN_WORDS | {"median", "iqm", "best", "worst", "min", "max"}


def find_seed_names(names: Collection[str]) -> dict[str, tuple[str, int]]:
    """Return the agent and seed of each name that has a seed, if some agent has several.

    The agent is "" for a name such as `seed1` or `score_seed1`.
    """
    bare = set(filter(_BARE_SEED.fullmatch, names))
    if bare and set(names) - bare - _find_summaries(names, {""}) - find_statistic_names(names):
        names = [name for name in names if name not in bare]
    return find_possible_seed_names(names)


def find_possible_seed_names(names: Collection[str]) -> dict[str, tuple[str, int]]:
    """Like `find_seed_names`, but for a whole header, in which not every name is an agent."""
    seeds = {name: parts for name in names if (parts := _split_seed(name))}
    num_seeds = Counter(agent for agent, _ in seeds.values())
    are_distinct = len(set(seeds.values())) == len(seeds)  # unlike `seed1` and `run1`
    return seeds if are_distinct and max(num_seeds.values(), default=0) > 1 else {}


def merge_seed_names(runs: list[ScoredRun], notes: list[str]) -> list[ScoredRun]:
    """Turn the runs of agents such as `seed1` and `seed2` into seeds, without their summaries."""
    names = list(dict.fromkeys(run.agent for run in runs))
    seeds = find_seed_names(names)
    if not seeds:
        return runs
    notes.append(f"read as seeds, not as agents: {format_truncated_list([*seeds], 10)}")
    summaries = _find_summaries(names, {agent for agent, _ in seeds.values()})
    if summaries:
        notes.append(f"not used, because they summarize seeds: {', '.join(sorted(summaries))}")
    return [
        replace(run, agent=seeds[run.agent][0], seed=seeds[run.agent][1])
        if run.agent in seeds
        else run
        for run in runs
        if run.agent not in summaries
    ]


def merge_as_seeds(runs: Sequence[ScoredRun], agent: str, notes: list[str]) -> list[ScoredRun]:
    """Make all runs seeds of one agent, whatever their names. This implements `--merge-as`."""
    names = dict.fromkeys(run.agent or run.file for run in runs)
    notes.append(f"read as seeds of {agent}: {format_truncated_list([*names], 10)}")
    # Without their paths, which would otherwise split the agent again.
    sources = {id(run.source): replace(run.source, name=ParsedRunPath(agent=agent)) for run in runs}
    return [
        replace(run, agent=agent, seed=seed, source=sources[id(run.source)])
        for seed, run in enumerate(runs)
    ]


def restore_agent_names(sources: Sequence[ScoreSource], root: Path) -> list[ScoreSource]:
    """Name the sources in `S4/` or `S4.csv` after it, if `GRU/` or `GRU.csv` is next to it."""
    siblings: dict[tuple[Path, bool], set[str]] = {}
    for source in sources:
        for place, name in _iter_path_names(source, root):
            siblings.setdefault(place, set()).add(name)
    has_agents = {place: _has_agent_name(names) for place, names in siblings.items()}
    restored = []
    for source in sources:
        parsed = source.name
        for place, name in _iter_path_names(source, root):
            if _BARE_SEED.fullmatch(name) and has_agents[place]:
                number = int(name[1:])
                seed = None if parsed.seed == number else parsed.seed
                words = tuple(word for word in parsed.words if word != f"seed{number}")
                parsed = replace(parsed, agent=name, seed=seed, words=words)
        restored.append(replace(source, name=parsed))
    return restored


def _iter_path_names(source: ScoreSource, root: Path) -> Iterator[tuple[tuple[Path, bool], str]]:
    """Yield each name in a source's path, after its directory and whether it names a table."""
    file = source.files[0].relative_to(root)
    for directory in file.parents[:-1]:
        yield (directory.parent, False), directory.name
    if not is_markdown_file(source.files[0]) and not is_event_file(file):
        yield (file.parent, True), file.name.partition(".")[0]


def _has_agent_name(names: Collection[str]) -> bool:
    """Return whether some file or directory name is not that of a seed or of a summary."""
    neutral = _SUMMARY_WORDS | GENERIC_PATH_NAMES | {"summary", "aggregate", "combined"}
    return any(not _split_seed(name) and split_words(name) - neutral for name in names)


def _find_summaries(names: Collection[str], agents: Collection[str]) -> set[str]:
    """Return the names that summarize the seeds of `agents`, such as `dqn` and `dqn (mean)`."""
    summaries = {name for name in names if name and name in agents}
    for name in names:
        for agent in agents:
            rest = split_words(name.replace(agent, " ", 1)) - SCORE_WORDS
            if agent in name and rest and rest <= _SUMMARY_WORDS:
                summaries.add(name)
    return summaries


def _split_seed(name: str) -> tuple[str, int] | None:
    match = _SEED.search(name) or RUN_NUMBER_PATTERN.search(name)
    if match is None:
        return None
    before = name[: match.start()].rstrip(" _-.,/")
    after = name[match.end() :]
    agent = re.sub(r"\s*(\(\)|\[\])", "", before + after).strip(" _-.,/")
    if split_words(agent) and split_words(agent) <= SCORE_WORDS:
        agent = ""
    return agent, int(next(filter(None, match.groups())))
