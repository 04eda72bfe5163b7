"""Reading of corpus text: plain text in blocks of whole lines, or one column of records.

`core.data` reads JSON Lines, tables and Hub datasets. JSON Lines files are not opened as tables,
because workers split them by byte offset and do not need the full column list. Column name matching
and the handling of empty cells are the same for all formats. The texts of several comma-separated
columns are joined with a blank line.
"""

from __future__ import annotations

import contextlib
import itertools
from codecs import BOM_UTF8
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from mlscale.core.data.corpus.config import TextReadOptions
from mlscale.core.data.hub import parse_dataset_spec
from mlscale.core.data.hub_errors import translate_hub_errors
from mlscale.core.data.json_records import iter_json_lines
from mlscale.core.data.labeled.column_names import match_column, split_column_names
from mlscale.core.data.labeled.column_tables import open_column_table
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.numbers import is_nan
from mlscale.core.data.saved_datasets import check_not_tokenized
from mlscale.core.data.tables import InputTable, open_table
from mlscale.core.data.text_files import DecodeErrorMode, TextFile
from mlscale.core.errors import UserError, find_closest_match
from mlscale.core.system.encodings import UTF8_ENCODINGS

READ_CHUNK_BYTES = 1 << 20
DEFAULT_TEXT_COLUMN = "text"
PAIR_SEPARATOR = "\n\n"


def iter_utf8_chunks(
    file: TextFile, on_progress: Callable[[int], None], *, convert_cr: bool = True
) -> Iterator[bytes]:
    """Yield a file's text as UTF-8 chunks with arbitrary boundaries.

    With `convert_cr`, bare carriage returns (classic Mac line endings) are converted to newlines.
    `on_progress` receives the number of file bytes read.

    Raises:
        UserError: The file cannot be read, decompressed or decoded.
    """
    chunks = _iter_raw_chunks(file, on_progress)
    first = next(chunks, b"")
    has_cr_newlines = not file.begin and b"\r" in first[:-1] and b"\n" not in first
    for chunk in itertools.chain([first], chunks):
        yield chunk.replace(b"\r", b"\n") if has_cr_newlines and convert_cr else chunk


def _iter_raw_chunks(file: TextFile, on_progress: Callable[[int], None]) -> Iterator[bytes]:
    if file.encoding in UTF8_ENCODINGS:
        with file.open_bytes(on_progress) as stream:
            while chunk := stream.read(READ_CHUNK_BYTES):
                yield chunk
        return
    with file.open(on_progress) as text:
        while part := text.read(READ_CHUNK_BYTES):
            yield part.encode()


def iter_line_blocks(chunks: Iterable[bytes], rules: TextReadOptions, name: str) -> Iterator[str]:
    """Decode a byte stream into blocks of whole lines; `name` identifies it in errors.

    Raises:
        UserError: The stream is binary, is not valid UTF-8, or has an overlong line.
    """
    buffer = b""
    position = 0
    num_lines = 0
    for chunk in chunks:
        if not position and not buffer and chunk.startswith(BOM_UTF8):
            chunk = chunk.removeprefix(BOM_UTF8)
            position = len(BOM_UTF8)
        _check_binary(chunk, position + len(buffer), name)
        buffer += chunk
        split = buffer.rfind(b"\n") + 1
        if not split and len(buffer) > rules.max_line_bytes:
            split = _find_long_line_split(buffer, rules, name, num_lines)
        block = buffer[:split]
        buffer = buffer[split:]
        if block:
            _check_line_lengths(block, rules, name, num_lines)
            yield _decode_block(block, rules, name, num_lines)
            position += len(block)
            # NumPy counts several times faster than `bytes.count`.
            num_lines += int(np.count_nonzero(np.frombuffer(block, np.uint8) == ord("\n")))
    if buffer:
        _check_line_lengths(buffer, rules, name, num_lines)
        yield _decode_block(buffer, rules, name, num_lines)


