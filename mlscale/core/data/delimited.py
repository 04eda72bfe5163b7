"""Dialect detection and streaming row parsing for delimited text files.

Supports comma, semicolon, tab and pipe delimiters. The `csv` module provides a line number for
every row. For large files, `columns` uses Arrow's parser, which is about 20 times faster.

A delimiter that the header lacks is not the delimiter. The first file has one column, as for
pandas. In the second, the expected column names show that the first line is a title:

    text                             Results
    It was late; the box was wet.    game;score
    It arrived.                      pong;16
"""

from __future__ import annotations

import csv
import io
import itertools
import re
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import PurePath
from typing import Any

from mlscale.core.data.text_files import TextFile
from mlscale.core.errors import UserError

CSV_DELIMITERS = "\t;,|"
"""Candidate delimiters, in order of preference for breaking ties."""
DIALECT_SAMPLE_CHARS = 1 << 16
MAX_TITLE_ROWS = 30
CSV_BATCH_ROWS = 1_024
FIRST_CSV_BATCH_ROWS = 32
"""Enough for the callers that only look for the header."""
MAX_CELL_CHARS = 1 << 24
"""Cell size limit. Without it, an unclosed quote would read the whole file into memory."""
_QUOTING_HINT = (
    'enclose a cell that contains quotes in double quotes, and double the inner quotes: "a ""b"" c"'
)
_MARKDOWN_RULE = re.compile(r"[\s:|-]*-[\s:|-]*")
"""The separator line below the header of a Markdown table."""
_SEPARATOR_LINE = re.compile(r'"?sep=(.)"?\s*')
"""The optional first line with which Excel declares the delimiter."""

DelimitedRow = tuple[int, list[str]]
"""The line number on which a row starts, and its cells."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CsvDialect:
    """The delimiter and quoting rules of a delimited text file.

    Args:
        delimiter: Character that separates cells.
        quotes: Whether double quotes enclose cells. If False, quotes are literal text.
        spaces: Whether to skip spaces after a delimiter, e.g. in `"a", "b"`.
        skipped_lines: Number of leading lines that are not part of the table.
        leading_bar: Whether rows start with a decorative pipe, as Markdown rows do.
    """

    delimiter: str
    quotes: bool = True
    spaces: bool = False
    skipped_lines: int = 0
    leading_bar: bool = False


def detect_dialect(
    file: TextFile, known: Callable[[str], bool], *, quotes: bool = True, has_header: bool = True
) -> CsvDialect:
    """Detect the delimiter and quoting rules of a delimited text file.

    Args:
        file: The file to inspect.
        known: Predicate that recognizes expected column names.
        quotes: Pass False if quotes are known to be literal text.
        has_header: Pass False if the first row may be data.
    """
    with file.open() as stream:
        sample = stream.read(DIALECT_SAMPLE_CHARS)
        is_complete = not stream.read(1)
    first, _, rest = sample.partition("\n")
    declared = _SEPARATOR_LINE.fullmatch(first.strip("\r"))
    if declared:
        sample = rest
    usual = "\t" if ".tsv" in PurePath(file.name.lower()).suffixes else ","
    if has_header and not declared and _has_one_column(sample, usual, known, quotes=quotes):
        dialect = CsvDialect(delimiter=usual, quotes=quotes)
        return replace(dialect, quotes=quotes and (usual == "," or _uses_quoting(file, dialect)))
    # Without another candidate the delimiter is a comma, and no line has to be examined.
    has_choice = any(candidate in sample for candidate in CSV_DELIMITERS if candidate != ",")
    lines = sample.splitlines(keepends=True) if has_choice else []
    lines = lines if is_complete or len(lines) == 1 else lines[:-1]
    delimiter = declared[1] if declared else _choose_delimiter(lines, known, quotes=quotes)
    barred_lines = [line for line in lines if "|" in line] if delimiter == "|" else []
    rules = [line for line in barred_lines if _MARKDOWN_RULE.fullmatch(line)]
    if rules:
        quotes = False  # Markdown has no quoting, and prose above a table may start with a quote.
    spaces = quotes and _has_space_before_quote(sample, delimiter)
    dialect = CsvDialect(
        delimiter=delimiter,
        quotes=quotes,
        spaces=spaces and delimiter != "\t",
        skipped_lines=1 if declared else 0,
        leading_bar=bool(rules) and rules[0].lstrip().startswith("|"),
    )
    if quotes and delimiter == "\t" and not _uses_quoting(file, dialect):
        return CsvDialect(delimiter="\t", quotes=False, skipped_lines=dialect.skipped_lines)
    return dialect


def _has_one_column(sample: str, usual: str, known: Callable[[str], bool], *, quotes: bool) -> bool:
    """Return whether the header has no delimiter, and no row has the file type's usual one."""

    def parse(delimiter: str) -> Iterator[list[str]]:
        options = _get_reader_options(delimiter, quotes)
        rows = filter(None, csv.reader(io.StringIO(sample, newline=""), **options))
        return itertools.dropwhile(lambda row: row[0].startswith("#"), rows)

    def splits_header(delimiter: str) -> bool:
        rows = list(parse(delimiter))
        if not rows or len(rows[0]) > 1:
            return bool(rows)
        for index, row in enumerate(rows[:MAX_TITLE_ROWS]):
            num_known = sum(map(known, row))
            if len(row) > 1 and num_known > known(rows[0][0]):
                # A text may have one name by chance, but then the other texts differ in width.
                widths = Counter(map(len, rows[index + 1 :]))
                return num_known > 1 or 2 * widths[len(row)] > widths.total()
        return False

    try:
        if any(len(row) > 1 for row in parse(usual)):
            return False
        return not any(map(splits_header, CSV_DELIMITERS))
    except csv.Error:
        return False


