"""Labeled texts from the rows of a table, wherever it is: on disk or on the hub."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from mlscale.core.data.header import blank
from mlscale.core.data.numbers import Decimal, parse_number
from mlscale.core.errors import UserError
from mlscale.pretrain.finetune.tasks.base import make_task
from mlscale.pretrain.finetune.tasks.kinds import Row, settle
from mlscale.pretrain.finetune.tasks.tags import have_spans, joined, tagged

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mlscale.pretrain.finetune.tasks.base import Example, Kind, PartName, Task
    from mlscale.pretrain.finetune.tasks.columns import Columns, Found

SAMPLE_ROWS = 1_000
"""Rows whose cells show what columns hold."""
SECRET = -1
"""Class number of texts whose class is not published."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sheet:
    """A table.

    Args:
        name: What messages call it.
        names: Of its columns.
        rows: Gives all rows, each with its line.
        classes: Names of the classes that a column has numbers of, by column.
        decimal: What marks decimals in text.
        notes: What was assumed.
    """

    name: str
    names: Sequence[str]
    rows: Callable[[], Iterable[tuple[int, Sequence[Any]]]]
    classes: Mapping[str, Sequence[str]] = field(default_factory=dict)
    decimal: Decimal = "."
    notes: tuple[str, ...] = ()

    def sample(self) -> list[Sequence[Any]]:
        """Return the cells of some rows."""
        return [cells for _, cells in itertools.islice(self.rows(), SAMPLE_ROWS)]


class Options(NamedTuple):
    """What is asked for beside the texts.

    Args:
        name: Of the task.
        origin: Where the texts are from.
        headline: See `make_task`.
        kind: What is predicted of a text; found out when None.
        version: Of the source.
        notes: What was assumed.
    """

    name: str
    origin: str
    headline: str | None = None
    kind: Kind | None = None
    version: str = ""
    notes: tuple[str, ...] = ()


def task_of_sheets(sheets: Mapping[PartName, Sheet], columns: Columns, options: Options) -> Task:
    """Return the task of tables, one for each part.

    Args:
        sheets: "train" at least; those that lack the labels are not used.
        columns: Which hold what.
        options: Of the task.

    Raises:
        UserError: Columns are missing, or there are too few texts.
    """
    # Which columns hold what, and which tables can be used.
    first = sheets["train"]
    found = columns.found_in(first.names, first.name, first.sample())
    secret = [part for part, sheet in sheets.items() if not set(found.labels) <= set(sheet.names)]
    notes = [*options.notes, *(note for sheet in sheets.values() for note in sheet.notes)]
    notes += [f"{sheets[part].name} has no labels and is not used" for part in secret]
    notes += found.notes
    used = {part: sheet for part, sheet in sheets.items() if part not in secret}
    # The texts with their labels.
    classes = first.classes.get(found.labels[0], ())
    kind = options.kind or ("classes" if classes and not _are_lists(first, found) else None)
    if found.sentence is not None:
        rows = {part: list(_sentences(sheet, found)) for part, sheet in used.items()}
        kind = "tags"
    else:
        rows = {part: list(_rows(sheet, found)) for part, sheet in used.items()}
        kind = "tags" if _has_words(first, found) else kind
    settled = settle(
        rows, kind, names={part: sheet.name for part, sheet in used.items()}, column=found.labels[0]
    )
    parts: dict[PartName, Sequence[Example]] = dict(settled.parts)
    if options.kind is None and settled.kind == "classes":
        _check_sentences(first.name, parts["train"])
    if settled.kind == "tags":
        parts = tagged(parts)
    return make_task(
        options.name,
        parts,
        origin=options.origin,
        kind=settled.kind,
        classes=() if settled.kind == "tags" else classes,
        headline=options.headline,
        version=options.version,
        notes=(*dict.fromkeys(notes), *settled.notes),
    )


def _check_sentences(name: str, examples: Sequence[Example]) -> None:
    """Refuse words with tags of spans that do not show where sentences end."""
    if have_spans(one.label for one in examples) and not any(" " in one.text for one in examples):
        raise UserError(
            f"{name} has a word and its tag in each row, and nothing that separates sentences",
            "number them in a column called sentence_id",
        )


def _are_lists(sheet: Sheet, found: Found) -> bool:
    place = sheet.names.index(found.labels[0])
    return any(isinstance(row[place], list | tuple) for row in sheet.sample())