def _check_line_lengths(block: bytes, rules: TextReadOptions, name: str, num_lines: int) -> None:
    if rules.long_lines == "cut" or len(block) <= rules.max_line_bytes:
        return
    for index, line in enumerate(block.split(b"\n")):
        if len(line) > rules.max_line_bytes:
            raise _make_long_line_error(rules, name, num_lines + index + 1)


def _make_long_line_error(rules: TextReadOptions, name: str, line_number: int) -> UserError:
    return UserError(
        f"{name}: line {line_number:,} is longer than {rules.max_line_bytes:,} bytes",
        "check that the file is text; use --long-lines cut to split long lines, or raise "
        "--max-line-bytes",
    )


def _find_long_line_split(line: bytes, rules: TextReadOptions, name: str, num_lines: int) -> int:
    """Find where to split an overlong line: after its last space, or at a character boundary.

    Raises:
        UserError: Splitting long lines is disabled.
    """
    if rules.long_lines != "cut":
        raise _make_long_line_error(rules, name, num_lines + 1)
    split = line.rfind(b" ") + 1
    if split:
        return split
    split = len(line)
    while split > 1 and line[split - 1] & 0xC0 == 0x80:  # UTF-8 continuation byte
        split -= 1
    return split - 1 or len(line)


def _check_binary(chunk: bytes, position: int, name: str) -> None:
    index = chunk.find(b"\0")
    if index >= 0:
        raise UserError(
            f"{name} is a binary file: byte {position + index:,} is NUL",
            "expected a text file",
        )


def _decode_block(block: bytes, rules: TextReadOptions, name: str, num_lines: int) -> str:
    try:
        return block.decode(errors=rules.errors)
    except UnicodeDecodeError as error:
        line_number = num_lines + block.count(b"\n", 0, error.start) + 1
        raise UserError(
            f"{name}, line {line_number:,}: invalid UTF-8",
            "correct that line, or use --errors replace to substitute U+FFFD",
        ) from None


def iter_jsonl_texts(
    file: TextFile, column: str, on_progress: Callable[[int], None], *, keep_empty: bool = False
) -> Iterator[str]:
    """Yield a column (matched case-insensitively) of a JSON Lines file, skipping empty values.

    With `keep_empty`, an empty or null value is yielded as "" instead.

    Raises:
        UserError: A line is not a JSON object, or has no text in that column.
    """
    texts = _iter_column(iter_json_lines(file, on_progress), column, f"{file.name}, line")
    return texts if keep_empty else filter(None, texts)


def iter_table_texts(
    path: Path,
    column: str,
    errors: DecodeErrorMode,
    on_progress: Callable[[int], None],
    *,
    keep_empty: bool = False,
) -> Iterator[str]:
    """Yield a column of a CSV, TSV, JSON, Parquet, Arrow or Excel table, skipping empty cells.

    The column name is matched case-insensitively. `on_progress` receives the number of bytes read.
    With `keep_empty`, an empty cell is yielded as "" instead.

    Raises:
        UserError: The table cannot be read, or has no such text column.
    """
    with open_text_table(path, column, errors) as table:
        keys = match_text_columns(column, table.names)
        if missing := [key for key in keys if key not in table.names]:
            _, first_row = next(table.rows(), (0, ()))
            if not any(isinstance(cell, str) for cell in first_row):
                check_not_tokenized(str(path), table.names)
            raise _make_missing_column_error(str(path), missing[0], filter(None, table.names))
        has_types = not table.first_line  # JSON and Parquet are typed and have no header
        for line, cells in table.rows(list(map(table.names.index, keys)), on_progress):
            text = ""
            for key, cell in zip(keys, cells, strict=True):
                if cell is None or cell == "" or is_nan(cell):
                    continue
                if has_types and not isinstance(cell, str):
                    check_not_tokenized(str(path), [key])
                    raise table.error(
                        f"column {key!r} contains {cell!r:.20}; expected text",
                        _suggest_unnesting(key, cell),
                        line=line,
                    )
                text = f"{text}{PAIR_SEPARATOR}{cell}" if text else str(cell)
            if text or keep_empty:
                yield _replace_lone_surrogates(text)


