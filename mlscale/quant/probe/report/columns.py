"""Table helpers for the probe report. A column spec pairs a header with a cell getter."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from mlscale.core.report.blocks import Cell, Column, SortableTable

type ColumnSpec = tuple[Column, Callable[[Any], Cell]]


def build_table(
    caption: str, rows: Sequence[Mapping[str, object]], specs: Sequence[ColumnSpec]
) -> SortableTable:
    """Build a sortable table from result rows and column specs."""
    return SortableTable(
        caption=caption,
        columns=tuple(column for column, _ in specs),
        rows=tuple(tuple(cell(row) for _, cell in specs) for row in rows),
    )


def make_cell_getter(key: str) -> Callable[[Any], Cell]:
    """Return a function that reads `key` from a result row."""
    return lambda row: row[key]


def make_integer_column(name: str, key: str, help: str = "") -> ColumnSpec:  # noqa: A002 - matches Column.help
    """Return a column spec for an integer field."""
    return Column(name, "number", 0, help), make_cell_getter(key)


def make_float_column(name: str, key: str, help: str = "", short: str = "") -> ColumnSpec:  # noqa: A002
    """Return a column spec for a float field, shown with three significant digits."""
    return Column(name, "magnitude", 3, help, short), make_cell_getter(key)


def make_sqnr_column(scheme: str, key: str, help: str = "", short: str = "") -> ColumnSpec:  # noqa: A002
    """Return a column spec for the SQNR of one scheme, read from `row[key][scheme]`."""
    return Column(f"{scheme}, dB", "number", 1, help, short), lambda row: row[key].get(scheme)
