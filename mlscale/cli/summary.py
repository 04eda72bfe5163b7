"""Print the summary blocks of any study."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from rich.cells import cell_len
from rich.table import Table
from rich.text import Text

from mlscale.core.report.summary import StyledText, TextTable

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rich.console import Console

    from mlscale.core.report.summary import SummaryBlock

COLUMN_GAP = 2
MIN_NAME_WIDTH = 16


def print_summary(blocks: Iterable[SummaryBlock], console: Console) -> None:
    """Print paragraphs and tables at the width of the console."""
    for block in blocks:
        if isinstance(block, TextTable):
            width = min(console.width, block.max_width or console.width)
            console.print(_to_rich_table(block, width), width=width)
        elif isinstance(block, StyledText):
            console.print(block.text, style=block.style or None, soft_wrap=not block.wrap)
        else:
            console.print(block)


def _to_rich_table(table: TextTable, width: int) -> Table:
    rich_table = Table(box=None, pad_edge=False, show_header=table.show_header)
    for column in table.columns:
        truncates = column.overflow == "truncate"
        rich_table.add_column(
            column.header,
            justify=column.align,
            no_wrap=truncates,
            overflow="ellipsis" if truncates else "fold",
            style=column.style or None,
        )
    name_width = _get_name_width(table, width) if table.columns[0].overflow == "dots" else None
    for row in table.rows:
        cells = [cell if isinstance(cell, str) else Text(cell.text, cell.style) for cell in row]
        if name_width is not None:
            cells[0] = wrap_at_dots(str(cells[0]), name_width)
        rich_table.add_row(*cells)
    return rich_table


def _get_name_width(table: TextTable, width: int) -> int:
    """Return the width that remains for the first column when no other column wraps."""
    headers = [column.header for column in table.columns]
    _, *other_columns = zip(headers, *table.rows, strict=True)
    used_width = sum(
        max(cell_len(cell if isinstance(cell, str) else cell.text) for cell in cells) + COLUMN_GAP
        for cells in other_columns
    )
    return max(MIN_NAME_WIDTH, width - used_width)


def wrap_at_dots(name: str, width: int) -> str:
    """Wrap a dotted name after its dots, so that each component stays searchable."""
    lines = [""]
    for component in re.split(r"(?<=\.)", name):
        if lines[-1] and len(lines[-1] + component) > width:
            lines.append("")
        lines[-1] += component
    return "\n".join(lines)
