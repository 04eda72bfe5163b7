"""Construction of a task from table rows, whether they come from a file or from the Hub."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, NamedTuple

from mlscale.core.data.header import is_blank_cell
from mlscale.core.data.labeled.base import (
    Example,
    LabeledDataset,
    TaskType,
    make_labeled_dataset,
    normalize_split_tags,
    sample_training_split,
)
from mlscale.core.data.labeled.cells import (
    MISSING_MARKERS,
    is_missing_cell,
    parse_list_cell,
    take_sample,
)
from mlscale.core.data.labeled.column_names import LABEL_COLUMNS
from mlscale.core.data.labeled.column_rules import ResolvedColumns
from mlscale.core.data.labeled.labels import RawExample, resolve_labels
from mlscale.core.data.labeled.tags import are_span_tags, join_words
from mlscale.core.data.numbers import DecimalSeparator, parse_number
from mlscale.core.data.saved_datasets import check_not_tokenized
from mlscale.core.data.splits import SplitName
from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from mlscale.core.data.labeled.columns import ColumnSelection

HIDDEN_LABEL_ID = -1
"""Class index of examples whose label is not public."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SplitTable:
    """The table of one dataset split.

    Attributes:
        name: Name used in messages.
        names: Column names.
        rows: Returns an iterable of (line number, cells).
        classes: Class names of each column that stores class indices.
        decimal: Decimal separator of numbers stored as text.
        notes: Messages about assumptions made while reading the table.
    """

    name: str
    names: Sequence[str]
    rows: Callable[[], Iterable[tuple[int, Sequence[Any]]]]
    classes: Mapping[str, Sequence[str]] = field(default_factory=dict)
    decimal: DecimalSeparator = "."
    notes: tuple[str, ...] = ()

    def sample(self) -> list[Sequence[Any]]:
        """Return the cells of the first rows, for column type detection."""
        return take_sample(cells for _, cells in self.rows())


class DatasetOptions(NamedTuple):
    """Task settings that do not come from the table contents.

    Attributes:
        name: Name of the task.
        origin: Where the data came from.
        primary_metric: The primary metric. Default: that of the task type.
        kind: The task type. Default: inferred from the labels.
        version: Version of the source.
        notes: Messages about assumptions made while reading the data.
        is_preview: See `load_labeled_dataset`.
    """

    name: str
    origin: str
    primary_metric: str | None = None
    kind: TaskType | None = None
    version: str = ""
    notes: tuple[str, ...] = ()
    is_preview: bool = False


def build_task_from_tables(
    tables: Mapping[SplitName, SplitTable], columns: ColumnSelection, options: DatasetOptions
) -> LabeledDataset:
    """Build a task from one table per split. "train" is required; unlabeled splits are skipped.

    Raises:
        UserError: Columns are missing, or there are too few examples.
    """
    # Resolve the columns and drop the splits without labels.
    first = tables["train"]
    sample = first.sample()
    if not any(_has_text(first.names, cells) for cells in sample):
        check_not_tokenized(first.name, first.names)
    columns, missing_notes = columns.drop_missing(first.names, first.name)
    resolved_columns = columns.resolve(first.names, first.name, sample)
    unlabeled = [
        part
        for part, table in tables.items()
        if not set(resolved_columns.labels) <= set(table.names)
    ]
    notes = [*options.notes, *(note for table in tables.values() for note in table.notes)]
    notes += [f"{tables[part].name} has no labels and is not used" for part in unlabeled]
    notes += [*missing_notes, *resolved_columns.notes]
    used = {part: table for part, table in tables.items() if part not in unlabeled}
    # Read the examples and normalize their labels.
    classes = first.classes.get(resolved_columns.labels[0], ())
    kind = options.kind or (
        "classes" if classes and not _has_list_labels(first, resolved_columns) else None
    )
    rows = {
        part: list(iter_table_examples(table, resolved_columns)) for part, table in used.items()
    }
    if resolved_columns.sentence is not None or _has_word_lists(first, resolved_columns):
        kind = "tags"
    resolved = resolve_labels(
        rows,
        kind,
        names={part: table.name for part, table in used.items()},
        column=resolved_columns.labels[0],
        missing_markers=MISSING_MARKERS,
    )
    parts: dict[SplitName, Sequence[Example]] = dict(resolved.parts)
    if options.kind is None and resolved.kind == "classes":
        _check_sentence_boundaries(first.name, parts["train"])
    if resolved.kind == "tags":
        parts = normalize_split_tags(parts)
    roles = resolved_columns.get_roles(first.names)
    if unused := [name for name, role in roles.items() if role == "unused"]:
        notes.append(f"columns not used: {', '.join(unused)}")
    dataset = make_labeled_dataset(
        options.name,
        sample_training_split(parts, resolved.kind) if options.is_preview else parts,
        origin=options.origin,
        kind=resolved.kind,
        classes=() if resolved.kind == "tags" else classes,
        primary_metric=options.primary_metric,
        version=options.version,
        notes=(*dict.fromkeys(notes), *resolved.notes),
    )
    num_skipped = sum(map(len, rows.values())) - sum(map(len, parts.values()))
    return replace(dataset, source_splits=parts, columns=roles, num_skipped=num_skipped)


