"""Task loading by name, path or Hub ID, with file format detection."""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Literal

from mlscale.core.data.binary_tables import is_arrow, is_parquet, is_workbook
from mlscale.core.data.corpus.formats import get_content_suffix
from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.hub import parse_dataset_spec
from mlscale.core.data.json_records import is_json
from mlscale.core.data.labeled.base import LabeledDataset, TaskType
from mlscale.core.data.labeled.brown import load_brown_genre, load_brown_names, load_brown_pos_tags
from mlscale.core.data.labeled.column_names import NORMALIZED_KNOWN_COLUMNS
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.labeled.conll import load_conll
from mlscale.core.data.labeled.files import find_split_directories, select_held_out_directory
from mlscale.core.data.labeled.hub import GLUE_PRIMARY_METRICS, load_glue, load_hub_task
from mlscale.core.data.labeled.labels import TASK_TYPES_BY_OPTION
from mlscale.core.data.labeled.lines import (
    FASTTEXT_LABEL_PREFIX,
    load_class_directories,
    load_labeled_lines,
)
from mlscale.core.data.labeled.movies import load_movie_sentiment, load_rotten_tomatoes
from mlscale.core.data.labeled.tables import load_table_task
from mlscale.core.data.labeled.tags import are_span_tags
from mlscale.core.data.model_names import HUB_PREFIX as HUB
from mlscale.core.data.resolve import resolve_dataset, track_dataset
from mlscale.core.data.source import describe_usage
from mlscale.core.data.splits import DatasetFiles
from mlscale.core.data.text_files import detect_text_file
from mlscale.core.errors import UserError, make_unknown_name_error
from mlscale.core.inputs.recorder import track_input
from mlscale.core.system.garbage_collection import pause_garbage_collection

DatasetFileFormat = Literal["table", "words", "fasttext", "label first"]

TABLE_SUFFIXES = frozenset((".csv", ".tsv", ".tab"))
TAGGING_SUFFIXES = frozenset({".conll", ".conllu", ".bio", ".iob", ".iob2"})
NUM_FORMAT_DETECTION_LINES = 1_000
MIN_LINES_FOR_LABEL_DETECTION = 20
"""Minimum number of lines needed to detect that each line starts with a label."""
MAX_WORDS_PER_SENTENCE = 200
"""A longer run of nonblank lines is not treated as one sentence in CoNLL format."""
OFFLINE_TASK_LOADERS = {
    "movies": load_movie_sentiment,
    "rotten": load_rotten_tomatoes,
    "brown-genre": load_brown_genre,
    "brown-names": load_brown_names,
    "brown-tags": load_brown_pos_tags,
}
BUILTIN_TASK_NAMES = (*OFFLINE_TASK_LOADERS, *GLUE_PRIMARY_METRICS)


def detect_file_format(path: Path) -> DatasetFileFormat:
    """Detect a dataset file's format: table, CoNLL words, fastText, or label-first lines.

    Raises:
        UserError: The file cannot be read or matches none of the formats.
    """
    if path.is_dir() or is_parquet(path) or is_arrow(path) or is_workbook(path, str(path)):
        return "table"
    text = detect_text_file(path)
    if is_json(text):
        return "table"
    with text.open() as stream:
        lines = [
            line.strip("\r\n") for line in itertools.islice(stream, NUM_FORMAT_DETECTION_LINES)
        ]
    nonblank = [line for line in lines if line.strip()]
    if sum(line.startswith(FASTTEXT_LABEL_PREFIX) for line in nonblank) > len(nonblank) / 2:
        return "fasttext"
    is_named_table = any(suffix.lower() in TABLE_SUFFIXES for suffix in path.suffixes[-2:])
    if _has_header(nonblank):
        return "table"
    if not _may_be_conll(lines, is_named_table=is_named_table):
        return "table"
    if len(nonblank) == len(lines) and _begin_with_labels(nonblank):
        return "label first"
    if any("\t" in line for line in nonblank) or _have_equal_field_counts(nonblank):
        return "words"
    raise UserError(
        f"{path}: unrecognized format; expected labeled texts or tagged words",
        "separate each text from its label with a tab, or put one word and its tag on each line",
    )


def has_labeled_lines(file: Path, lines: Sequence[str]) -> bool:
    """Return whether a file that is not a table has labels, and is therefore not plain text.

    It has a suffix of CoNLL files, or its first `lines` all start with a fastText label, or all end
    with a span tag.
    """
    rows = [line.split() for line in lines if line.strip() and not line.startswith("#")]
    is_fasttext = bool(rows) and all(row[0].startswith(FASTTEXT_LABEL_PREFIX) for row in rows)
    has_suffix = get_content_suffix(file) in TAGGING_SUFFIXES
    return has_suffix or is_fasttext or are_span_tags(row[-1] for row in rows)


def _begin_with_labels(lines: Sequence[str]) -> bool:
    """Return whether the lines seem to start with labels: few of their first words differ."""
    first, last = ({line.split()[index] for line in lines} for index in (0, -1))
    return (
        len(lines) >= MIN_LINES_FOR_LABEL_DETECTION
        and len(first) <= len(lines) / 3
        and len(first) < len(last)
    )


