"""Header detection for tables, and padding of rows to the header's width.

Real files have titles and comments above the header. Spreadsheets add empty rows and trailing
delimiters, and R omits the header of its row-name column.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from mlscale.core.errors import UserError

MAX_CACHED_NAME_CHARS = 100
NumberedRow = tuple[int, "Sequence[Any]"]
"""The line number of a row, and its cells."""


class TableHeader(NamedTuple):
    """A table's column names, the number of rows through the header, and the text above it."""

    names: tuple[str, ...]
    num_rows: int
    preamble: tuple[str, ...]


def normalize_column_name(name: str) -> str:
    """Normalize a column name for matching by keeping only its letters and digits, in lowercase."""
    if len(name) > MAX_CACHED_NAME_CHARS:  # the search for the header also passes whole documents
        return _normalize_name.__wrapped__(name)
    return _normalize_name(name)


@functools.lru_cache(maxsize=4096)
def _normalize_name(name: str) -> str:
    return re.sub(r"[\W_]+", "", name).lower() or name.strip()


def find_header(rows: Sequence[NumberedRow], known: Callable[[str], bool]) -> TableHeader | None:
    """Find the header row of a table, or return None if the table is empty.

    The header is the row with the most known column names among the rows preceded only by titles
    and comments. If no name is known, it is the first row that is neither a title nor a comment.
    Because a data cell can match a known name by chance, a row below an equally wide row is chosen
    only if all its cells are known names.

    Args:
        rows: The first rows of the file, including empty rows.
        known: Predicate that recognizes expected column names.
    """
    non_empty = [
        (row_index, _strip_trailing_blanks(cells)) for row_index, (_, cells) in enumerate(rows)
    ]
    non_empty = [(row_index, cells) for row_index, cells in non_empty if cells]
    if not non_empty:
        return None
    header_index = _skip_titles([cells for _, cells in non_empty])
    max_known = 0
    max_width = 0
    for number, (_, cells) in enumerate(non_empty):
        filled = [cell for cell in cells if not is_blank_cell(cell)]
        if len(filled) > max_width or (len(filled) > 1 and all(map(known, map(str, filled)))):
            num_known = sum(map(known, map(str, filled)))
            if num_known > max_known:
                header_index = number
                max_known = num_known
        if not str(cells[0]).startswith("#"):
            max_width = max(max_width, len(filled))
    row_index, cells = non_empty[header_index]
    names = tuple("" if is_blank_cell(cell) else str(cell).strip() for cell in cells)
    if _has_row_names(names, [cells for _, cells in non_empty[header_index + 1 :]]):
        names = ("", *names)
    above = (
        ",".join(str(cell) for cell in cells if not is_blank_cell(cell))
        for _, cells in non_empty[:header_index]
    )
    return TableHeader(names, row_index + 1, tuple(above))


def _skip_titles(rows: list[Sequence[Any]]) -> int:
    """Return the index of the first row that is neither a title nor a comment.

    A title is a single cell above wider rows. A comment starts with # and differs in width from the
    next row.
    """
    for index, cells in enumerate(rows[:-1]):
        num_filled = sum(not is_blank_cell(cell) for cell in cells)
        is_comment = re.match(r"#\s*\S", str(cells[0])) and len(cells) != len(rows[index + 1])
        has_blank_corner = is_blank_cell(cells[0]) and len(cells) == len(rows[index + 1])
        if not is_comment and (num_filled > 1 or len(rows[index + 1]) == 1 or has_blank_corner):
            return index
    return len(rows) - 1


def _has_row_names(names: Sequence[str], rows: list[Sequence[Any]]) -> bool:
    """Return whether each row starts with its row number in a column that the header omits."""
    return bool(rows) and all(
        len(cells) == len(names) + 1 and str(cells[0]) == str(number)
        for number, cells in enumerate(rows, 1)
    )


def is_blank_cell(cell: Any) -> bool:
    """Return whether a cell is None or contains only whitespace."""
    return cell is None or (isinstance(cell, str) and not cell.strip())


def _strip_trailing_blanks(cells: Sequence[Any]) -> Sequence[Any]:
    """Return the cells without trailing blank cells."""
    end = len(cells)
    while end and is_blank_cell(cells[end - 1]):
        end -= 1
    return cells[:end]


def fit_rows_to_header(
    rows: Iterable[NumberedRow], num_columns: int, locate: Callable[[int], str]
) -> Iterator[NumberedRow]:
    """Yield the non-empty rows, each padded or trimmed to `num_columns` cells.

    `locate` formats a line number for error messages.

    Raises:
        UserError: A row has too many cells, usually because of an unquoted delimiter.
    """
    for line, cells in rows:
        if not cells or (is_blank_cell(cells[0]) and all(map(is_blank_cell, cells))):
            continue
        if len(cells) == num_columns:
            yield line, cells
            continue
        trimmed = _strip_trailing_blanks(cells) if len(cells) > num_columns else cells
        if len(trimmed) > num_columns:
            raise UserError(
                f"{locate(line)}: row has {len(trimmed)} cells, but the header has {num_columns}",
                "enclose cells that contain the delimiter in double quotes",
            )
        yield line, [*trimmed, *[None] * (num_columns - len(trimmed))]