def iter_table_examples(table: SplitTable, columns: ResolvedColumns) -> Iterator[RawExample]:
    """Yield the examples of a table, one per row or per sentence. Missing cells are empty or None.

    Raises:
        UserError: A column is missing, or a row has unequal numbers of words and tags.
    """
    table = _clear_missing_cells(table, columns, MISSING_MARKERS)
    read = _iter_raw_examples if columns.sentence is None else _iter_sentences
    return read(table, columns)


def _clear_missing_cells(
    table: SplitTable, columns: ResolvedColumns, markers: frozenset[str]
) -> SplitTable:
    """Replace missing values by None, except the markers that can be a word, a tag or a class."""
    marked_names = columns.labels if len(columns.labels) > 1 else ()
    marked_names += (columns.sentence,) if columns.sentence else columns.texts
    used_columns = [
        (index, name in marked_names)
        for index, name in enumerate(table.names)
        if name in (*columns.texts, *columns.labels, columns.sentence)
    ]

    def rows() -> Iterator[tuple[int, Sequence[Any]]]:
        for line, cells in table.rows():
            cleared = cells
            for index, is_marked in used_columns:
                cell = cells[index]
                if (is_marked or isinstance(cell, float)) and is_missing_cell(cell, markers):
                    cleared = [*cleared[:index], None, *cleared[index + 1 :]]
            yield line, cleared

    return replace(table, rows=rows)


def _has_text(names: Sequence[str], cells: Sequence[Any]) -> bool:
    """Return whether a row has a string or a list of words outside its label column."""
    return any(
        isinstance(cell[0] if isinstance(cell, list) and cell else cell, str)
        for name, cell in zip(names, cells, strict=False)
        if name not in LABEL_COLUMNS
    )


def _check_sentence_boundaries(name: str, examples: Sequence[Example]) -> None:
    """Reject a table with one span-tagged word per row but no sentence boundaries."""
    if are_span_tags(example.label for example in examples) and not any(
        " " in example.text for example in examples
    ):
        raise UserError(
            f"{name} has one word and its tag per row, but no column that identifies sentences",
            "add a column named sentence_id",
        )


def _has_list_labels(table: SplitTable, columns: ResolvedColumns) -> bool:
    index = table.names.index(columns.labels[0])
    return any(isinstance(row[index], list | tuple) for row in table.sample())


def _has_word_lists(table: SplitTable, columns: ResolvedColumns) -> bool:
    """Return whether the text column holds lists of words."""
    index = table.names.index(columns.text)
    return columns.has_word_lists or any(
        isinstance(row[index], list | tuple) for row in table.sample()
    )


def _iter_raw_examples(table: SplitTable, columns: ResolvedColumns) -> Iterator[RawExample]:
    """Yield a table's raw examples, with None for missing or hidden labels."""
    text, *labels = (_column_index(table, name) for name in (columns.text, *columns.labels))
    pair = None if columns.pair is None else _column_index(table, columns.pair)
    if columns.has_word_lists and len(labels) > 1:
        raise UserError(
            f"{table.name} has lists of words, which take one column of tags, not {len(labels)}",
            "name one column with --label-column",
        )
    select_label = operator.itemgetter(*labels)  # one cell, or a tuple of indicators
    parse_label: Callable[[Any], Any] = (
        _make_indicator_parser(columns.labels)
        if len(labels) > 1
        else _make_label_parser(table, columns.labels[0])
    )
    is_plain = not columns.has_word_lists and pair is None and table.decimal == "."
    for line, cells in table.rows():
        label = select_label(cells)
        if is_plain and isinstance(cells[text], str) and isinstance(label, str):  # most rows
            yield RawExample(cells[text].strip(), label.strip(), None, "", line)
            continue
        value = parse_label(label)
        is_serialized = columns.has_word_lists and isinstance(cells[text], str)
        if is_serialized:
            value = parse_label(parse_list_cell(cells[labels[0]]) or None)
        if is_serialized or isinstance(cells[text], (list, tuple)):
            words = [_cell_to_text(word) for word in parse_list_cell(cells[text])]
            if words and value is not None and len(words) != len(value):
                raise UserError(
                    f"{table.name}, line {line:,}: {len(words)} words but {len(value)} tags"
                )
            if words:
                yield RawExample(
                    join_words(words), None if value is None else join_words(value), line=line
                )
        else:
            second = None if pair is None else _cell_to_text(cells[pair])
            yield RawExample(_cell_to_text(cells[text]), value, second, "", line)


