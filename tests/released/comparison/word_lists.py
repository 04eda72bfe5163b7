"""Find the words from which source code guesses what a name means.

The source is parsed, not imported, so lists inside functions and those of any commit are found:

    ("score", "return")             score, return
    make_word_set("mean avg")       mean, avg
    re.compile(r"runs?|s\\d+")       run, runs, s1, s2
"""

from __future__ import annotations

import ast
import re
from re import _parser
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

NEUTRAL_WORD = "otter"
"""Stands for the part of a name that a rule does not look at."""
NAME = re.compile(r"[\w#±][\w/#=+:.-]*( [\w#]+)?")
"""Excludes the messages, file suffixes and punctuation that are also kept in lists."""
PREFERRED_CHARACTERS = "_ a-"
CATEGORIES = {
    "CATEGORY_DIGIT": r"\d",
    "CATEGORY_NOT_DIGIT": r"\D",
    "CATEGORY_SPACE": r"\s",
    "CATEGORY_NOT_SPACE": r"\S",
    "CATEGORY_WORD": r"\w",
    "CATEGORY_NOT_WORD": r"\W",
}


def find_word_lists(directory: Path) -> list[tuple[str, ...]]:
    """Return the lists of all modules below a directory."""
    files = sorted(directory.rglob("*.py"))
    return [words for file in files for words in parse_word_lists(file.read_text("utf-8"))]


def parse_word_lists(source: str) -> list[tuple[str, ...]]:
    """Return the words of each list and the alternatives of each pattern in a module."""
    lists = (
        tuple(sorted({word for word in words if NAME.fullmatch(word)}))
        for node in ast.walk(ast.parse(source))
        for words in _iter_lists(node)
    )
    return [words for words in lists if words]


def _iter_lists(node: ast.AST) -> Iterator[list[str]]:
    if isinstance(node, ast.Tuple | ast.List | ast.Set):
        yield [item.value for item in node.elts if _is_string(item)]
    elif isinstance(node, ast.Dict):
        yield [key.value for key in node.keys if _is_string(key)]
    elif isinstance(node, ast.Call) and node.args:
        function, text = ast.unparse(node.func), _get_text(node.args[0])
        if function.endswith("make_word_set"):
            yield text.split()
        elif function.startswith("re.") and function != "re.escape":
            yield list_alternatives(text)
    elif isinstance(node, ast.Assign) and "|" in (text := _get_text(node.value)):
        yield list_alternatives(text)  # a part of other patterns


def _is_string(node: ast.AST | None) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, str)


def _get_text(node: ast.AST) -> str:
    """Return a string literal, with a neutral word for each field of an f-string, or ""."""
    if isinstance(node, ast.JoinedStr):
        return "".join(part.value if _is_string(part) else NEUTRAL_WORD for part in node.values)
    return node.value if _is_string(node) else ""


def list_alternatives(pattern: str) -> list[str]:
    """Return texts that together use every branch and every optional part of a pattern.

    A text with a number occurs with two different numbers, since rules look for series of names.
    """
    try:
        parsed = _parser.parse(pattern)
    except re.error:  # a message with a "|", or an incomplete pattern
        return []
    return sorted({text for digit in "12" for text in _expand_sequence(parsed, digit)})


def _expand_sequence(items: Any, digit: str) -> list[str]:
    """Vary one item at a time, because all combinations would be too many."""
    choices = [_expand_item(str(operator), value, digit) for operator, value in items]
    first = [texts[0] for texts in choices]
    varied = [
        "".join([*first[:index], text, *first[index + 1 :]])
        for index, texts in enumerate(choices)
        for text in texts[1:]
    ]
    return ["".join(first), *varied]


def _expand_item(operator: str, value: Any, digit: str) -> list[str]:
    if operator == "LITERAL":
        return [chr(value)]
    if operator in ("ANY", "NOT_LITERAL"):
        return [NEUTRAL_WORD]
    if operator == "IN":
        return _expand_character_class(value, digit)
    if operator == "BRANCH":
        return [text for branch in value[1] for text in _expand_sequence(branch, digit)]
    if operator == "SUBPATTERN":
        return _expand_sequence(value[-1], digit)
    if operator.endswith("_REPEAT"):
        minimum, _, items = value
        texts = [text * max(minimum, 1) for text in _expand_sequence(items, digit)]
        return texts if minimum else ["", *texts]
    return [""]  # anchors and lookarounds


def _expand_character_class(members: Any, digit: str) -> list[str]:
    """Return each listed letter, as in `[sz]`, or otherwise one typical character."""
    parts = []
    for operator, value in members:
        if str(operator) == "LITERAL":
            parts.append(re.escape(chr(value)))
        elif str(operator) == "RANGE":
            parts.append("-".join(re.escape(chr(bound)) for bound in value))
        else:
            parts.append("^" if str(operator) == "NEGATE" else CATEGORIES[str(value)])
    if all(part.isalpha() for part in parts):
        return parts
    character_class = re.compile(f"[{''.join(parts)}]")
    matches = character_class.findall(digit + PREFERRED_CHARACTERS)
    return matches[:1] or [parts[0][-1]]
