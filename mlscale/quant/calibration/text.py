"""Texts, from a file, the hub or the default prose, and how a tokenizer takes them in."""

from __future__ import annotations

import hashlib
import itertools
import platform
import re
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.core.data.hub import load_split, parse_set
from mlscale.core.data.source import Source
from mlscale.core.data.tables import SUFFIXES, open_table
from mlscale.core.data.text_files import PACKED
from mlscale.core.data.text_files import read_text as read_text_file
from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence


HINT = "--text takes a file, hf:NAME or ids.npy"
TEXTS = ("text", "content", "sentence", "document", "passage", "article", "body")
"""What columns of texts are called, the surest first."""
FIRST_ROWS = 100
"""So many rows tell which column has the texts where none is called so."""
HUB_ROWS = 20_000
"""So many rows of a set of the hub are taken, from the first on."""
FIRST_CHARACTERS = 8
"""So many characters a token are taken of a long text at first; more where that is too few."""
SPARE_TOKENS = 16
"""Tokens beyond those wanted, without which the last ones may be those of a word that was cut."""


def read_text(text: str) -> tuple[str, Source, tuple[str, ...]]:
    """Return the characters that a `--text` stands for, where they are from, and notes.

    Of a table that is its column of texts.

    Raises:
        UserError: It cannot be read, is not text, or is empty.
    """
    if not text:
        return *prose(), ()
    if text.startswith("hf:"):
        return *_from_hub(text), ()
    path = Path(text)
    try:
        characters, notes = _of_file(path)
    except UserError as error:
        raise UserError(error.message, error.hint or HINT) from error
    except UnicodeDecodeError:
        raise UserError(f"{path} is not text", HINT) from None
    if not characters.strip():
        raise UserError(f"{path} is empty", "give a file with some thousand words")
    return characters, _source(path.name, str(path), characters.encode()), notes


def _of_file(path: Path) -> tuple[str, tuple[str, ...]]:
    """Return a file's text, and what was assumed."""
    if not is_table(path):
        return read_text_file(path)
    try:
        return _column_of_texts(path)
    except UserError:
        if ".json" not in path.suffixes:
            raise
        characters, notes = read_text_file(path)  # for models of code, it is a text itself
        return characters, (*notes, f"{path} holds no table of texts: it is read as it stands")


def is_table(path: Path) -> bool:
    """Say whether a file's name is that of a table; plain text may have any other."""
    endings = [ending.lower() for ending in path.suffixes if ending.lower() not in PACKED]
    return bool(endings) and endings[-1] in SUFFIXES - {".txt"}


def _column_of_texts(path: Path) -> tuple[str, tuple[str, ...]]:
    """Return a table's texts, apart by an empty line, and which column they are from."""
    with open_table(path, known=TEXTS) as table:
        place = table.places({"text": TEXTS}).get("text")
        if place is None:
            place = _wordiest(row for _, row in itertools.islice(table.rows(), FIRST_ROWS))
        if place is None:
            raise table.error("no column of text", f"call it {TEXTS[0]}")
        texts = (str(row[place] or "") for _, row in table.rows())
        characters = "\n\n".join(one for one in texts if one.strip())
        return characters, (*table.notes, f"texts from the column {table.names[place]!r}")


def _wordiest(rows: Iterable[Sequence[Any]]) -> int | None:
    """Return the place of the column with the most words, None where none has several."""
    words: Counter[int] = Counter()
    for row in rows:
        for place, cell in enumerate(row):
            words[place] += len(cell.split()) - 1 if isinstance(cell, str) and cell.strip() else 0
    place, number = words.most_common(1)[0] if words else (0, 0)
    return place if number else None


