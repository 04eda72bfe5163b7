"""Opening of a table of texts, with or without a header, for the detection of its columns."""

from __future__ import annotations

import contextlib
import functools
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from mlscale.core.data.conversations import RECORD_COLUMNS
from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.labeled.base import is_finite_number
from mlscale.core.data.labeled.cells import take_sample
from mlscale.core.data.labeled.columns import (
    KNOWN_COLUMN_NAMES,
    NORMALIZED_KNOWN_COLUMNS,
    make_undetected_error,
)
from mlscale.core.data.tables import open_table

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from mlscale.core.data.labeled.columns import ColumnSelection, ResolvedColumns
    from mlscale.core.data.tables import InputTable
    from mlscale.core.data.text_files import DecodeErrorMode

MAX_SAMPLE_BYTES = 1 << 20
"""Bytes that are scanned for the encoding and for JSON keys if only the sample is needed."""


class ColumnTable(NamedTuple):
    """An open table with its first rows.

    Attributes:
        table: The table. Without a header, its columns are named 1, 2, ...
        selection: The user's columns, which are completed by a guess if there is no header.
        sample: The rows from which columns are detected.
    """

    table: InputTable
    selection: ColumnSelection
    sample: Sequence[Sequence[Any]]

    def resolve(self) -> ResolvedColumns:
        """Return the text and label columns, or raise `UserError`."""
        return self.selection.resolve(self.table.names, self.table.name, self.sample)

    def find_records(self) -> dict[str, str]:
        """Return the columns of conversations or completions by role, or {}."""
        return self.selection.find_records(self.table.names, self.sample)

    def find_texts(self) -> tuple[str, ...]:
        """Return the text column or pair, or () if none is found."""
        return self.selection.find_texts(self.table.names, self.table.name, self.sample)

    def resolve_texts(self) -> tuple[str, ...]:
        """Return the text column or pair, or raise `UserError`."""
        if not (texts := self.find_texts()):
            raise make_undetected_error("text", self.table.names, self.table.name)
        return texts


@contextlib.contextmanager
def open_column_table(
    path: Path,
    columns: ColumnSelection,
    *,
    errors: DecodeErrorMode = "strict",
    max_scanned_bytes: int | None = None,
) -> Iterator[ColumnTable]:
    """Open a table with `open_table`, and number its columns if it has no header.

    Raises:
        UserError: The file cannot be read or is not a table.
    """
    known = {*KNOWN_COLUMN_NAMES, *RECORD_COLUMNS, *columns.list_names()}
    open_file = functools.partial(
        open_table, known=known, errors=errors, max_scanned_bytes=max_scanned_bytes
    )
    with contextlib.ExitStack() as stack:
        table = stack.enter_context(open_file(path))
        guess = guess_headerless_columns(table, columns) if columns.version > 1 else None
        if guess is None:
            columns, notes = columns.drop_missing(table.names, table.name)
        else:
            assert table.text is not None  # noqa: S101 - only delimited text can lack a header
            names, columns = guess
            # A pipe can be read only once, so this opens its copy.
            table = replace(
                stack.enter_context(open_file(table.text.path, names=names)), name=table.name
            )
            notes = [f"{table.name} has no header, so its columns are numbered from 1"]
        table = replace(table, notes=(*table.notes, *notes))
        sample = take_sample(cells for _, cells in table.rows())
        yield ColumnTable(table, columns, sample)


def guess_headerless_columns(
    table: InputTable, columns: ColumnSelection
) -> tuple[list[str], ColumnSelection] | None:
    """If the table has no header, return numbered column names and the guessed column roles.

    The first row is data if it has no conventional column name and, in some column, its value
    recurs below or the whole column is numeric.

    Args:
        table: The table, opened as if it had a header.
        columns: Columns that the user selected by number.
    """
    if table.dialect is None or any(
        normalize_column_name(name) in NORMALIZED_KNOWN_COLUMNS for name in table.names
    ):
        return None
    rows = [table.names, *take_sample(cells for _, cells in table.rows())]
    values = [[str(cell or "").strip() for cell in column] for column in zip(*rows, strict=True)]
    # A column number can equal a cell of the first row, such as the label 1.
    requested = {
        name for name in columns.list_names() if columns.version == 1 or not name.isdecimal()
    }
    is_numbered = list(table.names) == [str(index) for index in range(len(values))]  # by pandas
    if is_numbered:
        requested = set(columns.list_names())
    if not requested.isdisjoint(table.names) or not any(map(_starts_with_data, values)):
        return None
    names = [str(index + 1) for index in range(len(values))]
    cardinalities = [
        len(set(column_values)) if len(set(column_values)) > 1 else len(rows) + 1
        for column_values in values
    ]
    label = columns.label or names[cardinalities.index(min(cardinalities))]
    sizes = [
        0 if name == label else sum(map(len, column_values))
        for name, column_values in zip(names, values, strict=True)
    ]
    text = columns.text or names[sizes.index(max(sizes))]
    return names, replace(columns, text=text, label=columns.label if label == text else label)


def _starts_with_data(values: Sequence[str]) -> bool:
    """Return whether a column's first value looks like data: it recurs, or all are numbers."""
    first, *others = values
    return bool(first) and (first in others or all(map(is_finite_number, values)))