def _have_equal_field_counts(lines: Sequence[str]) -> bool:
    """Return whether at least half of the lines have the same number of fields, unlike prose."""
    widths = Counter(
        len(line.split()) for line in lines if not line.startswith(("#", "-DOCSTART-"))
    )
    return not widths or max(widths.values()) >= widths.total() / 2


def _has_header(lines: Sequence[str]) -> bool:
    """Return whether the first line contains a conventional column name."""
    cells = re.split(r"[\t,;|]", lines[0]) if lines else []
    return len(cells) > 1 and any(
        normalize_column_name(cell) in NORMALIZED_KNOWN_COLUMNS for cell in cells
    )


def _may_be_conll(lines: Sequence[str], *, is_named_table: bool) -> bool:
    """Return whether the lines may be in CoNLL format and not a table of texts."""
    nonblank = [line for line in lines if line.strip() and not line.startswith("#")]
    with_tabs = [line.split("\t") for line in nonblank if "\t" in line]
    if len(with_tabs) <= len(nonblank) / 2:  # "EU NNP B-NP B-ORG"
        return not is_named_table
    longest = max(
        (
            len(list(group))
            for is_empty, group in itertools.groupby(lines, lambda line: not line.strip())
            if not is_empty
        ),
        default=0,
    )
    num_texts = sum(any(" " in cell.strip() for cell in cells) for cells in with_tabs)
    return num_texts < len(with_tabs) / 2 and longest <= MAX_WORDS_PER_SENTENCE


@pause_garbage_collection()
def load_labeled_dataset(
    name: str,
    data: Path | None = None,
    columns: ColumnSelection | None = None,
    kind: str | None = None,
    *,
    held_out: bool = False,
    is_preview: bool = False,
) -> LabeledDataset:
    """Load a fine-tuning task from a built-in name, a path or the Hugging Face Hub.

    Args:
        name: One of `BUILTIN_TASK_NAMES`, a path, or hf:OWNER/NAME[:CONFIG][:SPLIT[:COLUMN]].
        data: Location of a built-in task's data.
        columns: Column names given by the user.
        kind: A value of `--kind`. Default: inferred from the labels.
        held_out: Read the validation or test split of a directory or Hub dataset as "train".
        is_preview: Whether the dataset is only described. Its `train`, `dev`, `test` and hash may
            then come from a sample, but `source_splits`, the notes and the errors are the same.

    Raises:
        UserError: The task was not found, or its format is not supported.
    """
    columns = columns or ColumnSelection()
    task_type = None if kind is None else TASK_TYPES_BY_OPTION[kind]
    if name.startswith(HUB):
        return load_hub_task(parse_dataset_spec(name), columns, kind=task_type, held_out=held_out)
    if name in OFFLINE_TASK_LOADERS:
        return _note_unused_flags(OFFLINE_TASK_LOADERS[name](data), columns)
    if name in GLUE_PRIMARY_METRICS:
        return _note_unused_flags(load_glue(name, data), columns)
    path = Path(name)
    if not path.exists():
        if "/" in name or path.suffix:
            raise UserError(f"--task {name}: no such file or directory")
        raise make_unknown_name_error(
            "task",
            name,
            BUILTIN_TASK_NAMES,
            listing=f"tasks: {', '.join(BUILTIN_TASK_NAMES)}, FILE.csv or hf:OWNER/NAME",
        )
    if split_dirs := find_split_directories(path):
        track_input(path)
        split_dirs = select_held_out_directory(path, split_dirs) if held_out else split_dirs
        files = DatasetFiles({split: [directory] for split, directory in split_dirs.items()})
        dataset = _note_unused_flags(load_class_directories(path, split_dirs, task_type), columns)
    else:
        files = resolve_dataset(path, held_out=held_out)
        track_dataset(files)
        dataset = _load_files(path, files, columns, task_type, is_preview=is_preview)
    counts = {str(split): len(examples) for split, examples in dataset.source_splits.items()}
    usage = describe_usage(files, dataset.columns, {**counts, "skipped": dataset.num_skipped})
    return replace(
        dataset,
        files=files,
        source=replace(dataset.source, usage=usage),
        reader_notes=(*files.describe_unused(path), *dataset.reader_notes),
    )


def _load_files(
    path: Path,
    files: DatasetFiles,
    columns: ColumnSelection,
    task_type: TaskType | None,
    *,
    is_preview: bool,
) -> LabeledDataset:
    file_format = detect_file_format(files.shards["train"][0])
    if file_format in ("fasttext", "label first"):
        dataset = load_labeled_lines(path, files, task_type, is_fasttext=file_format == "fasttext")
        return _note_unused_flags(dataset, columns)
    if file_format == "words" and task_type in (None, "tags"):
        dataset = load_conll(path, files, label=columns.label)
        return _note_unused_flags(dataset, replace(columns, label=None))
    return load_table_task(path, files, columns, kind=task_type, is_preview=is_preview)


def _note_unused_flags(dataset: LabeledDataset, columns: ColumnSelection) -> LabeledDataset:
    """Add a note for each column that the user named, although the format has no choice."""
    flags = {"--text-column": columns.text, "--pair": columns.pair, "--label-column": columns.label}
    notes = [
        f"{flag} is not used: {dataset.name} has a fixed format" for flag in flags if flags[flag]
    ]
    return replace(dataset, reader_notes=(*dataset.reader_notes, *notes))