def _from_hub(text: str) -> tuple[str, Source]:
    named = parse_set(text)
    name = named.repository
    try:
        split = load_split(name, named.config, named.split or "train")
    except UserError as error:
        raise UserError(error.message, "give a text with --text FILE") from error
    rows = itertools.islice(split, HUB_ROWS)
    lines = [_text_of(row, named.column) for row in rows]
    characters = "\n\n".join(line for line in lines if line.strip())
    if not characters:
        raise UserError(f"{name} has no text", "its rows have no column of text")
    return characters, _source(name, f"hub {text.removeprefix('hf:')}", characters.encode())


def _text_of(row: Mapping[str, Any], column: str | None) -> str:
    """Return the text of a row: that of the column named, else of `text`, else the first.

    Raises:
        UserError: The column named is not there, or has no text.
    """
    if column is not None and not isinstance(row.get(column, 0), str | None):
        raise UserError(f"no text in column {column!r}", f"columns: {', '.join(row)}")
    own = [value for value in row.values() if isinstance(value, str)]
    text = row.get(column or "text")
    return text if isinstance(text, str) else "" if column else next(iter(own), "")


def _source(name: str, origin: str, data: bytes) -> Source:
    return Source(
        name=name,
        origin=origin,
        version="",
        licence="",
        sha256=hashlib.sha256(data).hexdigest(),
        hashed="the text in UTF-8",
    )


def name_of(text: str) -> str:
    """Return what messages call a text."""
    return text or "the default text"


def first_ids(characters: str, tokenizer: Any, num_wanted: int) -> list[int]:
    """Return the first so many ids of a text, or all there are, without reading on for nothing."""
    end = FIRST_CHARACTERS * num_wanted
    while True:
        encoded = tokenizer(characters[:end], add_special_tokens=False, verbose=False)
        ids: list[int] = encoded["input_ids"]
        if end >= len(characters) or len(ids) >= num_wanted + SPARE_TOKENS:
            return ids[:num_wanted]
        end *= 2


def special_tokens(tokenizer: Any) -> tuple[list[int], list[int]]:
    """Return the ids that a tokenizer puts before and after a text."""
    bare = tokenizer("a", add_special_tokens=False)["input_ids"]
    dressed = tokenizer("a")["input_ids"]
    for start in range(len(dressed) - len(bare) + 1):
        if dressed[start : start + len(bare)] == bare:
            return dressed[:start], dressed[start + len(bare) :]
    return [], []


FEWEST_WORDS = 30
LEAST_LETTERS = 0.93
"""Share of letters and spaces below which a paragraph is no prose."""


def prose() -> tuple[str, Source]:
    """Return the text, paragraphs apart by an empty line, and where it is from.

    Raises:
        UserError: This Python came without its reference.
    """
    try:
        from pydoc_data.topics import topics
    except ImportError:
        raise UserError(
            "this Python came without pydoc_data, whose prose is the default text",
            "give a text with --text FILE",
        ) from None
    found = {text for page in topics.values() for text in paragraphs(page)}
    text = "\n\n".join(sorted(found, key=_hash))
    source = Source(
        name="prose of Python's own reference",
        origin="standard library, pydoc_data",
        version=platform.python_version(),
        licence="PSF-2.0",
        sha256=_hash(text),
        hashed="the text in UTF-8",
    )
    return text, source


def paragraphs(page: str) -> list[str]:
    """Return the paragraphs of a page that are prose, each on one line without its markup."""
    blocks = (" ".join(block.split()) for block in re.split(r"\n\s*\n", page))
    return [text for text in map(_without_marks, blocks) if _is_prose(text)]


def _without_marks(text: str) -> str:
    text = re.sub(r'"([^"]*)"', r"\1", text)
    return re.sub(r"\*(\w[^*]*)\*", r"\1", text)


def _is_prose(text: str) -> bool:
    if not text or not text[0].isupper() or not text.endswith("."):
        return False
    letters = sum(one.isalpha() or one == " " for one in text)
    return len(text.split()) >= FEWEST_WORDS and letters >= LEAST_LETTERS * len(text)


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
