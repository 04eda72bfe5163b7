"""Tables as text: which sign parts the cells, what quotes mean, and the rows, read as a stream.

CSV with commas or semicolons, tab-separated, or with bars. The standard library's parser gives
every row with its line; Arrow's, some twenty times as fast, takes large files (`columns`).
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from mlscale.core.data.text_files import TextFile

DELIMITERS = "\t;,|"
"""In the order in which they are preferred where several would do."""
SAMPLE_CHARS = 1 << 16
ROWS_AT_ONCE = 1_024
MAX_CELL_CHARS = 1 << 24
"""A quote that is never closed would otherwise take the whole file into memory."""
_HINT = 'put quotes around a text that contains quotes, and double those inside: "so ""it"" is"'
_RULE = re.compile(r"[\s:|-]*-[\s:|-]*")
"""Under the header of a table in Markdown."""
_SEPARATOR_LINE = re.compile(r'"?sep=(.)"?\s*')
"""Excel's first line, which names the delimiter."""

Row = tuple[int, list[str]]
"""The line that it starts at, and its cells."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Dialect:
    """How cells are parted.

    Args:
        delimiter: Between them.
        quotes: Whether cells may stand in double quotes; where not, quotes are text.
        spaces: Whether a space after the delimiter belongs to neither cell, as in `"a", "b"`.
        skipped_lines: Lines at the start that are no part of the table.
        leading_bar: Whether rows start with a bar that delimits no cell, as in Markdown.
    """

    delimiter: str
    quotes: bool = True
    spaces: bool = False
    skipped_lines: int = 0
    leading_bar: bool = False


def find_dialect(file: TextFile, known: Callable[[str], bool], *, quotes: bool = True) -> Dialect:
    """Return how the cells of a table are parted.

    Args:
        file: The table.
        known: Says whether a cell is a name that its header may have.
        quotes: False where they are known to be text.
    """
    with file.open() as stream:
        sample = stream.read(SAMPLE_CHARS)
        is_whole = not stream.read(1)
    first, _, rest = sample.partition("\n")
    named = _SEPARATOR_LINE.fullmatch(first.strip("\r"))
    if named:
        sample = rest
    lines = sample.splitlines(keepends=True)
    lines = lines if is_whole or len(lines) == 1 else lines[:-1]
    delimiter = named[1] if named else _best_delimiter(lines, known, quotes=quotes)
    rules = [line for line in lines if delimiter == "|" and "|" in line and _RULE.fullmatch(line)]
    if rules:
        quotes = False  # Markdown has none, and the text above its tables may begin with one
    spaces = quotes and re.search(rf'^[^#\n].*{re.escape(delimiter)} +"', sample, re.MULTILINE)
    dialect = Dialect(
        delimiter=delimiter,
        quotes=quotes,
        spaces=bool(spaces) and delimiter != "\t",
        skipped_lines=1 if named else 0,
        leading_bar=bool(rules) and rules[0].lstrip().startswith("|"),
    )
    if quotes and delimiter == "\t" and not _are_quotes_markup(file, dialect):
        return Dialect(delimiter="\t", quotes=False, skipped_lines=dialect.skipped_lines)
    return dialect


def _best_delimiter(lines: list[str], known: Callable[[str], bool], *, quotes: bool) -> str:
    """Return the sign that parts the most lines alike, one that gives a known header first."""

    def merit(delimiter: str) -> tuple[int, float]:
        if not any(delimiter in line for line in lines):
            return 0, 0.0
        try:
            rows = [row for row in csv.reader(lines, **_settings(delimiter, quotes)) if row]
        except csv.Error:
            return 0, 0.0
        num_known = max((sum(map(known, row)) for row in rows[:30]), default=0)
        widths = Counter(len(row) for row in rows)
        widths.pop(1, None)
        return num_known, max(widths.values(), default=0) / max(1, len(rows))

    # A name alone, as in `text`, is known under every delimiter: the even rows decide then.
    merits = {one: merit(one) for one in DELIMITERS}
    best = max(merits.values())
    if not best[1] and not best[0]:
        return ","
    return next(one for one in DELIMITERS if merits[one] == best)


def _settings(delimiter: str, quotes: bool) -> dict[str, Any]:
    quoting = csv.QUOTE_MINIMAL if quotes else csv.QUOTE_NONE
    return {"delimiter": delimiter, "quoting": quoting}


def _are_quotes_markup(file: TextFile, dialect: Dialect) -> bool:
    """Say whether quotes around the cells of a tab-separated table are no text.

    Spreadsheets quote cells; many data sets do not, and have texts that begin with a quote. Then
    some quote is never closed, or what it closes has tabs in it.
    """
    try:
        return not any("\t" in cell for _, cells in rows_of(file, dialect) for cell in cells)
    except UserError:
        return False


def rows_of(
    file: TextFile, dialect: Dialect, tell: Callable[[int], None] | None = None
) -> Iterator[Row]:
    """Yield the rows of a table, its header and what is above it among them.

    Args:
        file: The table.
        dialect: How its cells are parted.
        tell: Called with how many bytes of the file were read.

    Raises:
        UserError: A quote is not closed, or the file cannot be read.
    """
    with file.open(tell) as stream:
        for _ in range(dialect.skipped_lines):
            stream.readline()
        reader = csv.reader(
            stream,
            **_settings(dialect.delimiter, dialect.quotes),
            skipinitialspace=dialect.spaces,
            strict=True,
        )
        error: csv.Error | None = None
        while error is None:
            rows, line, error = _next_rows(reader)
            for start, cells in rows:
                if dialect.delimiter != "|" or not _RULE.fullmatch("".join(cells)):
                    has_bar = dialect.leading_bar and len(cells) > 1 and not cells[0].strip()
                    yield start + dialect.skipped_lines, cells[1:] if has_bar else cells
            if error is not None:
                where = f"{file.name}, line {line + dialect.skipped_lines:,}"
                raise UserError(f"{where}: {_cause(error)}", _HINT)
            if not rows:
                return


def _next_rows(reader: Any) -> tuple[list[Row], int, csv.Error | None]:
    """Return some rows, and where and why there are no more of them if that is an error."""
    rows: list[Row] = []
    line = 0
    usual = csv.field_size_limit(MAX_CELL_CHARS)
    try:
        while len(rows) < ROWS_AT_ONCE:
            line = reader.line_num + 1
            cells = next(reader, None)
            if cells is None:
                break
            if cells:
                rows.append((line, cells))
    except csv.Error as error:
        return rows, line, error
    finally:
        csv.field_size_limit(usual)  # it is that of the whole process
    return rows, line, None


def _cause(error: csv.Error) -> str:
    if "expected after" in str(error):
        return "there is text after a closing quote"
    if "limit" in str(error) or "end of data" in str(error):
        return "a quote opens here and is never closed"
    return f"cannot be read as cells ({error})"
