"""The files and columns that `--text` and `--task` read, with a record of everything else."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from mlscale.core.data.labeled.cells import is_missing_cell
from mlscale.core.data.labeled.column_tables import MAX_SAMPLE_BYTES, ColumnTable, open_column_table
from mlscale.core.data.labeled.columns import ColumnSelection, get_text_columns
from mlscale.core.data.labeled.files import find_split_directories, select_held_out_directory
from mlscale.core.data.numbers import is_nan
from mlscale.core.data.resolve import list_visible, resolve_dataset
from mlscale.core.data.saved_datasets import check_not_tokenized
from mlscale.core.data.source import DataSource, describe_usage, hash_texts
from mlscale.core.data.splits import HELD_OUT_SPLITS, DatasetFiles, SplitName, infer_split
from mlscale.core.data.tables import InputTable
from mlscale.core.data.text_files import MAX_CHAR_BYTES, detect_text_file
from mlscale.core.errors import UserError
from mlscale.core.inputs.recorder import track_digest
from mlscale.core.report.numbers import format_count
from mlscale.quant.calibration.columns import find_word_column, join_words
from mlscale.quant.calibration.examples import ModelInputs

MAX_TEXT_CHARS = 1 << 24
"""Characters that are read from a corpus, unless the sequences need more.

