"""Report tables built from the rows of a result, with each column declared next to its source.

This module does not import NumPy, so that stored results display quickly.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from mlscale.core.report.blocks import Cell, Column, SortableTable
from mlscale.core.report.numbers import format_interval

type Row = Mapping[str, Any]
type Field = tuple[Column, str | Callable[[Any], Any]]
"""A column and the source of its cells: a key of the row, or a function of the row."""


def build_table(caption: str, rows: Iterable[Row], fields: Sequence[Field]) -> SortableTable:
    """Build a table. A missing key gives an empty cell, and a summary over seeds gives its mean."""

    def get_cell(row: Row, source: str | Callable[[Any], Any]) -> Cell:
        value: Any = row.get(source) if isinstance(source, str) else source(row)
        cell: Cell = value["mean"] if isinstance(value, Mapping) else value
        return cell

    return SortableTable(
        caption=caption,
        columns=tuple(column for column, _ in fields),
        rows=tuple(tuple(get_cell(row, source) for _, source in fields) for row in rows),
    )


def make_interval_field(column: Column, key: str, name: str = "95% CI") -> Field:
    """Create the field with the 95% CI of the summary under `key`, in the format of `column`."""
    factor = 100 if column.kind == "percent" else 1
    return (
        Column(name, short="95% CI"),
        lambda row: format_interval(row[key] and row[key]["ci95"], column.show, factor),
    )
