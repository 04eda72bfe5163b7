"""Loaders of datasets without columns: label-prefixed lines, and one directory per class."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from mlscale.core.data.labeled.base import LabeledDataset, TaskType, make_labeled_dataset
from mlscale.core.data.labeled.labels import RawExample, resolve_labels
from mlscale.core.data.splits import DatasetFiles, SplitName, describe_files
from mlscale.core.data.text_files import read_text_file
from mlscale.core.errors import UserError
from mlscale.core.system.encodings import get_encoding

FASTTEXT_LABEL_PREFIX = "__label__"
UNLABELED_DIR_NAMES = ("unsup", "unsupervised", "unlabeled", "unlabelled")
"""Names of directories with unlabeled texts, as in IMDB."""


def load_labeled_lines(
    path: Path, files: DatasetFiles, kind: TaskType | None = None, *, is_fasttext: bool
) -> LabeledDataset:
    """Load a task from files with one example and its labels per line.

    Args:
        path: The path that the user gave.
        files: Its files, from `resolve_dataset`.
        kind: The task type. Default: inferred from the labels.
        is_fasttext: Whether labels have fastText's `__label__` prefix. Otherwise, the first word of
            each line is the label.

    Raises:
        UserError: A file cannot be read or has too few examples.
    """
    rows: dict[SplitName, list[RawExample]] = {}
    notes = []
    for split_name, shards in files.shards.items():
        rows[split_name] = []
        for file in shards:
            file_rows, file_notes = read_labeled_lines(file, is_fasttext=is_fasttext)
            notes += file_notes
            rows[split_name] += file_rows
    have_several = any(
        len(row.value or ()) > 1 for split_rows in rows.values() for row in split_rows
    )
    if not have_several and kind != "labels":
        rows = {
            split_name: [
                row._replace(value=row.value[0] if row.value else None) for row in split_rows
            ]
            for split_name, split_rows in rows.items()
        }
    return _build_task(files.shards["train"][0].stem, path, rows, kind, notes)


def read_labeled_lines(file: Path, *, is_fasttext: bool) -> tuple[list[RawExample], list[str]]:
    """Return the examples of one file, each with a list of labels, and notes."""
    text, file_notes = read_text_file(file)
    notes = [] if is_fasttext else ["treating the first word of each line as its label"]
    parse_line = _parse_fasttext_line if is_fasttext else _parse_label_first_line
    rows = [parse_line(line.split()) for line in text.split("\n") if line.strip()]
    return rows, [*notes, *file_notes]


def _parse_label_first_line(words: Sequence[str]) -> RawExample:
    return RawExample(" ".join(words[1:]), words[:1])


def _parse_fasttext_line(words: Sequence[str]) -> RawExample:
    labels = [
        word.removeprefix(FASTTEXT_LABEL_PREFIX)
        for word in words
        if word.startswith(FASTTEXT_LABEL_PREFIX)
    ]
    return RawExample(
        " ".join(word for word in words if not word.startswith(FASTTEXT_LABEL_PREFIX)),
        labels or None,
    )


def load_class_directories(
    path: Path, split_dirs: Mapping[SplitName, Path], kind: TaskType | None = None
) -> LabeledDataset:
    """Load a classification task with one directory per class, like IMDB or 20 Newsgroups.

    Args:
        path: The path that the user gave.
        split_dirs: The directory of each split, from `find_split_directories`.
        kind: The task type. Default: classification.

    Raises:
        UserError: A file cannot be read, or there are too few examples.
    """
    rows, notes = read_class_directories(path, split_dirs)
    return _build_task(path.resolve().name, path, rows, kind or "classes", notes)


def read_class_directories(
    path: Path, split_dirs: Mapping[SplitName, Path]
) -> tuple[dict[SplitName, list[RawExample]], list[str]]:
    """Return the examples of each split, and notes. See `load_class_directories`."""
    rows: dict[SplitName, list[RawExample]] = {split_name: [] for split_name in split_dirs}
    num_non_utf8 = 0
    skipped: set[Path] = set()
    for split_name, split_dir in split_dirs.items():
        skipped.update(file for file in split_dir.rglob("*") if file.is_file())
        classes = [class_dir for class_dir in sorted(split_dir.iterdir()) if class_dir.is_dir()]
        for class_dir in classes:
            if class_dir.name.lower() in UNLABELED_DIR_NAMES or class_dir.name.startswith(
                (".", "_")
            ):
                continue
            for file in sorted(class_dir.iterdir()):
                if file.is_file() and not file.name.startswith("."):
                    text, file_notes = read_text_file(file)
                    skipped.discard(file)
                    num_non_utf8 += bool(file_notes)
                    rows[split_name].append(RawExample(text.strip(), class_dir.name))
    if not rows["train"]:
        raise UserError(f"{split_dirs['train']} has no text files in its class directories")
    notes = []
    if num_non_utf8:
        notes.append(f"{num_non_utf8:,} files are not UTF-8 and were read as {get_encoding()}")
    if skipped:
        names = sorted(Path(os.path.relpath(file, path)).as_posix() for file in skipped)
        notes.append(f"{path}: skipped {describe_files(names)}; expected CLASS/FILE")
    return rows, notes


def _build_task(
    name: str,
    path: Path,
    rows: Mapping[SplitName, Sequence[RawExample]],
    kind: TaskType | None,
    notes: Sequence[str],
) -> LabeledDataset:
    resolved = resolve_labels(rows, kind, names=dict.fromkeys(rows, str(path)))
    return make_labeled_dataset(
        name,
        dict(resolved.parts),
        origin=path.as_posix(),
        kind=resolved.kind,
        notes=(*dict.fromkeys(notes), *resolved.notes),
    )
