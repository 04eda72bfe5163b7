"""What is predicted of texts, found out from their labels as files hold them.

A file says "0.0", "a|c" or nothing; a task has classes, numbers, tags or several labels a text.
"""

from __future__ import annotations

import ast
import contextlib
import re
import unicodedata
from collections import Counter
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple

from mlscale.core.errors import UserError
from mlscale.pretrain.finetune.tasks.base import TOGETHER, Example, Kind, is_number

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.pretrain.finetune.tasks.base import PartName

ASKED: dict[str, Kind] = {
    "classes": "classes",
    "regression": "number",
    "tags": "tags",
    "multilabel": "labels",
}
"""Kinds by what `--kind` calls them."""
NOTHING = ("", "nan", "#n/a")
NO_NUMBER = (*NOTHING, "na", "n/a", "null", "none", "-", "?")
"""What stands for a missing label, and for a missing number: a class may well be called "none"."""
SEPARATORS = ("|", ";", ",")
"""Between several labels of a text."""
LISTED = re.compile(r"\[[\d.\s]*\]")
"""A list of numbers as NumPy writes it."""
MOST_CLASSES = 20
"""Whole numbers with gaps are classes up to so many, else scores."""
MOSTLY = 0.9
"""Share of labels that are numbers in a column of scores with mistakes."""
SCORES = ("score", "rating", "grade", "points", "similarity", "value")
"""Columns of whole numbers that count something, where they are many."""


class Row(NamedTuple):
    """A text as a file has it.

    Args:
        text: The text.
        value: Its label, its labels as a list, or None without any.
        pair: The second text where two are judged together.
        group: See `Example`.
        line: Of its file, 0 where there is none.
    """

    text: str
    value: str | Sequence[str] | None
    pair: str | None = None
    group: str = ""
    line: int = 0


class Settled(NamedTuple):
    """Texts with labels of one kind.

    Args:
        parts: The texts that have labels.
        kind: Of the labels.
        notes: What was guessed, and what was left out.
    """

    parts: dict[PartName, list[Example]]
    kind: Kind
    notes: tuple[str, ...]


def settle(
    parts: Mapping[PartName, Sequence[Row]],
    kind: Kind | None,
    *,
    names: Mapping[PartName, str],
    column: str = "",
) -> Settled:
    """Return texts with labels of one kind; those without a label are left out.

    Args:
        parts: Texts as files have them.
        kind: Found out when None.
        names: Of the files that parts are from, for errors.
        column: Of the labels, whose name helps to distinguish scores from classes.

    Raises:
        UserError: A label is not of the kind asked for.
    """
    # Labels as files have them; texts without any are left out.
    parts, notes = _with_text(parts)
    values = {part: [_plain(row.value) for row in rows] for part, rows in parts.items()}
    every = [one for part in values.values() for one in part]
    # A column of numbers has more ways to say that one is missing.
    given = [one for one in every if isinstance(one, str) and one.lower() not in NO_NUMBER]
    are_numbers = bool(given) and all(map(is_number, given)) and not any(map(_is_list, every))
    if are_numbers:
        values = {
            part: [one if isinstance(one, str) and is_number(one) else None for one in own]
            for part, own in values.items()
        }
    known = [one for part in values.values() for one in part if one is not None]
    if not known:
        raise UserError(f"{names['train']}: no text has a label")
    if len(known) < len(every):
        missing = f"{len(every) - len(known):,} of {len(every):,}"
        notes.append(f"{missing} texts have no label and are left out")
    # What they are, and each text with its own.
    found = kind or _guess(known, column, are_numbers=are_numbers)
    reader = _Reader(
        kind=found,
        separator=_separator([one for one in known if isinstance(one, str)]),
        are_whole=are_numbers and all(float(one).is_integer() for one in given),
    )
    examples = {
        part: [
            reader.example(row, value, names[part])
            for row, value in zip(rows, values[part], strict=True)
            if value is not None
        ]
        for part, rows in parts.items()
    }
    if found in ("classes", "labels"):
        examples, spelled = _spelled_alike(examples)
        notes += spelled
    if kind is None:
        notes.append(_in_words(found, [one.label for part in examples.values() for one in part]))
    return Settled(examples, found, tuple(notes))


def _with_text(
    parts: Mapping[PartName, Sequence[Row]],
) -> tuple[dict[PartName, list[Row]], list[str]]:
    """Return the rows that have a text, and a note that counts the others."""
    kept = {
        part: [row for row in rows if row.text.strip() or (row.pair or "").strip()]
        for part, rows in parts.items()
    }
    num_rows, num_kept = (sum(map(len, one.values())) for one in (parts, kept))
    if num_kept == num_rows:
        return kept, []
    return kept, [f"{num_rows - num_kept:,} of {num_rows:,} rows have no text and are left out"]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Reader:
    """Turns rows into texts with labels of one kind.

    Args:
        kind: Of the labels.
        separator: Between several labels.
        are_whole: Whether all labels are whole numbers, which "1.0" is too.
    """

    kind: Kind
    separator: str | None
    are_whole: bool

    def example(self, row: Row, value: str | list[str], name: str) -> Example:
        """Return a text with its label, or with all of them; `name` is that of its file."""
        where = f"{name}, line {row.line:,}" if row.line else name
        if self.kind == "tags":
            return self._tagged(row, value, where)
        if self.kind == "labels":
            several = value.split(self.separator) if isinstance(value, str) else value
            label = TOGETHER.join(dict.fromkeys(one.strip() for one in several if one.strip()))
            return Example(row.text, label, row.pair, row.group)
        if not isinstance(value, str):
            some = ", ".join(value[:5]) or "none"
            raise UserError(f"{where}: a text has several labels: {some}", "--kind multilabel")
        if self.kind == "number" and not is_number(value):
            raise UserError(f"{where}: {value!r} is not a number", "--kind classes")
        is_class_number = self.kind == "classes" and self.are_whole
        label = str(int(float(value))) if is_class_number else value
        return Example(row.text, label, row.pair, row.group)

    def _tagged(self, row: Row, value: str | list[str], where: str) -> Example:
        """Return a text in words; what space does not break stands within them."""
        words = re.split("[ \t\r\n]+", row.text.strip(" \t\r\n"))
        tags = value.split() if isinstance(value, str) else value
        if len(words) != len(tags):
            raise UserError(
                f"{where}: {len(words)} words have {len(tags)} tags: {row.text[:60]!r}",
                "words and tags stand in their order, with a space between",
            )
        return Example(" ".join(words), " ".join(tags), group=row.group)


