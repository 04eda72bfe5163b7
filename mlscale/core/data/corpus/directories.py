"""Selection of the files to read from a corpus directory, with a note on the skipped ones."""

from __future__ import annotations

import json
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from mlscale.core.data.compression import COMPRESSED_SUFFIXES
from mlscale.core.data.corpus.formats import (
    DELIMITED_SUFFIXES,
    SAMPLE_CHARS,
    TEXT_SUFFIXES,
    get_content_suffix,
    is_binary_table,
    is_json_sample,
)
from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.json_records import JSON_CHUNK_CHARS
from mlscale.core.data.saved_datasets import is_saved_dataset, list_saved_shards, select_saved_split
from mlscale.core.data.tables import open_table
from mlscale.core.data.text_files import open_bytes
from mlscale.core.errors import UserError
from mlscale.core.inputs import track_input, track_inputs
from mlscale.core.report.numbers import format_count

DIRECTORY_TEXT_SUFFIXES = TEXT_SUFFIXES | {".jsonl", ".ndjson", ".parquet", ".arrow"}
"""Suffixes read from directories; other tables usually hold config or labels, not text."""
NAMED_ONLY_SUFFIXES = DELIMITED_SUFFIXES | {".xlsx", ".xls"}
MAX_LISTED_FILES = 3


@dataclass(slots=True)
class CorpusListing:
    """The files of one corpus argument.

    Attributes:
        files: The files to read, in order.
        notes: Messages about skipped files and splits.
    """

    files: list[Path] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def list_corpus_files(path: Path, column: str, *, held_out: bool = False) -> CorpusListing:
    """List the files of a corpus argument, and record them as inputs of the run.

    Args:
        path: A file, a directory of files, or a directory written by `save_to_disk`.
        column: Name of the text column, by which JSON Lines files with other names are recognized.
        held_out: Select the validation split of a `DatasetDict` instead of its training split.

    Raises:
        UserError: The path does not exist or contains no text files.
    """
    if path.is_file():
        track_input(path)
        return CorpusListing([path])
    if not path.is_dir():
        raise UserError(
            f"corpus not found: {path}",
            "pass files, directories or hf:NAME, or omit the corpus to use the docstrings of "
            "installed packages",
        )
    if not is_saved_dataset(path):
        return _list_directory(path, column, held_out=held_out)
    split, notes = select_saved_split(path, held_out=held_out)
    shards = list_saved_shards(split)
    track_inputs(shards)  # not the directory, to which `Dataset.map` adds cache files
    return CorpusListing(shards, list(notes))


def _list_directory(root: Path, column: str, *, held_out: bool) -> CorpusListing:
    entries = _walk(root)
    roles = {name: _classify(root / name, name, column) for name in entries}
    # Files without a suffix, such as LICENSE, are read only if there is nothing else.
    wanted = "read" if "read" in roles.values() else "fallback"
    selected = [root / name for name in entries if roles[name] == wanted]
    skipped = [name for name in entries if roles[name] != wanted]
    if not selected:
        raise UserError(
            f"{root} has no text files" + f", only {describe_files(skipped)}" * bool(skipped),
            f"expected {', '.join(sorted(DIRECTORY_TEXT_SUFFIXES))}, or JSON Lines with the "
            f"column {column!r}; pass other tables by name, and extract archives",
        )
    listing = CorpusListing()
    has_other_suffixes = False
    for path in selected:
        if path.is_dir():
            dataset = list_corpus_files(path, column, held_out=held_out)
            listing.files += dataset.files
            listing.notes += dataset.notes
        else:
            listing.files.append(path)
            suffixes = (suffix.lower() for suffix in path.suffixes[-2:])
            has_other_suffixes |= DIRECTORY_TEXT_SUFFIXES.isdisjoint(suffixes)
    track_input(root, () if has_other_suffixes else DIRECTORY_TEXT_SUFFIXES)
    if skipped:
        has_tables = any(get_content_suffix(root / name) in NAMED_ONLY_SUFFIXES for name in skipped)
        listing.notes.append(
            f"{root}: skipped {describe_files(skipped)}"
            + "; CSV, TSV and Excel tables are read only if passed by name" * has_tables
        )
    return listing


def _walk(root: Path) -> list[str]:
    """Return the sorted relative names of the files, and of the directories that are not entered.

    Those are saved datasets, symbolic links and unreadable directories.
    """
    paths: list[Path] = []
    for parent, subdirectories, files in os.walk(root):
        paths += [Path(parent, name) for name in files]
        for name in list(subdirectories):
            directory = Path(parent, name)
            is_readable = os.access(directory, os.R_OK | os.X_OK)
            if not is_readable or directory.is_symlink() or is_saved_dataset(directory):
                paths.append(directory)
                subdirectories.remove(name)
    return sorted(path.relative_to(root).as_posix() for path in paths)


def _is_hidden(name: str) -> bool:
    return name.startswith(".") or "/." in name


def _classify(path: Path, name: str, column: str) -> Literal["read", "fallback", "skip"]:
    """Decide from its name, or else from its content, whether to read a directory entry."""
    if _is_hidden(name):
        return "skip"
    if not path.is_file():
        return "read" if os.access(path, os.X_OK) and is_saved_dataset(path) else "skip"
    suffix, has_compressed_name = (
        get_content_suffix(path),
        path.suffix.lower() in COMPRESSED_SUFFIXES,
    )
    if suffix in DIRECTORY_TEXT_SUFFIXES or (suffix == ".json" and has_compressed_name):  # as in C4
        return "read"
    if suffix in NAMED_ONLY_SUFFIXES:
        return "skip"
    try:
        if is_binary_table(path):
            with open_table(path, known=(column,)) as table:
                return "read" if table.find_columns({column: (column,)}) else "skip"
        with open_bytes(path) as stream:
            head = stream.read(SAMPLE_CHARS)
            if head.lstrip(b"\xef\xbb\xbf \t\r\n").startswith(b"{"):
                head += stream.read(JSON_CHUNK_CHARS)  # to include all of the first record
    except UserError:  # an archive, or an unreadable file
        return "skip"
    text = head.decode("utf-8-sig", "replace")
    if is_json_sample(text[:SAMPLE_CHARS]):
        return "read" if _starts_with_text_record(text, column) else "skip"
    has_format_suffix = suffix[1:].isalpha()  # unlike wiki_00 or news.en-00001-of-00100
    if b"\0" in head or has_format_suffix:
        return "skip"
    return "read" if has_compressed_name else "fallback"


def _starts_with_text_record(text: str, column: str) -> bool:
    """Return whether the first line is a JSON object with text in the given column."""
    try:
        record = json.loads(text.lstrip().partition("\n")[0])
    except (ValueError, RecursionError):
        return False
    return isinstance(record, dict) and any(
        normalize_column_name(key) == normalize_column_name(column)
        and isinstance(value, str | None)
        for key, value in record.items()
    )


def describe_files(names: list[str]) -> str:
    """Format a count of files with examples, preferring visible files of different types."""
    examples: dict[str, str] = {}
    visible_first = sorted(names, key=_is_hidden)
    for name in visible_first:
        examples.setdefault(Path(name).suffix.lower(), name)
    candidates = dict.fromkeys([*examples.values(), *visible_first[:MAX_LISTED_FILES]])
    listed = sorted(candidates, key=_is_hidden)[:MAX_LISTED_FILES]
    more = ", ..." * (len(names) > len(listed))
    return f"{format_count(len(names), 'file')} ({', '.join(listed)}{more})"
