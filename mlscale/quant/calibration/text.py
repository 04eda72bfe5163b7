"""Read calibration text from a file, the Hugging Face Hub or the built-in default."""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from mlscale.core.data.compression import COMPRESSED_SUFFIXES
from mlscale.core.data.hub import load_hub_split, parse_dataset_spec, sample_records
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.saved_datasets import is_saved_dataset
from mlscale.core.data.source import DataSource
from mlscale.core.data.tables import TABLE_SUFFIXES, InputTable
from mlscale.core.data.text_files import read_text_file
from mlscale.core.errors import UserError
from mlscale.quant.calibration.columns import DETECTED_COLUMNS, find_word_column, join_words
from mlscale.quant.calibration.conversations import (
    describe_rendering,
    iter_rendered_records,
    render_record,
)
from mlscale.quant.calibration.dataset_reader import (
    MAX_TEXT_CHARS,
    DatasetReader,
    mark_extent,
    name_text_roles,
)
from mlscale.quant.calibration.default_text import load_default_text
from mlscale.quant.calibration.spread import SpreadReader, iter_spread_indices, spread_items

TEXT_OPTION_HINT = "--text takes a file, hf:NAME or ids.npy"
MAX_RENDERED_RECORDS = 20_000
MAX_HUB_ROWS = 20_000
"""Number of leading rows read from a Hugging Face Hub dataset."""
INITIAL_CHARS_PER_TOKEN = 8
"""Initial guess of characters per token, used to tokenize only the start of a long text."""
MAX_CHARS_PER_TOKEN = 16
TEXT_SEPARATOR = "\n\n"
TOKENIZE_MARGIN_TOKENS = 16
"""Extra tokens to encode so that the last requested token is not from a truncated word."""


class CalibrationText(NamedTuple):
    """The part of a corpus that was read.

    Attributes:
        text: All of it, with blank lines between records and files.
        source: Its provenance.
        notes: Notes on how it was read.
        passages: Its records in the order of use. Plain text has passages only if it is spread.
        has_records: Whether the passages are the rows of a table.
    """

    text: str
    source: DataSource
    notes: tuple[str, ...] = ()
    passages: Sequence[str] = ()
    has_records: bool = False


def read_calibration_text(
    text: str,
    tokenizer: Any = None,
    num_tokens: int = 0,
    columns: ColumnSelection = DETECTED_COLUMNS,
    *,
    spread_length: int | None = None,
) -> CalibrationText:
    """Read the text that a `--text` value refers to.

    For a table, this is the content of its text columns, or its conversations, rendered with the
    chat template of `tokenizer`. Of a large corpus, only enough for `num_tokens` tokens is read:
    its beginning or, with `spread_length`, passages of at least that many tokens from all over it.

    Raises:
        UserError: The text is unreadable, binary or empty.
    """
    if not text:
        return CalibrationText(*load_default_text())
    max_chars = max(MAX_TEXT_CHARS, MAX_CHARS_PER_TOKEN * num_tokens)
    if text.startswith("hf:"):
        return _from_hub(text, columns, tokenizer, max_chars, is_spread=bool(spread_length))
    path = Path(text)
    try:
        files = _FileReader(DatasetReader(path, columns), tokenizer, max_chars, spread_length)
        characters, passages = files.read()
    except UserError as error:
        raise UserError(error.message, error.hint or TEXT_OPTION_HINT) from error
    if not characters.strip():
        raise UserError(f"{path} is empty", "provide a text file with a few thousand words")
    notes = [*files.reader.list_notes(), *files.notes]
    if files.spread is not None:
        is_complete = files.spread.is_complete
        notes += files.spread.list_notes()
    elif not (is_complete := len(characters) < max_chars):
        notes.append(f"{path}: only the first {max_chars:,} characters were read")
    source = files.reader.make_source(_hash(characters), "the text in UTF-8")
    source = mark_extent(source, is_complete=is_complete)
    return CalibrationText(
        characters, source, tuple(dict.fromkeys(notes)), passages, files.has_records
    )


