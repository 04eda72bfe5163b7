"""Loader of tabular datasets on disk, including the Superbizarre, FLOTA and GLUE formats.

Superbizarre (Hofmann et al. 2021, ACL 2021.acl-long.279) has derived words and their classes. FLOTA
(Hofmann et al. 2022) has paper titles and their research fields.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from mlscale.core.data.binary_tables import read_class_names
from mlscale.core.data.labeled.base import LabeledDataset, TaskType
from mlscale.core.data.labeled.column_names import KNOWN_COLUMN_NAMES
from mlscale.core.data.labeled.column_tables import lacks_header, select_numbered_columns
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.labeled.headerless import number_columns
from mlscale.core.data.labeled.records import DatasetOptions, SplitTable, build_task_from_tables
from mlscale.core.data.saved_datasets import is_saved_dataset
from mlscale.core.data.splits import DatasetFiles, SplitName
from mlscale.core.data.tables import InputTable, open_table
from mlscale.core.errors import UserError, format_truncated_list


def load_table_task(
    path: Path,
    files: DatasetFiles,
    columns: ColumnSelection,
    *,
    name: str | None = None,
    primary_metric: str | None = None,
    kind: TaskType | None = None,
    header: Sequence[str] | None = None,
    labeled_splits: Collection[SplitName] = ("train", "dev", "test"),
    quotes: bool = True,
    is_preview: bool = False,
) -> LabeledDataset:
    """Load a task from the tables of its splits.

    Args:
        path: The path that the user gave.
        files: Its files, from `resolve_dataset`.
        columns: Column names given by the user.
        name: Name of the task. Default: the training file's name.
        primary_metric: The primary metric. Default: that of the task type.
        kind: The task type. Default: inferred from the labels.
        header: Column names for tables without a header.
        labeled_splits: The splits to read.
        quotes: False if quotes around cells are literal text, as in GLUE files.
        is_preview: See `load_labeled_dataset`.

    Raises:
        UserError: A file is not a supported table.
    """
    known = {*KNOWN_COLUMN_NAMES, *columns.list_names()}
    with contextlib.ExitStack() as stack:

        def open_split(file: Path, names: Sequence[str] | None) -> InputTable:
            return stack.enter_context(open_table(file, known=known, names=names, quotes=quotes))

        # Without a header, columns are numbered and their roles are guessed.
        first = open_split(files.shards["train"][0], header)
        notes: tuple[str, ...] = ()
        if not header and lacks_header(first, columns):
            header = number_columns(first)
            first = open_split(files.shards["train"][0], header)
            columns, warnings = select_numbered_columns(first, columns, needs_labels=True)
            notes = (
                f"{first.name} has no header: reading texts from column {columns.text} and labels "
                f"from column {columns.label}; override this with --text-column and --label-column",
                *warnings,
            )
        tables = {
            part: _concatenate([_wrap_table(open_split(file, header), file) for file in shards])
            for part, shards in files.shards.items()
            if part in labeled_splits
        }
        default_name = path.resolve().name if is_saved_dataset(path) else first.stem
        options = DatasetOptions(
            name or default_name,
            path.as_posix(),
            primary_metric=primary_metric,
            kind=kind,
            notes=notes,
            is_preview=is_preview,
        )
        return build_task_from_tables(tables, columns, options)


def _wrap_table(table: InputTable, file: Path) -> SplitTable:
    return SplitTable(
        name=table.name,
        names=table.names,
        rows=table.rows,
        classes=read_class_names(file),
        decimal=table.decimal,
        notes=table.notes,
    )


def _concatenate(shards: Sequence[SplitTable]) -> SplitTable:
    """Join the shards of a split, whose columns may be in different orders.

    Raises:
        UserError: The shards differ in their columns, class names or decimal separator.
    """
    first, *others = shards
    if not others:
        return first
    for shard in others:
        differences = {
            "columns": sorted(shard.names) != sorted(first.names),
            "class names": shard.classes != first.classes,
            "decimal separator": shard.decimal != first.decimal,
        }
        if difference := next(filter(differences.get, differences), None):
            raise UserError(f"{first.name} and {shard.name} differ in their {difference}")

    def rows() -> Iterator[tuple[int, Sequence[Any]]]:
        ordered = (
            [cells[shard.names.index(name)] for name in first.names]
            for shard in shards
            for _, cells in shard.rows()
        )
        return enumerate(ordered, 1)

    notes = tuple(note for shard in shards for note in shard.notes)
    name = format_truncated_list([shard.name for shard in shards], 1)
    return replace(first, name=name, rows=rows, notes=notes)
