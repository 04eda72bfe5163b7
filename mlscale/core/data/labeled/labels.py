"""Inference of the task type from raw labels, and normalization of the labels.

Raw values such as "0.0", "a|c" or "" become classes, regression targets, tags or label sets.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import re
import unicodedata
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from mlscale.core.data.labeled.base import MULTILABEL_SEPARATOR, Example, TaskType, is_finite_number
from mlscale.core.data.labeled.cells import find_missing_markers, is_missing_cell
from mlscale.core.data.labeled.vectors import expand_label_vectors
from mlscale.core.data.splits import SplitName
from mlscale.core.errors import UserError, format_truncated_list

if TYPE_CHECKING:
    RawLabel = str | list[str] | None

TASK_TYPES_BY_OPTION: dict[str, TaskType] = {
    "classes": "classes",
    "regression": "number",
    "tags": "tags",
    "multilabel": "labels",
}
"""The task type for each value of `--kind`."""
MISSING_LABEL_STRINGS = ("", "nan", "#n/a")
MISSING_NUMBER_STRINGS = (*MISSING_LABEL_STRINGS, "na", "n/a", "null", "none", "-", "?")
"""Strings that mean a missing number. The list for classes is shorter: "none" can be a class."""
RAW_LABEL_SEPARATORS = ("|", ";", ",")
"""Characters that can separate the labels of a multi-label example."""
NUMPY_LIST_PATTERN = re.compile(r"\[[\d.\s]*\]")
"""A list of numbers as printed by NumPy."""
INTEGER_PATTERN = re.compile(r"\+?(-?\d+)(?:\.0*)?")
"""A class ID, which pandas writes as "1.0" if its column has missing values."""
CODE_PATTERN = re.compile(r"0\d+")
"""Digits with a leading zero, such as a postal code, are never a quantity."""
MAX_SPARSE_CLASS_IDS = 20
"""Above this many distinct values, non-consecutive integer labels are regression targets."""
MIN_NUMERIC_LABEL_FRACTION = 0.9
"""Fraction of numeric labels above which a column counts as regression targets with typos."""
REGRESSION_COLUMNS = ("score", "rating", "grade", "points", "similarity", "value")
"""Column names that mark many distinct consecutive integers as regression targets."""


class RawExample(NamedTuple):
    """An example as read from a file, before its label is normalized.

    Attributes:
        text: The text.
        value: The raw label, a list of labels, or None if it is missing.
        pair: The second text of a text pair.
        group: See `Example`.
        line: Line number in the file, or 0 if unknown.
    """

    text: str
    value: str | Sequence[str] | None
    pair: str | None = None
    group: str = ""
    line: int = 0


class ResolvedLabels(NamedTuple):
    """Examples whose labels are normalized for one task type.

    Attributes:
        parts: The labeled examples of each split.
        kind: The task type.
        notes: Messages about what was inferred and what was skipped.
    """

    parts: dict[SplitName, list[Example]]
    kind: TaskType
    notes: tuple[str, ...]


def resolve_labels(
    parts: Mapping[SplitName, Sequence[RawExample]],
    kind: TaskType | None,
    *,
    names: Mapping[SplitName, str],
    column: str = "",
    missing_markers: frozenset[str] = frozenset(),
) -> ResolvedLabels:
    """Determine the task type and normalize the labels, skipping unlabeled examples.

    Args:
        parts: The raw examples of each split.
        kind: The task type. None infers it from the labels.
        names: The file name of each split, for error messages.
        column: Name of the label column, which helps to distinguish regression from classes.
        missing_markers: Further lowercase labels that are missing, such as SNLI's "-".

    Raises:
        UserError: A label is invalid for the task type.
    """
    # Parse the raw labels.
    parts, notes = _drop_empty_texts(parts)
    values = {part: _parse_raw_labels(rows) for part, rows in parts.items()}
    values, found_markers = _clear_markers(
        values, frozenset() if kind == "tags" else missing_markers
    )
    if kind in (None, "labels"):
        values = expand_label_vectors(values, notes)
    all_labels = [label for part in values.values() for label in part]
    # Numeric columns have more spellings of a missing value.
    strings = {label for label in all_labels if isinstance(label, str)}
    present = {label for label in strings if label.lower() not in MISSING_NUMBER_STRINGS}
    are_numbers = (
        bool(present) and all(map(is_finite_number, present)) and not any(map(_is_list, all_labels))
    )
    if are_numbers:
        values = {
            part: [label if label in present else None for label in labels]
            for part, labels in values.items()
        }
    labeled = [label for part in values.values() for label in part if label is not None]
    if not labeled:
        raise UserError(f"{names['train']}: no example has a label")
    if len(labeled) < len(all_labels):
        missing = f"{len(all_labels) - len(labeled):,} of {len(all_labels):,}"
        spellings = f" ({', '.join(map(repr, found_markers))})" if found_markers else ""
        notes.append(f"skipped {missing} examples that have no label{spellings}")
    # Infer the task type and build the examples.
    task_type = kind or _infer_task_type(labeled, column, are_numbers=are_numbers)
    reader = _LabelNormalizer(
        kind=task_type,
        separator=detect_label_separator(strings),
        are_integers=are_numbers and all(float(label).is_integer() for label in present),
    )
    examples = {
        part: [
            reader.build_example(row, value, names[part])
            for row, value in zip(rows, values[part], strict=True)
            if value is not None
        ]
        for part, rows in parts.items()
    }
    if task_type in ("classes", "labels"):
        examples, spelling_notes = _merge_label_spellings(examples)
        notes += spelling_notes
    if kind is None:
        notes.append(
            _describe_task_type(
                task_type, [example.label for part in examples.values() for example in part]
            )
        )
    return ResolvedLabels(examples, task_type, tuple(notes))


def _clear_markers(
    values: Mapping[SplitName, Sequence[RawLabel]], markers: frozenset[str]
) -> tuple[dict[SplitName, list[RawLabel]], list[str]]:
    """Replace the labels that mark a missing value by None, and also return those found."""
    labels = {label for part in values.values() for label in part if isinstance(label, str)}
    markers = find_missing_markers(labels, markers)
    found = sorted(label for label in labels if is_missing_cell(label, markers))
    cleared = {
        split: [None if label in found else label for label in part]
        for split, part in values.items()
    }
    return cleared, found


def _drop_empty_texts(
    parts: Mapping[SplitName, Sequence[RawExample]],
) -> tuple[dict[SplitName, list[RawExample]], list[str]]:
    """Drop rows with an empty text, and return a note with their count."""
    nonempty = {
        part: [row for row in rows if row.text.strip() or (row.pair or "").strip()]
        for part, rows in parts.items()
    }
    num_rows, num_nonempty = (sum(map(len, splits.values())) for splits in (parts, nonempty))
    if num_nonempty == num_rows:
        return nonempty, []
    return nonempty, [f"skipped {num_rows - num_nonempty:,} of {num_rows:,} rows that have no text"]


@dataclass(frozen=True, slots=True, kw_only=True)
class _LabelNormalizer:
    """Converts raw examples to `Example`s of one task type.

    Attributes:
        kind: The task type.
        separator: Separator of multiple labels, or None for whitespace.
        are_integers: Whether all labels are integers, possibly written like "1.0".
    """

    kind: TaskType
    separator: str | None
    are_integers: bool

    def build_example(self, row: RawExample, value: str | list[str], name: str) -> Example:
        """Build an example with a normalized label. `name` is the file name for error messages."""
        if self.kind == "tags":
            return self._build_tagging_example(row, value, name)
        if self.kind == "labels":
            labels = value.split(self.separator) if isinstance(value, str) else value
            label = MULTILABEL_SEPARATOR.join(
                dict.fromkeys(part.strip() for part in labels if part.strip())
            )
            return Example(row.text, label, row.pair, row.group)
        if not isinstance(value, str):
            preview = ", ".join(value[:5]) or "none"
            raise UserError(
                f"{_locate(name, row)}: expected one label, got several: {preview}",
                "use --kind multilabel",
            )
        if self.kind == "number" and not is_finite_number(value):
            raise UserError(
                f"{_locate(name, row)}: the label {value!r} is not a number", "use --kind classes"
            )
        is_class_number = self.kind == "classes" and self.are_integers
        match = INTEGER_PATTERN.fullmatch(value) if is_class_number else None
        label = match[1] if match else value
        return Example(row.text, label, row.pair, row.group)

    def _build_tagging_example(self, row: RawExample, value: str | list[str], name: str) -> Example:
        """Build a tagging example. Non-breaking spaces do not separate words."""
        words = re.split("[ \t\r\n]+", row.text.strip(" \t\r\n"))
        tags = value.split() if isinstance(value, str) else value
        if len(words) != len(tags):
            raise UserError(
                f"{_locate(name, row)}: {len(words)} words but {len(tags)} tags: {row.text[:60]!r}",
                "give one tag per word, in order and separated by spaces",
            )
        return Example(" ".join(words), " ".join(tags), group=row.group)


def _locate(name: str, row: RawExample) -> str:
    return f"{name}, line {row.line:,}" if row.line else name


def _merge_label_spellings(
    parts: dict[SplitName, list[Example]],
) -> tuple[dict[SplitName, list[Example]], list[str]]:
    """Merge label spellings such as "Bad" and "bad " into the most frequent one.

    Labels are merged if they differ only in case, whitespace or Unicode normalization.
    """
    label_sets = Counter(example.label for part in parts.values() for example in part)
    counts: Counter[str] = Counter()
    for label_set, count in label_sets.items():
        for label in label_set.split(MULTILABEL_SEPARATOR):
            counts[label] += count
    canonical: dict[str, str] = {}
    for label, _ in counts.most_common():
        canonical.setdefault(_fold_label(label), label)
    variants = [label for label in counts if canonical[_fold_label(label)] != label]
    if not variants:
        return parts, []
    renamed = {
        label_set: MULTILABEL_SEPARATOR.join(
            dict.fromkeys(
                canonical[_fold_label(label)] for label in label_set.split(MULTILABEL_SEPARATOR)
            )
        )
        for label_set in label_sets
    }
    merged = {
        part: [Example(item.text, renamed[item.label], item.pair, item.group) for item in examples]
        for part, examples in parts.items()
    }
    changes = [f"{label!r} as {canonical[_fold_label(label)]!r}" for label in variants]
    return merged, [f"merged label spellings: {format_truncated_list(changes, 3)}"]


def _fold_label(label: str) -> str:
    return " ".join(unicodedata.normalize("NFKC", label).casefold().split())


def _parse_raw_labels(rows: Sequence[RawExample]) -> list[RawLabel]:
    """Parse the label of each row. Equal strings are parsed once, and share their result."""
    parse_string = functools.cache(parse_raw_label)
    return [
        parse_string(row.value) if isinstance(row.value, str) else parse_raw_label(row.value)
        for row in rows
    ]


def parse_raw_label(value: str | Sequence[str] | None) -> str | list[str] | None:
    """Parse a raw label into a string, a list or None. Lists written as strings become lists."""
    if value is None:
        return None
    if not isinstance(value, str):
        return [item.strip() for item in value]
    value = value.strip()
    if NUMPY_LIST_PATTERN.fullmatch(value):
        return re.findall(r"[\d.]+", value)
    if value.startswith("[") and value.endswith("]"):
        with contextlib.suppress(ValueError, SyntaxError):  # "[sic]" is not a list
            return [str(item) for item in ast.literal_eval(value)]
    return None if value.lower() in MISSING_LABEL_STRINGS else value


def _is_list(value: str | list[str] | None) -> bool:
    return isinstance(value, list)


def _infer_task_type(
    values: Sequence[str | list[str]], column: str, *, are_numbers: bool
) -> TaskType:
    """Infer the task type from the raw labels."""
    texts = [value for value in values if isinstance(value, str)]
    if len(texts) < len(values):
        return "labels"
    distinct = set(texts)
    if any(map(CODE_PATTERN.fullmatch, distinct)) and all(map(str.isdecimal, distinct)):
        return "classes"
    if are_numbers:
        return (
            "number"
            if _are_regression_targets([float(value) for value in texts], column)
            else "classes"
        )
    numeric = set(filter(is_finite_number, distinct))
    numbers = [float(value) for value in texts if value in numeric]
    if len(numbers) > MIN_NUMERIC_LABEL_FRACTION * len(texts) and _are_regression_targets(
        numbers, column
    ):
        return "number"  # the non-numeric labels are typos, reported later
    return "labels" if _looks_multilabel(distinct, detect_label_separator(distinct)) else "classes"


def _are_regression_targets(numbers: Sequence[float], column: str) -> bool:
    """Return whether numeric labels are regression targets and not class IDs.

    Class IDs are integers, and either few or consecutive.
    """
    distinct = set(numbers)
    if not all(value.is_integer() for value in distinct):
        return True
    has_gaps = max(distinct) - min(distinct) >= len(distinct)
    if len(distinct) > MAX_SPARSE_CLASS_IDS:
        return has_gaps or column.lower() in REGRESSION_COLUMNS
    return (
        has_gaps and len(distinct) > MAX_SPARSE_CLASS_IDS / 2 and len(numbers) < 2 * len(distinct)
    )


def detect_label_separator(labels: set[str]) -> str | None:
    """Return the first multi-label separator that occurs in any label, or None for whitespace."""
    return next(
        (
            separator
            for separator in RAW_LABEL_SEPARATORS
            if any(separator in label for label in labels)
        ),
        None,
    )


def _looks_multilabel(labels: set[str], separator: str | None) -> bool:
    """Return whether labels look multi-label: most separated parts occur in several labels.

    "sun|wind" together with "wind|rain" is multi-label, but "Washington, D.C." is a single label.
    """
    if separator is None:
        return False
    counts = Counter(
        part
        for label in labels
        for part in {part.strip() for part in label.split(separator)}
        if part
    )
    parts = {
        part.strip() for label in labels if separator in label for part in label.split(separator)
    } - {""}
    num_recurring = sum(counts[part] > 1 for part in parts)
    return num_recurring > len(parts) / 2


def _describe_task_type(kind: TaskType, labels: Sequence[str]) -> str:
    """Describe the inferred task type and how to override it."""
    if kind == "number":
        description = "numbers (regression)"
    elif kind == "labels":
        num_labels = len(
            {part for label in set(labels) for part in label.split(MULTILABEL_SEPARATOR)} - {""}
        )
        description = f"sets of {num_labels:,} possible labels (multilabel)"
    else:
        description = f"{len(set(labels)):,} classes"
    return f"treating the labels as {description}; override this with --kind"