def _take_texts(texts: Iterable[str], max_chars: int) -> list[str]:
    """Consume only the texts within the first `max_chars` characters of their concatenation."""
    parts = []
    length = -len(TEXT_SEPARATOR)
    for text in texts:
        parts.append(text)
        length += len(TEXT_SEPARATOR) + len(text)
        if length >= max_chars:
            break
    return parts


class _FileReader:
    """Reads the plain text files and tables of a dataset. See `read_calibration_text`."""

    def __init__(
        self, reader: DatasetReader, tokenizer: Any, max_chars: int, spread_length: int | None
    ) -> None:
        self.reader = reader
        self._tokenizer = tokenizer
        self._max_chars = max_chars
        self._passage_chars = INITIAL_CHARS_PER_TOKEN * (spread_length or 0)
        self.spread = None
        if spread_length:
            self.spread = SpreadReader(reader.shards, max_chars, MAX_RENDERED_RECORDS)
        self.notes: list[str] = []
        self.has_records = False

    def read(self) -> tuple[str, list[str]]:
        """Return the text, and its records or passages in the order of use."""
        passages: list[str] = []

        def read_shard(shard: Path) -> str:
            parts = self._read_file(shard)
            passages.extend(parts)
            return TEXT_SEPARATOR.join(parts)

        if self.spread is not None:
            return TEXT_SEPARATOR.join(map(read_shard, self.spread.shards)), spread_items(passages)
        texts = _take_texts(map(read_shard, self.reader.shards), self._max_chars)
        return TEXT_SEPARATOR.join(texts)[: self._max_chars], passages if self.has_records else []

    def _read_file(self, path: Path) -> list[str]:
        if not is_table_file(path):
            return self._read_plain_text(path)
        reader = self.reader
        records = {}
        try:
            with reader.open(
                path, max_bytes=self.spread.get_max_bytes(path) if self.spread else None
            ) as opened:
                if records := opened.find_records():
                    read = partial(self._iter_conversations, columns=records)
                    note = describe_rendering(records, opened, self._tokenizer)
                else:
                    columns = name_text_roles(reader.resolve_texts(opened))
                    read = partial(self._iter_texts, columns=columns)
                    names = " and ".join(f"column {name!r}" for name in columns.values())
                    note = f"reading text from {names}"
                if self.spread is None:
                    texts = _take_texts(read(opened.table), self._max_chars)
                else:
                    texts = self.spread.read_records(path, opened.table, read, len)
        except UserError:
            if records or reader.columns.text or ".json" not in path.suffixes:
                raise
            texts = self._read_plain_text(path)  # JSON is valid text for code models
            note = f"{path} is not a table with a text column, so it is read as plain text"
        else:
            self.has_records = True
        self.notes.append(note)
        return texts

    def _read_plain_text(self, path: Path) -> list[str]:
        if self.spread is None:
            text, notes = read_text_file(path, self._max_chars)
            passages = [text]
        else:
            passages, notes = self.spread.read_passages(path, self._passage_chars)
        self.notes += notes
        return passages

    def _iter_conversations(self, table: InputTable, columns: Mapping[str, str]) -> Iterator[str]:
        texts = iter_rendered_records(table, columns, self.reader, self._tokenizer)
        # `SpreadReader` applies this limit itself, and must see that it was reached
        return texts if self.spread else itertools.islice(texts, MAX_RENDERED_RECORDS)

    def _iter_texts(self, table: InputTable, columns: Mapping[str, str]) -> Iterator[str]:
        for _, cells in self.reader.iter_rows(table, columns, list(columns)):
            yield TEXT_SEPARATOR.join(map(str, cells.values()))


