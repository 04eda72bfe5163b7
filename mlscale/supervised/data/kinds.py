"""The kind of task that a dataset implies, for `data inspect` and for training with `--model`.

An encoder warns if an unconventional name makes its objective uncertain. With a column such as
`lang` or `author`, it becomes a classifier only in a CSV or TSV file of two columns, or if no
column is named `text`.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

from mlscale.core.data.corpus.formats import has_records
from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.hub import sample_hub_rows
from mlscale.core.data.image_folder import IMAGE_SUFFIXES
from mlscale.core.data.labeled.cells import NUMBER_PATTERN, has_prose
from mlscale.core.data.labeled.column_names import NORMALIZED_KNOWN_COLUMNS
from mlscale.core.data.labeled.column_rules import detect_questions
from mlscale.core.data.labeled.column_tables import MAX_SAMPLE_BYTES, open_column_table
from mlscale.core.data.labeled.column_warnings import describe_questions
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.labeled.files import find_split_directories
from mlscale.core.data.labeled.registry import has_labeled_lines
from mlscale.core.data.model_names import HUB_PREFIX
from mlscale.core.data.resolve import resolve_dataset
from mlscale.core.data.text_files import read_text_file
from mlscale.core.errors import UserError

NUM_SAMPLED_FILES = 100
NUM_SAMPLED_CHARS = 1 << 16


class DataKind(NamedTuple):
    """What the examples of a dataset are.

    Attributes:
        name: The kind.
        labels: The columns that are or could be its labels.
        columns: All columns, if `labels` were detected among them.
        question_note: A note on the columns, if the conversations are questions and answers.
        has_numeric_labels: Whether the detected `labels` contain only numbers.
    """

    name: Literal["text", "labeled", "conversations", "images"]
    labels: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
    question_note: str = ""
    has_numeric_labels: bool = False


def infer_data_kind(data: str, columns: ColumnSelection, *, reads_records: bool = True) -> DataKind:
    """Infer the kind of a path or of `hf:ID` from its layout, its columns and its first rows.

    Args:
        data: The dataset.
        columns: Column names given by the user.
        reads_records: Whether the model can be trained on conversations and completions.

    Raises:
        UserError: A table is unreadable.
    """
    if data.startswith(HUB_PREFIX):
        names, sample = sample_hub_rows(data)
        return _infer_table_kind(names, data, sample, columns.for_hub(data), reads_records)
    path = Path(data)
    if _has_image_classes(path):
        return DataKind("images")
    try:
        file = resolve_dataset(path).shards["train"][0]
    except UserError:  # a corpus directory, or a missing path, which the reader reports
        return DataKind("labeled" if columns.label else "text")
    is_table = file.is_dir() or has_records(file)
    lines = [] if is_table else _read_first_lines(file)
    if is_table or _has_header(lines):
        with open_column_table(file, columns, max_scanned_bytes=MAX_SAMPLE_BYTES) as opened:
            table = opened.table
            selection = opened.selection
            if not opened.has_header and not selection.label:
                return DataKind("text")
            return _infer_table_kind(
                table.names, table.name, opened.sample, selection, reads_records
            )
    has_labels = has_labeled_lines(file, lines)
    return DataKind("labeled" if columns.label or has_labels else "text")


def _infer_table_kind(
    names: Sequence[str],
    where: str,
    sample: Sequence[Sequence[Any]],
    columns: ColumnSelection,
    reads_records: bool,
) -> DataKind:
    has_images = bool(sample) and any(map(_is_image, sample[0]))
    if has_images and not columns.text and not has_prose(sample[0]):
        return DataKind("images")
    if columns.label:
        return DataKind("labeled", (columns.label,))
    if reads_records and columns.find_records(names, sample):
        return DataKind("conversations")
    labels, is_evident = columns.find_labels(names, sample)
    cells = columns.group_by_column(names, sample)
    if reads_records and not columns.text and (questions := detect_questions(cells)):
        note = describe_questions(cells, where, questions)
        return DataKind("conversations", labels, tuple(names), note)
    values = [str(cell).strip() for name in labels for cell in cells[name] if cell is not None]
    is_numeric = any(values) and all(NUMBER_PATTERN.fullmatch(value) for value in values if value)
    return DataKind("labeled" if is_evident else "text", labels, tuple(names), "", is_numeric)


def _is_image(cell: Any) -> bool:
    """Return whether a cell is a PIL image, or a file as `datasets` stores it."""
    return hasattr(cell, "getpixel") or (
        isinstance(cell, dict) and cell.keys() == {"bytes", "path"}
    )


def _has_image_classes(path: Path) -> bool:
    """Return whether a directory has class directories whose first files are mostly images."""
    train = find_split_directories(path).get("train")
    files = list(itertools.islice(train.glob("[!._]*/[!.]*"), NUM_SAMPLED_FILES)) if train else []
    return sum(file.suffix.lower() in IMAGE_SUFFIXES for file in files) > len(files) / 2


def _read_first_lines(file: Path) -> list[str]:
    if file.is_file():  # a pipe can be read only once
        with contextlib.suppress(UserError):  # the reader reports it
            return read_text_file(file, NUM_SAMPLED_CHARS)[0].split("\n")[:-1]
    return []


def _has_header(lines: Sequence[str]) -> bool:
    """Return whether the first line has several conventional column names, separated by tabs."""
    cells = lines[0].split("\t") if lines else []
    return len(NORMALIZED_KNOWN_COLUMNS.intersection(map(normalize_column_name, cells))) > 1