def _iter_sentences(table: SplitTable, columns: ResolvedColumns) -> Iterator[RawExample]:
    """Yield the sentences of a table with one word per row. A blank ID continues a sentence."""
    indices = [
        _column_index(table, name or "")
        for name in (columns.sentence, columns.text, columns.labels[0])
    ]
    parse_label = _make_label_parser(table, columns.labels[0])
    sentence_id: Any = None
    words: list[tuple[str, str]] = []
    for _, cells in table.rows():
        sentence, word, tag = (cells[index] for index in indices)
        if not is_blank_cell(sentence) and sentence != sentence_id:
            if words:
                yield _join_tagged_words(words)
            sentence_id = sentence
            words = []
        words.append((_cell_to_text(word), str(parse_label(tag) or "O")))
    if words:
        yield _join_tagged_words(words)


def _join_tagged_words(words: Sequence[tuple[str, str]]) -> RawExample:
    return RawExample(join_words(word for word, _ in words), join_words(tag for _, tag in words))


def _column_index(table: SplitTable, name: str) -> int:
    if name not in table.names:
        raise UserError(
            f"{table.name} has no column {name!r}", "all splits must have the same columns"
        )
    return table.names.index(name)


def _make_indicator_parser(names: Sequence[str]) -> Callable[[Sequence[Any]], list[str] | None]:
    """Return a function that converts a row's 0/1 indicator cells to a list of labels."""

    def parse_indicators(cells: Sequence[Any]) -> list[str] | None:
        values = [str(cell).strip().lower() for cell in cells]
        if all(map(is_blank_cell, cells)) or "-1" in values:  # the example is not annotated
            return None
        return [
            name for name, value in zip(names, values, strict=True) if value in ("1", "1.0", "true")
        ]

    return parse_indicators


def _make_label_parser(table: SplitTable, column: str) -> Callable[[Any], Any]:
    """Return a function that converts a row's label cell to a label or a list of labels."""
    classes = table.classes.get(column, ())
    index = table.names.index(column)
    # Without class names, -1 is an ordinary class unless it is the only value.
    has_hidden_labels = bool(classes) or all(
        cells[index] == HIDDEN_LABEL_ID for _, cells in table.rows()
    )

    # "4,27" can be two labels. It is a decimal number only if the whole column is numeric.
    decimal = table.decimal if _are_numbers(table, index) else "."

    def get_label_name(value: Any) -> str:
        is_index = isinstance(value, int) and 0 <= value < len(classes)
        return classes[value] if is_index else _cell_to_text(value, decimal)

    def parse_label(cell: Any) -> Any:
        if isinstance(cell, str):
            return _cell_to_text(cell, decimal)
        if cell is None or (has_hidden_labels and cell == HIDDEN_LABEL_ID):
            return None
        if isinstance(cell, (list, tuple)):
            return [get_label_name(value) for value in cell]
        return get_label_name(cell)

    return parse_label


def _are_numbers(table: SplitTable, index: int) -> bool:
    """Return whether a column parses as numbers with the table's decimal comma, if it uses one."""
    try:
        for _, cells in table.rows() if table.decimal != "." else ():
            parse_number(cells[index], table.decimal)
    except ValueError:
        return False
    return True


def _cell_to_text(cell: Any, decimal: DecimalSeparator = ".") -> str:
    """Return a cell as stripped text, converting a decimal comma in a number to a point."""
    text = "" if cell is None else str(cell).strip()
    if decimal != "." and "," in text and isinstance(cell, str):
        try:
            return repr(parse_number(text, decimal))
        except ValueError:
            return text
    return text
