"""A single reader for user-supplied tables: CSV, TSV, JSON, JSON Lines, Parquet, Arrow and Excel.

The reader tolerates what editors and spreadsheets produce: a byte order mark; comma,
semicolon, tab or pipe delimiters; quoting; titles above the header; and trailing empty rows and
columns. It either returns the rows that a clean file would give, or raises an error with the line
number and the cause. Rows are streamed.

    with open_table(path, known=("text", "label")) as table:
        index = table.find_columns({"text": ("text", "sentence")})["text"]
        for line, cells in table.rows():
            ...
            raise table.error("missing text", line=line)
"""

from __future__ import annotations

import contextlib
import difflib
import itertools
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from mlscale.core.data import binary_tables, json_records
from mlscale.core.data.compression import COMPRESSED_SUFFIXES
from mlscale.core.data.delimited import CsvDialect, detect_dialect, iter_delimited_rows
from mlscale.core.data.header import find_header, fit_rows_to_header, normalize_column_name
from mlscale.core.data.json_blocks import find_json_keys
from mlscale.core.data.json_records import RecordFlattener
from mlscale.core.data.numbers import (
    DecimalSeparator,
    detect_decimal_separator,
    may_have_decimal_comma,
    parse_number,
)
from mlscale.core.data.saved_datasets import is_saved_dataset, list_saved_shards, select_saved_split
from mlscale.core.data.text_files import (
    DecodeErrorMode,
    TextFile,
    detect_text_file,
    ensure_regular_file,
)
from mlscale.core.errors import UserError

