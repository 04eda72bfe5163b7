"""Run the `console` blocks of a guide, and compare their sample output with the real one.

A sample shows the standard output in a terminal of 80 columns, starting with its first line. A
line `...` stands for any number of lines. Paragraphs are compared word by word, because their line
breaks move with the length of a number. Each number must be within a tolerance of the real one.
"""

import contextlib
import io
import os
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

from mlscale.cli.main import run_command

GUIDES = Path(__file__).parents[2] / "docs" / "guides"
TERMINAL_WIDTH = 80
ELLIPSIS = "..."
NUMBER = r"[-+]?\d+(?:,\d{3})*(?:\.\d+)?(?:e-?\d+)?"


@dataclass(frozen=True)
class Tolerance:
    """The allowed difference for the words of a sample that lie within a match of a regex.

    A number may differ by the sum of both parts, and by one unit of its last decimal place.
    """

    pattern: str
    relative: float = 0.0
    absolute: float = 0.0


@dataclass(frozen=True)
class NotAResult:
    """A regex for words that may differ freely, because they are a measured time or a hash."""

    pattern: str


Rule = Tolerance | NotAResult
DEFAULT_TOLERANCE = Tolerance(".+", relative=0.02)
"""Training rounds differently on each processor."""


@dataclass(frozen=True)
class _Word:
    text: str
    line: str
    rule: Rule


@dataclass(frozen=True)
class Sample:
    """A command of a guide, and the output that the guide shows for it."""

    arguments: list[str]
    output: str


class _Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def read_samples(guide: str) -> list[Sample]:
    """Return the commands of a guide's `console` blocks, in order."""
    text = (GUIDES / guide).read_text(encoding="utf-8").replace("\\\n", " ")
    samples = []
    for block in re.findall(r"^```console\n(.*?)^```", text, re.MULTILINE | re.DOTALL):
        for entry in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
            command, _, output = entry.partition("\n")
            samples.append(Sample(shlex.split(command), output))
    return samples


def save_python_files(guide: str) -> None:
    """Save each Python block that starts with a file name, e.g. `# my_task.py`."""
    text = (GUIDES / guide).read_text(encoding="utf-8")
    for name, code in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", text, re.DOTALL):
        Path(name).write_text(code, encoding="utf-8")


def run_in_terminal(arguments: list[str]) -> tuple[int, str]:
    """Run an mlscale command in this process, and return its exit code and standard output."""
    environment = {"COLUMNS": str(TERMINAL_WIDTH), "TERM": "dumb"}  # no escape sequences
    with mock.patch.dict(os.environ, environment), contextlib.redirect_stdout(_Terminal()) as out:
        return run_command(arguments), out.getvalue()


def find_mismatch(sample: str, output: str, rules: Sequence[Rule] = ()) -> str | None:
    """Return the first line of a sample that the output does not have in its place, if any.

    Args:
        sample: The output that a guide shows.
        output: The real output.
        rules: Exceptions to the default tolerance. The first one that covers a word applies.
    """
    words = output.split()
    position = 0
    for index, expected in enumerate(_split_passages(sample, rules)):
        # Only a passage that follows an ellipsis may start later.
        starts = range(position, len(words) + 1) if index else [position]
        num_matches, start = max(
            ((_count_matches(expected, words[start:]), start) for start in starts),
            key=lambda match: match[0],
        )
        if num_matches < len(expected):
            return expected[num_matches].line
        position = start + num_matches
    is_complete = position == len(words) or sample.rstrip().endswith(ELLIPSIS)
    return None if is_complete else f"{ELLIPSIS} is missing at the end"


def _split_passages(sample: str, rules: Sequence[Rule]) -> list[list[_Word]]:
    """Return the words between the ellipses, each with its rule."""
    passages = [[]]
    for line in sample.splitlines():
        if line == ELLIPSIS:
            passages.append([])
            continue
        for word in re.finditer(r"\S+", line):
            passages[-1].append(_Word(word[0], line, _select_rule(word, rules)))
    return passages


def _select_rule(word: re.Match[str], rules: Sequence[Rule]) -> Rule:
    for rule in rules:
        for match in re.finditer(rule.pattern, word.string):
            if match.start() <= word.start() and word.end() <= match.end():
                return rule
    return DEFAULT_TOLERANCE


def _count_matches(expected: list[_Word], words: list[str]) -> int:
    """Return the number of leading words that match."""
    for count, word in enumerate(expected):
        if count == len(words) or not _is_same_word(word.text, words[count], word.rule):
            return count
    return len(expected)


def _is_same_word(shown: str, printed: str, rule: Rule) -> bool:
    if isinstance(rule, NotAResult):
        return True
    if re.sub(NUMBER, "0", shown) != re.sub(NUMBER, "0", printed):
        return False
    pairs = zip(re.findall(NUMBER, shown), re.findall(NUMBER, printed), strict=True)
    return all(_is_same_number(*pair, rule) for pair in pairs)


def _is_same_number(shown: str, printed: str, tolerance: Tolerance) -> bool:
    expected, actual = (float(text.replace(",", "")) for text in (shown, printed))
    # A value near zero, such as a bound of an interval, may round to the next digit.
    decimals = re.fullmatch(r".*\.(\d+)", shown)
    last_digit = 10.0 ** -len(decimals[1]) if decimals else 0
    allowed = tolerance.relative * abs(expected) + tolerance.absolute + last_digit
    return abs(actual - expected) <= allowed
