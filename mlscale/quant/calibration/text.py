"""Read calibration text from a file, the Hugging Face Hub or the built-in default."""

from __future__ import annotations

import hashlib
import itertools
import platform
import re
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.core.data.hub import load_hub_split, parse_dataset_spec
from mlscale.core.data.source import DataSource
from mlscale.core.data.tables import TABLE_SUFFIXES, open_table
from mlscale.core.data.text_files import COMPRESSED_SUFFIXES
from mlscale.core.data.text_files import read_text_file as read_text_file
from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence


TEXT_OPTION_HINT = "--text takes a file, hf:NAME or ids.npy"
TEXT_COLUMN_NAMES = ("text", "content", "sentence", "document", "passage", "article", "body")
"""Recognized names of the text column, in order of preference."""
COLUMN_DETECTION_ROWS = 100
"""Number of rows inspected to find the text column if none has a recognized name."""
MAX_HUB_ROWS = 20_000
"""Number of leading rows read from a Hugging Face Hub dataset."""
INITIAL_CHARS_PER_TOKEN = 8
"""Initial guess of characters per token, used to tokenize only the start of a long text."""
TOKENIZE_MARGIN_TOKENS = 16
"""Extra tokens to encode so that the last requested token is not from a truncated word."""


def read_calibration_text(text: str) -> tuple[str, DataSource, tuple[str, ...]]:
    """Read the text that a `--text` value refers to, and return it with its source and notes.

    For a table, this is the content of its text column.

    Raises:
        UserError: The text is unreadable, binary or empty.
    """
    if not text:
        return *load_default_text(), ()
    if text.startswith("hf:"):
        return *_from_hub(text), ()
    path = Path(text)
    try:
        characters, notes = _read_file(path)
    except UserError as error:
        raise UserError(error.message, error.hint or TEXT_OPTION_HINT) from error
    except UnicodeDecodeError:
        raise UserError(f"{path} is not text (invalid encoding)", TEXT_OPTION_HINT) from None
    if not characters.strip():
        raise UserError(f"{path} is empty", "provide a text file with a few thousand words")
    return characters, _make_source(path.name, str(path), characters.encode()), notes


def _read_file(path: Path) -> tuple[str, tuple[str, ...]]:
    """Return the text of a plain or tabular file, and notes on any assumptions."""
    if not is_table_file(path):
        return read_text_file(path)
    try:
        return _read_text_column(path)
    except UserError:
        if ".json" not in path.suffixes:
            raise
        characters, notes = read_text_file(path)  # JSON is valid text for code models
        return characters, (
            *notes,
            f"{path} is not a table with a text column, so it is read as plain text",
        )


def is_table_file(path: Path) -> bool:
    """Return whether a file's extension indicates a table. Any other file is plain text."""
    suffixes = [
        suffix.lower() for suffix in path.suffixes if suffix.lower() not in COMPRESSED_SUFFIXES
    ]
    return bool(suffixes) and suffixes[-1] in TABLE_SUFFIXES - {".txt"}


def _read_text_column(path: Path) -> tuple[str, tuple[str, ...]]:
    """Return a table's text column joined by blank lines, and notes that name the column."""
    with open_table(path, known=TEXT_COLUMN_NAMES) as table:
        column = table.find_columns({"text": TEXT_COLUMN_NAMES}).get("text")
        if column is None:
            column = _find_wordiest_column(
                row for _, row in itertools.islice(table.rows(), COLUMN_DETECTION_ROWS)
            )
        if column is None:
            raise table.error("no text column found", f"name the column {TEXT_COLUMN_NAMES[0]!r}")
        texts = (str(row[column] or "") for _, row in table.rows())
        characters = "\n\n".join(text for text in texts if text.strip())
        return characters, (*table.notes, f"reading text from column {table.names[column]!r}")


def _find_wordiest_column(rows: Iterable[Sequence[Any]]) -> int | None:
    """Return the index of the column with the most words, or None if no cell has several."""
    words: Counter[int] = Counter()
    for row in rows:
        for column, cell in enumerate(row):
            words[column] += len(cell.split()) - 1 if isinstance(cell, str) and cell.strip() else 0
    column, num_words = words.most_common(1)[0] if words else (0, 0)
    return column if num_words else None


def _from_hub(text: str) -> tuple[str, DataSource]:
    dataset = parse_dataset_spec(text)
    name = dataset.repository
    try:
        split = load_hub_split(name, dataset.config, dataset.split or "train")
    except UserError as error:
        raise UserError(error.message, "pass a local file with --text FILE") from error
    rows = itertools.islice(split, MAX_HUB_ROWS)
    lines = [_get_row_text(row, dataset.column) for row in rows]
    characters = "\n\n".join(line for line in lines if line.strip())
    if not characters:
        raise UserError(f"dataset {name} contains no text", "choose a dataset with a text column")
    return characters, _make_source(name, f"hub {text.removeprefix('hf:')}", characters.encode())


def _get_row_text(row: Mapping[str, Any], column: str | None) -> str:
    """Return a row's text from `column`, or else from "text" or the first string field.

    Raises:
        UserError: The requested column is missing or does not contain text.
    """
    if column is not None and not isinstance(row.get(column, 0), str | None):
        raise UserError(f"no text in column {column!r}", f"available columns: {', '.join(row)}")
    strings = [value for value in row.values() if isinstance(value, str)]
    text = row.get(column or "text")
    return text if isinstance(text, str) else "" if column else next(iter(strings), "")


def _make_source(name: str, origin: str, data: bytes) -> DataSource:
    return DataSource(
        name=name,
        origin=origin,
        version="",
        licence="",
        sha256=hashlib.sha256(data).hexdigest(),
        hashed="the text in UTF-8",
    )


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


MIN_PARAGRAPH_WORDS = 30
MIN_PROSE_LETTER_FRACTION = 0.93
"""Minimum fraction of letters and spaces for a paragraph to count as prose."""


def load_default_text() -> tuple[str, DataSource]:
    """Return the default calibration text, prose from the Python reference, and its source.

    Raises:
        UserError: This Python installation does not include `pydoc_data`.
    """
    try:
        from pydoc_data.topics import topics
    except ImportError:
        raise UserError(
            "the default calibration text is unavailable: this Python installation has no "
            "pydoc_data",
            "pass a text file with --text FILE",
        ) from None
    unique_paragraphs = {
        text for page in topics.values() for text in extract_prose_paragraphs(page)
    }
    text = "\n\n".join(sorted(unique_paragraphs, key=_hash))
    source = DataSource(
        name="prose from the Python language reference",
        origin="standard library, pydoc_data",
        version=platform.python_version(),
        licence="PSF-2.0",
        sha256=_hash(text),
        hashed="the text in UTF-8",
    )
    return text, source


def extract_prose_paragraphs(page: str) -> list[str]:
    """Extract the prose paragraphs of a help page, each on one line and without markup."""
    blocks = (" ".join(block.split()) for block in re.split(r"\n\s*\n", page))
    return [text for text in map(_strip_markup, blocks) if _is_prose(text)]


def _strip_markup(text: str) -> str:
    text = re.sub(r'"([^"]*)"', r"\1", text)
    return re.sub(r"\*(\w[^*]*)\*", r"\1", text)


def _is_prose(text: str) -> bool:
    if not text or not text[0].isupper() or not text.endswith("."):
        return False
    letters = sum(char.isalpha() or char == " " for char in text)
    return len(text.split()) >= MIN_PARAGRAPH_WORDS and letters >= MIN_PROSE_LETTER_FRACTION * len(
        text
    )


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