def _spelled_alike(
    parts: dict[PartName, list[Example]],
) -> tuple[dict[PartName, list[Example]], list[str]]:
    """Return texts whose labels have one spelling where people wrote "Bad" and "bad ".

    The most frequent one stands for all that differ in case, width or form of accents alone.
    """
    times = Counter(
        label for part in parts.values() for one in part for label in one.label.split(TOGETHER)
    )
    usual: dict[str, str] = {}
    for label, _ in times.most_common():
        usual.setdefault(_folded(label), label)
    others = [one for one in times if usual[_folded(one)] != one]
    if not others:
        return parts, []
    spelled = {
        part: [
            replace(
                one,
                label=TOGETHER.join(
                    dict.fromkeys(usual[_folded(label)] for label in one.label.split(TOGETHER))
                ),
            )
            for one in own
        ]
        for part, own in parts.items()
    }
    shown = ", ".join(f"{one!r} as {usual[_folded(one)]!r}" for one in others[:3])
    return spelled, [f"labels are taken to be the same: {shown}" + ", ..." * (len(others) > 3)]


def _folded(label: str) -> str:
    return " ".join(unicodedata.normalize("NFKC", label).casefold().split())


def _plain(value: str | Sequence[str] | None) -> str | list[str] | None:
    """Return a label, several, or None; a list that was written as text is one again."""
    if value is None:
        return None
    if not isinstance(value, str):
        return [one.strip() for one in value]
    value = value.strip()
    if LISTED.fullmatch(value):
        return re.findall(r"[\d.]+", value)
    if value.startswith("[") and value.endswith("]"):
        with contextlib.suppress(ValueError, SyntaxError):  # "[sic]" is no list
            return [str(one) for one in ast.literal_eval(value)]
    return None if value.lower() in NOTHING else value


def _is_list(value: str | list[str] | None) -> bool:
    return isinstance(value, list)


def _guess(values: Sequence[str | list[str]], column: str, *, are_numbers: bool) -> Kind:
    """Return what labels seem to be."""
    texts = [one for one in values if isinstance(one, str)]
    if len(texts) < len(values):
        return "labels"
    if are_numbers:
        return "number" if _are_scores([float(one) for one in texts], column) else "classes"
    numbers = [float(one) for one in texts if is_number(one)]
    if len(numbers) > MOSTLY * len(texts) and _are_scores(numbers, column):
        return "number"  # the others are mistakes, which are named
    return "labels" if _recurs(texts, _separator(texts)) else "classes"


def _are_scores(numbers: Sequence[float], column: str) -> bool:
    """Return whether numbers measure something, rather than name classes.

    Names of classes are whole, and few or without gaps.
    """
    found = set(numbers)
    if not all(one.is_integer() for one in found):
        return True
    has_gaps = max(found) - min(found) >= len(found)
    if len(found) > MOST_CLASSES:
        return has_gaps or column.lower() in SCORES
    return has_gaps and len(found) > MOST_CLASSES / 2 and len(numbers) < 2 * len(found)


def _separator(labels: Sequence[str]) -> str | None:
    """Return what stands between labels: the first of `SEPARATORS` in any, None for spaces."""
    return next((one for one in SEPARATORS if any(one in label for label in labels)), None)


def _recurs(labels: Sequence[str], separator: str | None) -> bool:
    """Return whether labels are put together from others: most parts stand in several of them.

    So "sun|wind" beside "wind|rain" is two labels, and "Washington, D.C." is one.
    """
    if separator is None:
        return False
    wholes = set(labels)
    times = Counter(
        part for one in wholes for part in {part.strip() for part in one.split(separator)} if part
    )
    joined = {
        part.strip() for one in wholes if separator in one for part in one.split(separator)
    } - {""}
    again = sum(times[part] > 1 for part in joined)
    return again > len(joined) / 2


def _in_words(kind: Kind, labels: Sequence[str]) -> str:
    """Return in one line what was guessed, and how to change it."""
    if kind == "number":
        what = "numbers (regression)"
    elif kind == "labels":
        num_labels = len({part for one in labels for part in one.split(TOGETHER)} - {""})
        what = f"several of {num_labels:,} for each text (multilabel)"
    else:
        what = f"{len(set(labels)):,} classes"
    return f"labels are taken to be {what}; --kind changes that"