@contextlib.contextmanager
def open_text_table(path: Path, column: str, errors: DecodeErrorMode) -> Iterator[InputTable]:
    """Open a table to read `column`, which is a number if the table has no header."""
    if column.replace(",", "").isdecimal():
        with open_column_table(path, ColumnSelection(column), errors=errors) as opened:
            yield opened.table
    else:
        with open_table(path, known=(column, *column.split(",")), errors=errors) as table:
            yield table


def match_text_columns(column: str, names: Sequence[str]) -> list[str]:
    """Return the columns that a value of `--text-column` names, or the name if one is missing."""
    requested = split_column_names(column, names)
    return list(dict.fromkeys(match_column((name,), names) or name for name in requested))


def iter_hub_texts(spec: str, column: str) -> Iterator[str]:
    """Stream the texts of a Hub dataset given as `hf:OWNER/NAME[:CONFIG][:SPLIT[:COLUMN]]`.

    `column` is used if the spec does not name one.

    Raises:
        UserError: The dataset is unavailable, or has no such text column.
    """
    import datasets  # type: ignore[import-untyped]

    dataset = parse_dataset_spec(spec)
    with translate_hub_errors(dataset.repository, "pass a local file or directory instead"):
        rows = datasets.load_dataset(
            dataset.repository, dataset.config, split=dataset.split or "train", streaming=True
        )
        texts = _iter_column(enumerate(rows, 1), dataset.column or column, f"{spec}, row")
        yield from filter(None, texts)


def _iter_column(
    records: Iterable[tuple[int, Mapping[str, Any]]], column: str, where: str
) -> Iterator[str]:
    key = column
    for number, record in records:
        if isinstance(text := record.get(key), str):
            yield _replace_lone_surrogates(text)
            continue
        record = {name: None if is_nan(cell) else cell for name, cell in record.items()}
        keys = match_text_columns(column, list(record))
        key = keys[0] if len(keys) == 1 else column
        if invalid := [name for name in keys if not isinstance(record.get(name, 0), str | None)]:
            if not any(isinstance(value, str) for value in record.values()):
                check_not_tokenized(f"{where} {number:,}", record)
            raise _make_missing_column_error(
                f"{where} {number:,}", invalid[0], record, record.get(invalid[0])
            )
        yield _replace_lone_surrogates(PAIR_SEPARATOR.join(filter(None, map(record.get, keys))))


def _replace_lone_surrogates(text: str) -> str:
    """Replace lone surrogates, which JSON escapes can encode, with U+FFFD."""
    if text.isascii():
        return text
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def _suggest_unnesting(column: str, cell: Any) -> str | None:
    """Show how to get a column of strings from a list or an object, such as ELI5's `answers`."""
    if not isinstance(cell, list | dict):
        return None
    field = f"{column}.FIELD" if isinstance(cell, dict) else column
    return (
        "lists and nested fields are not read; save dataset.flatten() with the datasets library, "
        f"and for a list, add .map(lambda row: {{{field!r}: ' '.join(row[{field!r}])}})"
    )


def _make_missing_column_error(
    where: str, column: str, columns: Iterable[Any], cell: Any = None
) -> UserError:
    names = [str(name) for name in columns]
    is_nested_field = column not in names and column.partition(".")[0] in names
    if hint := _suggest_unnesting(column, [] if is_nested_field else cell):
        return UserError(
            f"{where} has no text in column {column!r}",
            f"{hint}; or choose one with --text-column; available columns: {', '.join(names)}",
        )
    close = find_closest_match(column, names)
    return UserError(
        f"{where} has no text in column {column!r}",
        (f"did you mean {close!r}? " if close and close != column else "")
        + f"choose one with --text-column; available columns: {', '.join(names)}",
    )