def _has_words(sheet: Sheet, found: Found) -> bool:
    """Return whether texts come as lists of words."""
    place = sheet.names.index(found.text)
    return any(isinstance(row[place], list | tuple) for row in sheet.sample())


def _rows(sheet: Sheet, found: Found) -> Iterator[Row]:
    """Yield the texts of a table, with None for labels that are missing or secret."""
    text, *labels = (_place(sheet, name) for name in (found.text, *found.labels))
    pair = None if found.pair is None else _place(sheet, found.pair)
    value_of = _flags(found.labels) if len(labels) > 1 else _value(sheet, found.labels[0])
    for line, cells in sheet.rows():
        value = value_of([cells[place] for place in labels])
        if isinstance(cells[text], list | tuple):
            words = [_text(word) for word in cells[text]]
            if words and value is not None and len(words) != len(value):
                raise UserError(f"{sheet.name}, {line:,}: {len(words)} words, {len(value)} tags")
            if words:
                yield Row(joined(words), None if value is None else joined(value), line=line)
        else:
            second = None if pair is None else _text(cells[pair])
            yield Row(_text(cells[text]), value, second, line=line)


def _sentences(sheet: Sheet, found: Found) -> Iterator[Row]:
    """Yield the sentences of a table with a word a row; only the first may have the number."""
    places = [_place(sheet, one or "") for one in (found.sentence, found.text, found.labels[0])]
    value_of = _value(sheet, found.labels[0])
    number: Any = None
    words: list[tuple[str, str]] = []
    for _, cells in sheet.rows():
        sentence, word, tag = (cells[place] for place in places)
        if not blank(sentence) and sentence != number:
            if words:
                yield Row(joined(one for one, _ in words), joined(one for _, one in words))
            number, words = sentence, []
        words.append((_text(word), str(value_of([tag]) or "O")))
    if words:
        yield Row(joined(one for one, _ in words), joined(one for _, one in words))


def _place(sheet: Sheet, name: str) -> int:
    if name not in sheet.names:
        raise UserError(f"{sheet.name} has no column {name!r}", "all parts need the same columns")
    return sheet.names.index(name)


def _flags(names: Sequence[str]) -> Callable[[Sequence[Any]], list[str] | None]:
    """Return what makes a list of labels of a row's columns of 0 and 1."""

    def value_of(cells: Sequence[Any]) -> list[str] | None:
        plain = [str(one).strip().lower() for one in cells]
        if all(map(blank, cells)) or "-1" in plain:  # where nobody looked
            return None
        return [name for name, one in zip(names, plain, strict=True) if one in ("1", "1.0", "true")]

    return value_of


def _value(sheet: Sheet, column: str) -> Callable[[Sequence[Any]], Any]:
    """Return what makes a label, or a list of labels, of a row's cell."""
    classes = sheet.classes.get(column, ())
    place = sheet.names.index(column)
    # Where classes have no names, -1 is one of them unless there is no other.
    is_secret = bool(classes) or all(cells[place] == SECRET for _, cells in sheet.rows())

    # "4,27" may be two labels: it is a number only where all others are numbers too.
    decimal = sheet.decimal if _are_numbers(sheet, place) else "."

    def name_of(one: Any) -> str:
        return classes[one] if classes and isinstance(one, int) else _text(one, decimal)

    def value_of(cells: Sequence[Any]) -> Any:
        (cell,) = cells
        if cell is None or (is_secret and cell == SECRET):
            return None
        return [name_of(one) for one in cell] if isinstance(cell, list | tuple) else name_of(cell)

    return value_of


def _are_numbers(sheet: Sheet, place: int) -> bool:
    """Return whether a column has numbers alone, decimals marked as they are in its table."""
    try:
        for _, cells in sheet.rows() if sheet.decimal != "." else ():
            parse_number(cells[place], sheet.decimal)
    except ValueError:
        return False
    return True


def _text(cell: Any, decimal: Decimal = ".") -> str:
    """Return a cell as text without white space around; a number with a point for decimals."""
    text = "" if cell is None else str(cell).strip()
    if decimal != "." and "," in text and isinstance(cell, str):
        try:
            return repr(parse_number(text, decimal))
        except ValueError:
            return text
    return text