The limit is fixed, so that the hash of a corpus does not depend on the number of sequences.
"""
MAX_SCANNED_BYTES = MAX_CHAR_BYTES * MAX_TEXT_CHARS
PARTIAL_HASH_LABEL = "the beginning only: "


def mark_extent(source: DataSource, *, is_complete: bool) -> DataSource:
    """Record whether the hash of a corpus covers all of it, or only the beginning that was read."""
    hashed = source.hashed if is_complete else PARTIAL_HASH_LABEL + source.hashed
    return replace(
        source, hashed=hashed, usage={**(source.usage or {}), "is_complete": is_complete}
    )


def mark_sampling(source: DataSource, method: str) -> DataSource:
    """Record how examples were chosen unless they are the first, in the hash as well.

    Resumed runs and quality gates then do not take other examples of one corpus for the same data.
    """
    if not method:
        return source
    return replace(
        source,
        sha256=hash_texts([source.sha256, method]),
        hashed=f"{source.hashed.removeprefix(PARTIAL_HASH_LABEL)}, and the sampling method",
        usage={**(source.usage or {}), "sampling": method},
    )


def track_source(label: str, source: DataSource) -> None:
    """Make a resumed run depend on its data. The hash of a part has its own label."""
    is_complete = (source.usage or {}).get("is_complete", True)
    track_digest(label if is_complete else f"the beginning of {label}", source.sha256)


class DatasetReader:
    """Reader of one file, or of one split of a directory: its training or its held-out files.

    Attributes:
        shards: The files to read, in order.
        columns: The columns that the user named, and those of the shards that were read.
        has_class_directories: Whether the only shard is a directory with one directory per class.
    """

    def __init__(
        self,
        path: Path,
        columns: ColumnSelection,
        *,
        held_out: bool = False,
        is_labeled: bool = False,
    ) -> None:
        self.columns = columns
        self._path = path
        self._split = "test" if held_out else "train"
        self._is_labeled = is_labeled
        self._notes: list[str] = []
        self._roles: dict[str, str] = {}
        self._counts = Counter({self._split: 0, "skipped": 0, "truncated": 0})
        self.shards = [path]
        unused = []
        class_splits = _find_class_splits(path) if held_out and is_labeled else {}
        self.has_class_directories = bool(class_splits)
        if class_splits:
            self.shards = [select_held_out_directory(path, class_splits)["train"]]
            unused = [split for split in class_splits.values() if split not in self.shards]
        elif path.is_dir():
            files = resolve_dataset(path, held_out=held_out)
            self.shards = files.shards.pop("train")
            unused = [*(file for split in files.shards.values() for file in split), *files.unused]
        self._files = DatasetFiles({"test" if held_out else "train": self.shards}, unused)
        if held_out and path.is_dir() and not class_splits:
            self._prefer_training_columns()

    def _prefer_training_columns(self) -> None:
        """Make the held-out split of a directory use the text columns of its training split."""
        with contextlib.suppress(UserError):  # there may be no training split
            train = resolve_dataset(self._path).shards["train"][0]
            limit = MAX_SAMPLE_BYTES
            with open_column_table(train, self.columns, max_scanned_bytes=limit) as opened:
                self.columns = replace(self.columns, preferred=self.resolve_texts(opened))

    def resolve_texts(self, opened: ColumnTable) -> tuple[str, ...]:
        """Return the text columns of a shard, and add a warning if they are a guess."""
        if not opened.find_texts(is_labeled=self._is_labeled):
            if words := find_word_column(opened.table.names, opened.sample):
                return (words,)
            check_not_tokenized(opened.table.name, opened.table.names)
        texts = opened.resolve_texts(is_labeled=self._is_labeled)
        self._notes += opened.warn_about_texts(texts, is_labeled=self._is_labeled)
        return texts

    def add_notes(self, notes: Sequence[str]) -> None:
        """Add notes to those that `list_notes` returns."""
        self._notes += notes

    @contextlib.contextmanager
    def open(
        self, shard: Path, *, reads_all: bool = False, max_bytes: int | None = None
    ) -> Iterator[ColumnTable]:
        """Open a shard as a table. Unless `reads_all`, only its first `max_bytes` are scanned."""
        limit = None if reads_all else max_bytes or MAX_SCANNED_BYTES
        with open_column_table(
            shard, self.columns, max_scanned_bytes=limit, needs_labels=self._is_labeled
        ) as opened:
            yield opened

    def record_columns(self, table: InputTable, roles: Mapping[str, str]) -> None:
        """Record the role of each used column of a table. Later shards prefer the same texts."""
        self._notes += table.notes
        self._roles |= {name: roles.get(name, "unused") for name in table.names if name}
        self.columns = replace(self.columns, preferred=get_text_columns(roles))

    def count_example(self, *, is_complete: bool) -> None:
        """Count an example as used, or as skipped."""
        self._counts[self._split if is_complete else "skipped"] += 1

    def iter_rows(
        self,
        table: InputTable,
        columns: Mapping[str, str],
        required: Sequence[str],
    ) -> Iterator[tuple[int, dict[str, Any]]]:
        """Yield the line number and the cells by role of each row that has all required cells."""
        self.record_columns(table, {name: role for role, name in columns.items()})
        indices = {role: table.names.index(name) for role, name in columns.items()}
        for line, row in table.rows():
            cells = {
                role: None if is_nan(row[index]) else row[index] for role, index in indices.items()
            }
            if isinstance(cells.get("text"), list | dict):
                cells["text"] = text = join_words(columns["text"], cells["text"])
                if not isinstance(text, str):
                    check_not_tokenized(table.name, [columns["text"]])
                    message = f"column {columns['text']!r} contains {text!r:.20}; expected text"
                    raise table.error(message, "choose another with --text-column", line=line)
            is_complete = all(
                not is_missing_cell(cells[role], ()) and str(cells[role]).strip()
                for role in required
            )
            self.count_example(is_complete=is_complete)
            if is_complete:
                yield line, cells

    def iter_lines(self, shard: Path) -> Iterator[str]:
        """Yield the lines of a plain text file that are not blank, without their line breaks."""
        file = detect_text_file(shard)
        self._notes += [*file.notes, f"{shard} is read as plain text, with one example per line"]
        with file.open() as stream:
            yield from (line.rstrip("\r\n") for line in stream if line.strip())

    def tokenize(self, texts: Sequence[str], tokenizer: Any, length: int) -> list[list[int]]:
        """Tokenize texts, truncating them to `length` tokens and counting the truncated ones."""
        ids: list[list[int]] = tokenizer(list(texts), truncation=True, max_length=length)[
            "input_ids"
        ]
        if full := [text for text, row in zip(texts, ids, strict=True) if len(row) == length]:
            longer = tokenizer(full, truncation=True, max_length=length + 1)["input_ids"]
            self._counts["truncated"] += sum(len(row) > length for row in longer)
        return ids

    def encode(
        self, rows: Sequence[tuple[str, ...]], tokenizer: Any, length: int
    ) -> tuple[ModelInputs, ...]:
        """Like `tokenize`, but return the model inputs of each text or pair of texts."""
        inputs = []
        for row in rows:
            encoded = tokenizer(*row, truncation=True, max_length=length + 1)
            if len(encoded["input_ids"]) > length:
                encoded = tokenizer(*row, truncation=True, max_length=length)
                self._counts["truncated"] += 1
            keys = ("input_ids", "token_type_ids")[: len(row)]
            inputs.append({key: torch.tensor(encoded[key]) for key in keys if key in encoded})
        return tuple(inputs)

    def list_notes(self) -> tuple[str, ...]:
        """Return notes on the format, and on the files, columns and rows that were not used."""
        notes = [*self._notes, *self._files.describe_unused(self._path)]
        if unused := [repr(name) for name, role in self._roles.items() if role == "unused"]:
            notes.append(f"{self._path}: unused columns: {', '.join(unused)}")
        if count := self._counts["skipped"]:
            missing = "text or label" if self._is_labeled else "text"
            notes.append(f"{self._path}: skipped {format_count(count, 'row')} without {missing}")
        if count := self._counts["truncated"]:
            notes.append(f"{self._path}: truncated {format_count(count, 'text')} to --seq-len")
        return tuple(dict.fromkeys(notes))

    def make_source(self, sha256: str, hashed: str) -> DataSource:
        """Return the provenance of the data that was read."""
        return DataSource(
            name=self._path.name,
            origin=self._path.as_posix(),
            sha256=sha256,
            hashed=hashed,
            usage=describe_usage(self._files, self._roles, self._counts if self._roles else {}),
        )


def _find_class_splits(path: Path) -> dict[SplitName, Path]:
    """Return the splits of a directory of classes, unless it names a held-out split of tables."""
    splits = find_split_directories(path)
    has_held_out_entry = splits.get("train") == path and any(
        infer_split(entry.name) in HELD_OUT_SPLITS for entry in list_visible(path)
    )
    return {} if has_held_out_entry else splits


def name_text_roles(texts: Sequence[str]) -> dict[str, str]:
    """Return the "text" column, and the "pair" column if there are two."""
    return dict(zip(("text", "pair"), texts, strict=False))
