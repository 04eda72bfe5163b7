"""Distinguish the agents of a wide score table from the columns that describe their scores.

    game   DQN   DQN std   n-step DQN   A3C (24 hours)   episodes   Training time (h)
           yes   no        yes          yes              no         no

A word such as "time" or "n" is not enough, because agents have them in their names too. The rest
of the name must be empty, or be that of another column. A setting or a component is never a
statistic: `DQN (n=3)`, `DQN+count`. A name that has only an amount of training, such as
`10M Frames` or `score@100k`, names no agent.
"""

from __future__ import annotations

import re
from collections.abc import Collection

from mlscale.rl.atari.scores.vocabulary import SCORE_WORDS, TRAINING_PROGRESS_WORDS, make_word_set

_DEVIATION_WORDS = make_word_set("std stdev stddev stderr deviation variance ±")
_QUANTITY_WORDS = _DEVIATION_WORDS | make_word_set(
    "episodes seeds runs trials count frames steps timesteps time runtime walltime wallclock "
    "duration elapsed days hours hrs minutes mins seconds secs fps sps"
)
"""Words that may come before or after the agent's name, as in `std_dqn` and `dqn_std`."""
_SUFFIX_WORDS = make_word_set("sd se sem err error var sigma \u03c3 ci iqr lower upper n")
"""Words that count only after the agent's name: "SD-DQN" and "n-step DQN" are agents."""
_FILLER_WORDS = SCORE_WORDS | make_word_set(
    "mean avg average total final standard dev num number no of per to in episode eval evaluation "
    "test train training wall clock gpu cpu h hr min m s sec ms low high lo hi"
)
_AMOUNT_WORDS = TRAINING_PROGRESS_WORDS | make_word_set(
    "k m b mil million millions billion frame frames step steps timestep timesteps iters "
    "iterations episode episodes interactions samples"
)
_CHECKPOINT_WORDS = _AMOUNT_WORDS | _FILLER_WORDS | make_word_set("at after e env game agent")
_COMPONENT = r"(?:counts?|time|variance|frames|steps|duration|n(?:[-_ ]?steps)?)(?![a-z])"
_SETTING_OR_COMPONENT = re.compile(
    r"(?<![a-z])(?:"
    r"(?!ci\b)(?:n(?:um)?[-_ ]?)?[a-z\u03c3]+\s*[=:]\s*[\d.]+[kmb]?"  # n=3, n_steps: 3
    r"|(?:n|sigma|\u03c3)[-_ ]?\d[\d.]*|n[-_ ]?steps[-_ ]?\d+|n-steps"  # n3, sigma 0.5
    rf"|(?:low|high|with|without|w/o?)[-_ ]+{_COMPONENT}|{_COMPONENT}\s*\+"  # count+DQN
    r"|no[-_ ]+(?:counts?|time|variance)(?![a-z])"
    rf")|\+\s*{_COMPONENT}|(?<=[a-z0-9])(?<!mean)(?<!avg)\+se(?![a-z])",  # squeeze-and-excitation
    re.IGNORECASE,
)
_TOKEN = re.compile(r"\d+[kKMB]?(?![a-z])|[A-Z]+(?![a-z])|[A-Z]?[a-z]+|\d+|[±\u03c3]")


def find_statistic_names(names: Collection[str]) -> set[str]:
    """Return the names that stand for a deviation, a count or a time instead of an agent."""
    tokens = {name: _tokenize(name) for name in names}
    statistics = set()
    for name, words in tokens.items():
        others = [other for other_name, other in tokens.items() if other_name != name]
        if _is_statistic(words, others):
            statistics.add(name)
    return statistics


def find_checkpoint_names(names: Collection[str]) -> list[str]:
    """Return the names that state only an amount of training, if there are several."""
    checkpoints = []
    for name in names:
        words = set(re.findall(r"[^\W\d_]+", name.lower()))
        # Small numbers by themselves may be the labels of agents.
        is_amount = words & _AMOUNT_WORDS or re.search(r"\d{4}|\d[,e]\+?\d", name)
        if is_amount and re.search(r"\d", name) and words <= _CHECKPOINT_WORDS:
            checkpoints.append(name)
    return checkpoints if len(checkpoints) > 1 else []


def _tokenize(name: str) -> list[str]:
    text = _SETTING_OR_COMPONENT.sub(" ", re.sub(r"\+/?-", "±", name))
    return [token.lower() for token in _TOKEN.findall(text)]


def _is_statistic(words: list[str], others: list[list[str]]) -> bool:
    if words in (["min"], ["max"]):
        return True
    # After a number, a word describes the agent: "A3C (24 hours)", "DQN 200M frames".
    positions = [
        index
        for index, word in enumerate(words)
        if word in _DEVIATION_WORDS
        or (word in _QUANTITY_WORDS | _SUFFIX_WORDS and not _is_amount(words, index, others))
    ]
    if not positions:
        return False
    vocabulary = _QUANTITY_WORDS | _SUFFIX_WORDS | _FILLER_WORDS
    agent = [index for index, word in enumerate(words) if word not in vocabulary]
    if not any(words[index][0].isalpha() for index in agent):
        return True
    agent = [index for index in agent if index < positions[0] or words[index][0].isalpha()]
    is_suffix = positions[-1] > agent[-1]
    if is_suffix and words[positions[-1]] in _DEVIATION_WORDS:
        return True
    if not is_suffix and words[positions[0]] not in _QUANTITY_WORDS:
        return False
    agent_words = {words[index] for index in agent}
    scores = [other for other in others if words[positions[0]] not in other]
    return any(agent_words <= set(other) for other in scores)


def _is_amount(words: list[str], index: int, others: list[list[str]]) -> bool:
    """Return whether a number counts this word, and is not the end of a name as in "C51 time"."""
    if not index or not words[index - 1][0].isdigit() or words[index] in _SUFFIX_WORDS:
        return False
    return not any(other[:index] == words[:index] and words[index] not in other for other in others)