def is_table_file(path: Path) -> bool:
    """Return whether a file's extension indicates a table. Any other file is plain text."""
    if is_saved_dataset(path):
        return True
    suffixes = [
        suffix.lower() for suffix in path.suffixes if suffix.lower() not in COMPRESSED_SUFFIXES
    ]
    return bool(suffixes) and suffixes[-1] in TABLE_SUFFIXES - {".txt"}


def _from_hub(
    text: str, columns: ColumnSelection, tokenizer: Any, max_chars: int, *, is_spread: bool
) -> CalibrationText:
    dataset = parse_dataset_spec(text)
    name = dataset.repository
    try:
        split = load_hub_split(name, dataset.config, dataset.split or "train")
    except UserError as error:
        raise UserError(error.message, "pass a local file with --text FILE") from error
    names, sample = sample_records(split)
    columns, notes = columns.drop_missing(names, name)
    columns = columns.for_hub(text)
    records = columns.find_records(names, sample)
    if not records and dataset.column:  # hf:ID::SPLIT:COLUMN may name any column of the records
        records = DETECTED_COLUMNS.find_records(names, sample)
        records = records if dataset.column in records.values() else {}
    ordered = (split[index] for index in iter_spread_indices(len(split))) if is_spread else split
    rows = itertools.islice(ordered, MAX_HUB_ROWS)
    if records:
        used = list(records.values())
        cells = ({role: row[key] for role, key in records.items()} for row in rows)
        lines = (render_record(record, tokenizer, drops_nulls=True) for record in cells)
    else:
        used = list(columns.find_texts(names, name, sample))
        notes += columns.warn_about_texts(names, name, sample, used)
        if not used and (words := find_word_column(names, sample)):
            used = [words]
        texts = ([join_words(key, row[key]) for key in used] for row in rows)
        lines = (
            TEXT_SEPARATOR.join(part for part in parts if isinstance(part, str) and part.strip())
            for parts in texts
        )
    passages = _take_texts((line for line in lines if line.strip()), max_chars)
    characters = TEXT_SEPARATOR.join(passages)[:max_chars]
    if not characters:
        location = f" in column {used[0]!r}" if used else ""
        raise UserError(
            f"dataset {name} contains no text{location}",
            f"choose a column with --text-column: {', '.join(names)}",
        )
    source = DataSource(
        name=name,
        origin=f"hub {text.removeprefix('hf:')}",
        sha256=_hash(characters),
        hashed="the text in UTF-8",
    )
    if unused := ", ".join(repr(other) for other in names if other not in used):
        notes.append(f"{name}: reading {', '.join(map(repr, used))}; unused columns: {unused}")
    source = mark_extent(source, is_complete=len(characters) < max_chars)
    return CalibrationText(characters, source, tuple(notes), passages, has_records=True)


def describe_text_option(text: str) -> str:
    """Return the name of a `--text` value for use in messages."""
    return text or "the default text"


def tokenize_prefix(characters: str, tokenizer: Any, num_tokens: int) -> list[int]:
    """Return up to `num_tokens` leading token IDs of a text, without tokenizing all of it."""
    end = INITIAL_CHARS_PER_TOKEN * num_tokens
    while True:
        encoded = tokenizer(characters[:end], add_special_tokens=False, verbose=False)
        ids: list[int] = encoded["input_ids"]
        if end >= len(characters) or len(ids) >= num_tokens + TOKENIZE_MARGIN_TOKENS:
            return ids[:num_tokens]
        end *= 2


def get_special_token_ids(tokenizer: Any) -> tuple[list[int], list[int]]:
    """Return the special token IDs that a tokenizer adds before and after a text."""
    plain_ids = tokenizer("a", add_special_tokens=False)["input_ids"]
    full_ids = tokenizer("a")["input_ids"]
    for start in range(len(full_ids) - len(plain_ids) + 1):
        if full_ids[start : start + len(plain_ids)] == plain_ids:
            return full_ids[:start], full_ids[start + len(plain_ids) :]
    return [], []


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