def _has_space_before_quote(sample: str, delimiter: str) -> bool:
    """Return whether spaces precede a quoted cell, in a line that is not a comment."""
    for match in re.finditer(f'{re.escape(delimiter)} +"', sample):
        line_start = sample.rfind("\n", 0, match.start()) + 1
        if line_start < match.start() and sample[line_start] != "#":
            return True
    return False


def _choose_delimiter(lines: list[str], known: Callable[[str], bool], *, quotes: bool) -> str:
    """Choose the delimiter that yields the most known column names, then the most uniform rows."""
    sample = "".join(lines)

    def score(delimiter: str) -> tuple[int, float]:
        if delimiter not in sample:
            return 0, 0.0
        try:
            rows = [
                row for row in csv.reader(lines, **_get_reader_options(delimiter, quotes)) if row
            ]
        except csv.Error:
            return 0, 0.0
        num_known = max((sum(map(known, row)) for row in rows[:MAX_TITLE_ROWS]), default=0)
        widths = Counter(len(row) for row in rows)
        widths.pop(1, None)
        return num_known, max(widths.values(), default=0) / max(1, len(rows))

    # A single-column header such as `text` matches every delimiter, so uniformity decides.
    scores = {candidate: score(candidate) for candidate in CSV_DELIMITERS}
    best = max(scores.values())
    if not best[1] and not best[0]:
        return ","
    return next(candidate for candidate in CSV_DELIMITERS if scores[candidate] == best)


def _get_reader_options(delimiter: str, quotes: bool) -> dict[str, Any]:
    quoting = csv.QUOTE_MINIMAL if quotes else csv.QUOTE_NONE
    return {"delimiter": delimiter, "quoting": quoting}


def _uses_quoting(file: TextFile, dialect: CsvDialect) -> bool:
    """Return whether the quotes in a tab-separated file enclose cells or are literal text.

    Spreadsheets quote cells, but many datasets do not and contain texts that start with a quote. In
    those files, some quote is never closed or a quoted span contains tabs.
    """
    try:
        return not any(
            "\t" in cell for _, cells in iter_delimited_rows(file, dialect) for cell in cells
        )
    except UserError:
        return False


def iter_delimited_rows(
    file: TextFile, dialect: CsvDialect, on_progress: Callable[[int], None] | None = None
) -> Iterator[DelimitedRow]:
    """Yield all rows of a delimited file, including the header and any lines above it.

    `on_progress` is called with the number of bytes read so far.

    Raises:
        UserError: A quote is not closed, or the file cannot be read.
    """
    with file.open(on_progress) as stream:
        for _ in range(dialect.skipped_lines):
            stream.readline()
        reader = csv.reader(
            stream,
            **_get_reader_options(dialect.delimiter, dialect.quotes),
            skipinitialspace=dialect.spaces,
            strict=True,
        )
        error: csv.Error | None = None
        max_rows = FIRST_CSV_BATCH_ROWS
        while error is None:
            rows, line, error = _next_rows(reader, max_rows)
            max_rows = CSV_BATCH_ROWS
            for start, cells in rows:
                if dialect.delimiter != "|" or not _MARKDOWN_RULE.fullmatch("".join(cells)):
                    has_bar = dialect.leading_bar and len(cells) > 1 and not cells[0].strip()
                    yield start + dialect.skipped_lines, cells[1:] if has_bar else cells
            if error is not None:
                location = f"{file.name}, line {line + dialect.skipped_lines:,}"
                raise UserError(f"{location}: {_describe_csv_error(error)}", _QUOTING_HINT)
            if not rows:
                return


def _next_rows(reader: Any, max_rows: int) -> tuple[list[DelimitedRow], int, csv.Error | None]:
    """Read the next batch of rows, and return it with the last line number and any parse error."""
    rows: list[DelimitedRow] = []
    line = 0
    previous_limit = csv.field_size_limit(MAX_CELL_CHARS)
    try:
        while len(rows) < max_rows:
            line = reader.line_num + 1
            cells = next(reader, None)
            if cells is None:
                break
            if cells:
                rows.append((line, cells))
    except csv.Error as error:
        return rows, line, error
    finally:
        csv.field_size_limit(previous_limit)  # The limit is global to the process.
    return rows, line, None


def _describe_csv_error(error: csv.Error) -> str:
    if "expected after" in str(error):
        return "unexpected text after a closing quote"
    if "limit" in str(error) or "end of data" in str(error):
        return "an opening quote is never closed"
    return f"cannot parse the row ({error})"
