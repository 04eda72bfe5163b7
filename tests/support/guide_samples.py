"""Run the `console` blocks of a guide, and compare their sample output with the real one.

A sample shows the standard output in a terminal of 80 columns, starting with its first line. A
line `...` stands for any number of lines. Paragraphs are compared word by word, because their line
breaks move with the length of a number.
"""

import contextlib
import io
import os
import re
import shlex
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

from mlscale.cli.main import run_command

GUIDES = Path(__file__).parents[2] / "docs" / "guides"
TERMINAL_WIDTH = 80
ELLIPSIS = "..."
RELATIVE_TOLERANCE = 0.02
"""Training rounds differently on each processor."""
NUMBER = r"-?\d+(?:,\d{3})*(?:\.\d+)?(?:e-?\d+)?"
VALUE = r"[\d\x80-\U0010ffff]"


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


def find_mismatch(sample: str, output: str, variable_lines: str = "") -> str | None:
    """Return the first line of a sample that the output does not have in its place, if any.

    Args:
        sample: The output that a guide shows.
        output: The real output.
        variable_lines: A regex for the sample's lines whose values may differ, e.g. measured
            times. A value is a word with a digit or a non-ASCII character, such as a bar.
    """
    words = output.split()
    position = 0
    for index, passage in enumerate(_split_passages(sample)):
        expected = [
            (word, line, bool(variable_lines and re.search(variable_lines, line)))
            for line in passage
            for word in line.split()
        ]
        # Only a passage that follows an ellipsis may start later.
        starts = range(position, len(words) + 1) if index else [position]
        num_matches, start = max(
            ((_count_matches(expected, words[start:]), start) for start in starts),
            key=lambda match: match[0],
        )
        if num_matches < len(expected):
            return expected[num_matches][1]
        position = start + num_matches
    is_complete = position == len(words) or sample.rstrip().endswith(ELLIPSIS)
    return None if is_complete else f"{ELLIPSIS} is missing at the end"


def _split_passages(sample: str) -> list[list[str]]:
    passages = [[]]
    for line in sample.splitlines():
        if line == ELLIPSIS:
            passages.append([])
        else:
            passages[-1].append(line)
    return passages


def _count_matches(expected: list[tuple[str, str, bool]], words: list[str]) -> int:
    """Return the number of leading words that match."""
    for count, (word, _, is_variable) in enumerate(expected):
        if count == len(words) or not _is_same_word(word, words[count], is_variable):
            return count
    return len(expected)


def _is_same_word(shown: str, printed: str, is_variable: bool) -> bool:
    if is_variable and all(re.search(VALUE, word) for word in (shown, printed)):
        return True
    if re.sub(NUMBER, "0", shown) != re.sub(NUMBER, "0", printed):
        return False
    pairs = zip(re.findall(NUMBER, shown), re.findall(NUMBER, printed), strict=True)
    return all(_is_same_number(*pair) for pair in pairs)


def _is_same_number(shown: str, printed: str) -> bool:
    expected, actual = (float(text.replace(",", "")) for text in (shown, printed))
    # A value near zero, such as a bound of an interval, may round to the next digit.
    decimals = re.fullmatch(r".*\.(\d+)", shown)
    last_digit = 10.0 ** -len(decimals[1]) if decimals else 0
    return abs(actual - expected) <= RELATIVE_TOLERANCE * abs(expected) + last_digit
