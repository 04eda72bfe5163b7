"""Where the header of a table is, and its rows made as long as that.

People put titles and comments above headers; spreadsheets leave empty rows, and commas after the
last column; R leaves out the name of its row names.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, NamedTuple

from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

Row = tuple[int, "Sequence[Any]"]
"""Its line, and its cells."""


class Header(NamedTuple):
    """Names of columns, how many rows it takes with all above it, and the text of these."""

    names: tuple[str, ...]
    num_rows: int
    preamble: tuple[str, ...]


def fold(name: str) -> str:
    """Return what spellings of a column's name share: its letters and digits, small."""
    return re.sub(r"[\W_]+", "", name).lower() or name.strip()


def find_header(rows: Sequence[Row], known: Callable[[str], bool]) -> Header | None:
    """Return the header of a table, None where it has no rows.

    It is the row with the most names that are known, of those that stand under titles and comments
    alone; without any, the first row that is neither. A text may be a known name by chance: rows
    above it that are as wide are rows of the table, unless all its cells are known names.

    Args:
        rows: The first ones of the file, empty ones too.
        known: Says whether a cell is a name that its header may have.
    """
    filled = [(place, _trimmed(cells)) for place, (_, cells) in enumerate(rows)]
    filled = [(place, cells) for place, cells in filled if cells]
    if not filled:
        return None
    at, most_known, widest = _after_titles([cells for _, cells in filled]), 0, 0
    for number, (_, cells) in enumerate(filled):
        num_filled = sum(not blank(cell) for cell in cells)
        num_known = sum(known(str(cell)) for cell in cells)
        if num_known > most_known and (num_filled > widest or num_known == num_filled > 1):
            at, most_known = number, num_known
        if not str(cells[0]).startswith("#"):
            widest = max(widest, num_filled)
    place, cells = filled[at]
    names = tuple("" if blank(cell) else str(cell).strip() for cell in cells)
    if _has_row_names(names, [cells for _, cells in filled[at + 1 :]]):
        names = ("", *names)
    above = (",".join(str(cell) for cell in cells if not blank(cell)) for _, cells in filled[:at])
    return Header(names, place + 1, tuple(above))


def _after_titles(rows: list[Sequence[Any]]) -> int:
    """Return the place of the first row that is no title and no comment.

    A title is one cell above wider rows. A comment begins with # and is of another width.
    """
    for place, cells in enumerate(rows[:-1]):
        num_filled = sum(not blank(cell) for cell in cells)
        is_comment = re.match(r"#\s*\S", str(cells[0])) and len(cells) != len(rows[place + 1])
        has_blank_corner = blank(cells[0]) and len(cells) == len(rows[place + 1])
        if not is_comment and (num_filled > 1 or len(rows[place + 1]) == 1 or has_blank_corner):
            return place
    return len(rows) - 1


def _has_row_names(names: Sequence[str], rows: list[Sequence[Any]]) -> bool:
    """Say whether rows begin with their number, for which the header has no name."""
    return bool(rows) and all(
        len(cells) == len(names) + 1 and str(cells[0]) == str(number)
        for number, cells in enumerate(rows, 1)
    )


def blank(cell: Any) -> bool:
    """Say whether nothing stands in a cell."""
    return cell is None or (isinstance(cell, str) and not cell.strip())


def _trimmed(cells: Sequence[Any]) -> Sequence[Any]:
    """Return cells without blank ones at the end."""
    end = len(cells)
    while end and blank(cells[end - 1]):
        end -= 1
    return cells[:end]


def fitted(rows: Iterable[Row], num_columns: int, where: Callable[[int], str]) -> Iterator[Row]:
    """Yield the rows that are not empty, each with a cell for every column.

    Args:
        rows: Under the header.
        num_columns: That the header has.
        where: Names a line in errors.

    Raises:
        UserError: A row has more cells, most likely since a text has a delimiter in it.
    """
    for line, cells in rows:
        if not cells or (blank(cells[0]) and all(map(blank, cells))):
            continue
        if len(cells) == num_columns:
            yield line, cells
            continue
        kept = _trimmed(cells) if len(cells) > num_columns else cells
        if len(kept) > num_columns:
            raise UserError(
                f"{where(line)}: {len(kept)} cells where the header has {num_columns}",
                "put double quotes around a text that contains the delimiter",
            )
        yield line, [*kept, *[None] * (num_columns - len(kept))]