ProgressCallback = Callable[[int], None]
"""Receives the number of bytes read so far, counted before decompression."""
TableRow = tuple[int, "Sequence[Any]"]
"""The number of a row (line, workbook row or JSON array entry), and one cell per column.

Cells of delimited files are strings with their whitespace intact. Other formats keep their native
types. None marks an absent cell, such as a missing key or the end of a short row.
"""
TABLE_SUFFIXES = frozenset(
    (".csv", ".tsv", ".tab", ".txt", ".md", ".json", ".jsonl", ".ndjson", ".parquet", ".xlsx")
) | {".arrow"}
HEADER_SEARCH_ROWS = 30
"""Number of leading rows that are searched for the header."""
INFERENCE_SAMPLE_ROWS = 1_000
"""Number of rows used to infer the decimal separator and the columns of a JSON table.

Later JSON records are scanned only if an expected column is missing from the sample.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class InputTable:
    """An open table whose header has been parsed and whose rows are read lazily.

    Args:
        name: File name to use in error messages.
        unit: What error messages call a row: "line", "row" or "entry".
        names: Column names with surrounding whitespace stripped. An unnamed column, such as a
            pandas index, has the name "".
        preamble: Titles and comments above the header.
        notes: Assumptions made while reading, to be shown to the user.
        decimal: Decimal separator.
        text: Path and encoding of a text file, or None for binary formats.
        dialect: Delimiter and quoting rules, or None if the file is not delimited text.
        first_line: Line number of the first data row, or 0 if there is none.
    """

    name: str
    unit: str
    names: tuple[str, ...]
    preamble: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    decimal: DecimalSeparator = "."
    text: TextFile | None = None
    dialect: CsvDialect | None = None
    first_line: int = 0
    _rows: Callable[[Sequence[int] | None, ProgressCallback | None], Iterator[TableRow]] = field(
        repr=False
    )

    @property
    def stem(self) -> str:
        """The file name without its directory and its table and compression extensions."""
        stem = Path(self.name)
        while stem.suffix.lower() in COMPRESSED_SUFFIXES | TABLE_SUFFIXES:
            stem = stem.with_suffix("")
        return stem.name

    @property
    def is_json_lines(self) -> bool:
        """Whether each row is a line with a JSON object."""
        return self.text is not None and self.dialect is None and self.unit == "line"

    @property
    def is_columnar(self) -> bool:
        """Whether this is Parquet or Arrow data, whose nested objects all have the same keys."""
        return self.text is None and not self.first_line

    def rows(
        self,
        column_indices: Sequence[int] | None = None,
        on_progress: ProgressCallback | None = None,
    ) -> Iterator[TableRow]:
        """Yield the non-empty data rows. Each call reads the file from the start.

        Args:
            column_indices: Indices of the columns to return, in order. Default: all columns. Other
                columns
                of a Parquet file are not read.
            on_progress: Callback that receives the number of bytes read so far.

        Raises:
            UserError: A row cannot be parsed or has more cells than the header.
        """
        return self._rows(column_indices, on_progress)

    def parse_number(self, cell: Any, description: str, line: int) -> float | None:
        """Parse a cell as a number, or return None for a missing value such as `-` or `NaN`.

        `description` and `line` identify the cell in the error message.

        Raises:
            UserError: The cell is not a number.
        """
        try:
            return parse_number(cell, self.decimal)
        except ValueError as error:
            raise self.error(f"{description} {cell!r} {error}", line=line) from None

    def find_columns(self, aliases: Mapping[str, Collection[str]]) -> dict[str, int]:
        """Map each key to the index of the column that matches one of its accepted names.

        Matching ignores case and spacing. Keys without a matching column are omitted.
        """
        normalized = [normalize_column_name(name) for name in self.names]
        candidates = {
            key: [normalize_column_name(name) for name in names] for key, names in aliases.items()
        }
        indices = {
            key: next((normalized.index(name) for name in names if name in normalized), None)
            for key, names in candidates.items()
        }
        return {key: index for key, index in indices.items() if index is not None}

    def reject_misspelled_columns(self, columns: Iterable[str], wanted: Iterable[str]) -> None:
        """Raise an error if an unrecognized column looks like a misspelling of a missing one.

        Args:
            columns: Names of the unrecognized columns.
            wanted: Names of the expected columns that are missing.

        Raises:
            UserError: A column name is a close match of a missing name.
        """
        missing = list(wanted)
        for name in columns:
            for close in difflib.get_close_matches(
                normalize_column_name(name), missing, n=1, cutoff=0.75
            ):
                hint = f"rename it to {close!r}, or remove it if it is unrelated"
                raise self.error(f"unknown column {name!r} looks like {close!r}", hint)

    @contextlib.contextmanager
    def errors_at(self, line: int) -> Iterator[None]:
        """Prefix any `UserError` raised in the block with the file name and line number."""
        try:
            yield
        except UserError as error:
            raise self.error(error.message, error.hint, line=line) from None

    def error(self, message: str, hint: str | None = None, *, line: int | None = None) -> UserError:
        """Create a `UserError` of the form `NAME, line N: message`. The line is optional."""
        location = self.name if line is None else f"{self.name}, {self.unit} {line:,}"
        return UserError(f"{location}: {message}", hint)


@contextlib.contextmanager
def open_table(
    path: Path,
    *,
    known: Collection[str] = (),
    names: Sequence[str] | None = None,
    quotes: bool = True,
    flatten: RecordFlattener | None = None,
    errors: DecodeErrorMode = "strict",
    max_scanned_bytes: int | None = None,
) -> Iterator[InputTable]:
    """Open a table in any supported format. The path `-` reads standard input.

    Args:
        path: Path to the file, which may be compressed, or a directory written by `save_to_disk`.
        known: Expected column names, matched ignoring case and spacing. The row with the most
            matches is the header, regardless of what precedes it.
        names: Column names for a file that has no header.
        quotes: Pass False if quotes are literal text, as in GLUE's files.
        flatten: Converter from a non-tabular JSON object to records.
        errors: Pass "replace" to decode invalid bytes as U+FFFD.
        max_scanned_bytes: Check the encoding and detect the keys of JSON records in this many
            leading bytes, for callers that read only the first rows. Default: the whole file.

    Raises:
        UserError: The file cannot be read or is not a table.
    """
    normalized = frozenset(map(normalize_column_name, known))
    with ensure_regular_file(path) as (file, name):
        if is_saved_dataset(file):
            split, notes = select_saved_split(file)
            yield replace(_open_arrow_table(list_saved_shards(split), str(split)), notes=notes)
        elif file.is_file() and (file.suffix.lower() == ".arrow" or binary_tables.is_arrow(file)):
            yield _open_arrow_table([file], name)
        elif file.is_file() and binary_tables.is_parquet(file):
            yield _open_parquet_table(file, name)
        elif file.is_file() and binary_tables.is_workbook(file, name):
            sheet = InputTable(
                name=name,
                unit="row",
                names=(),
                _rows=lambda _indices, _on_progress: binary_tables.iter_workbook_rows(file, name),
            )
            yield _apply_header(sheet, normalized, names)
        else:
            if file.suffix.lower() == ".parquet":
                raise UserError(
                    f"{name} is not a valid Parquet file", "check that the download is complete"
                )
            text = detect_text_file(file, name, errors, max_scanned_bytes)
            if json_records.is_json(text):
                yield _open_json_table(text, normalized, flatten, max_scanned_bytes)
            else:
                yield _open_delimited_table(text, normalized, names, quotes=quotes)


def _open_parquet_table(path: Path, name: str) -> InputTable:
    names = binary_tables.read_parquet_column_names(path, name)

    def rows(
        indices: Sequence[int] | None, on_progress: ProgressCallback | None
    ) -> Iterator[TableRow]:
        chosen = None if indices is None else [names[index] for index in indices]
        return binary_tables.iter_parquet_rows(path, name, chosen, on_progress)

    return InputTable(name=name, unit="row", names=names, _rows=rows)


def _open_arrow_table(shards: Sequence[Path], name: str) -> InputTable:
    names = tuple(binary_tables.read_arrow_schema(shards[0]).names)

    def rows(
        indices: Sequence[int] | None, on_progress: ProgressCallback | None
    ) -> Iterator[TableRow]:
        chosen = names if indices is None else [names[index] for index in indices]
        return binary_tables.iter_arrow_rows(shards, chosen, on_progress)

    return InputTable(name=name, unit="row", names=names, _rows=rows)


def _open_json_table(
    text: TextFile, known: frozenset[str], flatten: RecordFlattener | None, max_bytes: int | None
) -> InputTable:
    position = deque([0], maxlen=1)
    unit, records = json_records.read_json_records(text, flatten, position.append)
    sample = itertools.islice(records, INFERENCE_SAMPLE_ROWS)
    columns = dict.fromkeys(key for _, record in sample for key in record)
    if not known or not known <= set(
        map(normalize_column_name, columns)
    ):  # A column may first appear later.
        if max_bytes is not None:
            records = itertools.takewhile(lambda _: position[0] <= max_bytes, records)
        keys = find_json_keys(text) if unit == "line" and max_bytes is None else None
        columns |= dict.fromkeys(keys or (key for _, record in records for key in record))
    if not columns:
        raise UserError(f"{text.name} is empty")
    names = tuple(columns)

    def rows(
        indices: Sequence[int] | None, on_progress: ProgressCallback | None
    ) -> Iterator[TableRow]:
        keys = names if indices is None else [names[index] for index in indices]
        for number, record in json_records.read_json_records(text, flatten, on_progress)[1]:
            yield number, [record.get(key) for key in keys]

    return InputTable(
        name=text.name, unit=unit, names=names, notes=text.notes, text=text, _rows=rows
    )


def _open_delimited_table(
    text: TextFile, known: frozenset[str], names: Sequence[str] | None, *, quotes: bool
) -> InputTable:
    dialect = detect_dialect(
        text,
        lambda cell: normalize_column_name(cell) in known,
        quotes=quotes,
        has_header=names is None,
    )
    raw_table = InputTable(
        name=text.name,
        unit="line",
        names=(),
        notes=text.notes,
        text=text,
        dialect=dialect,
        _rows=lambda _indices, on_progress: iter_delimited_rows(text, dialect, on_progress),
    )
    return _apply_header(raw_table, known, names)


def _apply_header(
    raw_table: InputTable, known: frozenset[str], names: Sequence[str] | None
) -> InputTable:
    """Return the table with column names from its detected header, or from `names` if given."""
    above: tuple[int, tuple[str, ...]] = 0, ()
    first: list[TableRow] = []
    if names is None:
        first = list(itertools.islice(raw_table.rows(), HEADER_SEARCH_ROWS))
        header = find_header(first, lambda cell: normalize_column_name(cell) in known)
        if header is None:
            raise UserError(f"{raw_table.name} is empty")
        names = header.names
        above = (header.num_rows, header.preamble)
    num_above, preamble = above

    def rows(
        indices: Sequence[int] | None, on_progress: ProgressCallback | None
    ) -> Iterator[TableRow]:
        data_rows = itertools.islice(raw_table.rows(on_progress=on_progress), num_above, None)
        padded = fit_rows_to_header(
            data_rows, len(names), lambda line: f"{raw_table.name}, {raw_table.unit} {line:,}"
        )
        if indices is None:
            return padded
        return ((line, [cells[index] for index in indices]) for line, cells in padded)

    sample = first[num_above : num_above + 1]
    if not sample or _must_parse_sample(raw_table, first_line=sample[0][0]):
        stop = num_above + INFERENCE_SAMPLE_ROWS
        sample = list(itertools.islice(raw_table.rows(), num_above, stop))
    cells = (cell for _, row in sample for cell in row if isinstance(cell, str))
    semicolons = raw_table.dialect is not None and raw_table.dialect.delimiter == ";"
    return replace(
        raw_table,
        names=tuple(names),
        preamble=preamble,
        decimal=detect_decimal_separator(cells, semicolons=semicolons),
        first_line=sample[0][0] if sample else 0,
        _rows=rows,
    )


def _must_parse_sample(table: InputTable, first_line: int) -> bool:
    """Return whether the first rows could have a quote or a decimal comma, by their raw text.

    Parsing them takes longer than Arrow takes for a whole training log.
    """
    if table.text is None or table.dialect is None or table.dialect.delimiter not in ",\t":
        return True
    with table.text.open() as stream:
        lines = filter(str.strip, itertools.islice(stream, first_line - 1, None))
        text = "".join(itertools.islice(lines, INFERENCE_SAMPLE_ROWS))
    return '"' in text or may_have_decimal_comma(text.replace(table.dialect.delimiter, "\n"))
