"""Reading of fine-tuning records from tables and Hub datasets."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from mlscale.core.data.conversations import (
    RECORD_COLUMNS,
    Completion,
    Conversation,
    assign_message_roles,
    find_record_columns,
    has_sharegpt_calls,
    parse_record,
    wrap_tools,
)
from mlscale.core.data.hub import load_hub_split, parse_dataset_spec
from mlscale.core.data.labeled.column_names import match_column
from mlscale.core.data.labeled.column_rules import find_question_columns
from mlscale.core.data.labeled.column_tables import open_column_table
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.model_names import HUB_PREFIX
from mlscale.core.data.resolve import resolve_dataset, track_dataset
from mlscale.core.data.saved_datasets import list_saved_shards
from mlscale.core.data.splits import DatasetFiles, SplitName, select_named_splits
from mlscale.core.data.tables import InputTable, open_table
from mlscale.core.errors import UserError
from mlscale.core.inputs.decisions import decide
from mlscale.core.runs.reporter import WarningNote, get_active_reporter
from mlscale.core.system.garbage_collection import pause_garbage_collection

PROGRESS_INTERVAL_ROWS = 2_000
NO_RECORDS_HINT = (
    "expected the columns messages, conversations, prompt and completion, instruction and output, "
    "or question and answer"
)


@dataclass(slots=True)
class RecordDataset:
    """Fine-tuning records by split, and how they were read.

    Attributes:
        selection: The columns of the prompts and answers, if the user has named them.
        records: The records of each split.
        files: The files of a local dataset.
        columns: The role of each column, or "unused".
        num_skipped: Number of rows that have no completion or messages.
        notes: Messages for the user.
        is_columnar: Whether the format gives each object the keys of all others, as Parquet does.
        has_sharegpt_calls: Whether any row has ShareGPT's roles for tool calls.
    """

    selection: ColumnSelection | None = None
    records: dict[SplitName, list[Completion | Conversation]] = field(default_factory=dict)
    files: DatasetFiles = field(default_factory=DatasetFiles)
    columns: dict[str, str] = field(default_factory=dict)
    num_skipped: int = 0
    notes: list[str] = field(default_factory=list)
    is_columnar: bool = False
    has_sharegpt_calls: bool = False

    def add_rows(
        self,
        split: SplitName,
        source: str,
        names: Sequence[str],
        rows: Iterable[tuple[str, Sequence[Any]]],
    ) -> None:
        """Parse the rows of one table, each with its location for error messages."""
        if self.selection is None:
            by_role = decide(
                "the columns of prompts and answers",
                lambda: find_record_columns(names) or find_question_columns(names),
                evidence=list(names),
            )
        else:
            by_role = self.selection.resolve_answers(names, source)
        if not by_role:
            raise UserError(
                f"{source} has no conversations: its columns are {', '.join(names)}",
                NO_RECORDS_HINT,
            )
        self.columns |= dict.fromkeys(filter(None, names), "unused")
        self.columns |= {name: role for role, name in by_role.items()}
        indices = {role: names.index(name) for role, name in by_role.items()}
        for number, (location, cells) in enumerate(rows, 1):
            if number % PROGRESS_INTERVAL_ROWS == 0:
                get_active_reporter().progress(number, None, f"read {number:,} rows of {source}")
            row = {role: cells[index] for role, index in indices.items()}
            if self.selection is not None:
                row = assign_message_roles(row)
            self.has_sharegpt_calls |= has_sharegpt_calls(row)
            try:
                record = parse_record(row)
            except UserError as error:
                raise UserError(f"{source}, {location}: {error.message}", error.hint) from None
            if record is None:
                self.num_skipped += 1
            else:
                self.records.setdefault(split, []).append(record)


@pause_garbage_collection()
def load_records(
    data: str, selection: ColumnSelection | None = None, *, held_out: bool = False
) -> RecordDataset:
    """Read the records of a path or of `hf:ID`.

    Args:
        data: The dataset.
        selection: The columns of the prompts (text) and of their answers (label). Default:
            those that have the names of a known layout.
        held_out: See `resolve_dataset`.

    Raises:
        UserError: The data is unreadable or has no records, or a record is malformed.
    """
    dataset = RecordDataset(selection)
    if data.startswith(HUB_PREFIX):
        dataset.selection = selection.for_hub(data) if selection else None
        _read_hub_splits(dataset, data, held_out=held_out)
    else:
        dataset.files = resolve_dataset(Path(data), held_out=held_out)
        dataset.notes += dataset.files.describe_unused(Path(data))
        track_dataset(dataset.files)
        for split, shards in dataset.files.shards.items():
            for shard in shards:
                with _open_shard(shard, selection) as table:
                    rows = ((f"{table.unit} {line:,}", cells) for line, cells in table.rows())
                    dataset.add_rows(split, table.name, table.names, rows)
                    dataset.notes += table.notes
                    dataset.is_columnar |= table.is_columnar
    if "train" not in dataset.records:
        hint = f"the column {selection.label} is empty" if selection else NO_RECORDS_HINT
        raise UserError(f"{data} has no record with a completion", hint)
    if dataset.has_sharegpt_calls:  # conversations without a call get the same format of tools
        for records in dataset.records.values():
            records[:] = [
                record._replace(tools=wrap_tools(record.tools))
                if isinstance(record, Conversation)
                else record
                for record in records
            ]
    _note_unused_content(dataset, data)
    return dataset


@contextlib.contextmanager
def _open_shard(shard: Path, selection: ColumnSelection | None) -> Iterator[InputTable]:
    """Open a table. If the user names its columns, it need not have a header."""
    if selection is None:
        with open_table(shard, known=RECORD_COLUMNS) as table:
            yield table
    else:
        with open_column_table(shard, selection) as opened:
            yield opened.table


def _note_unused_content(dataset: RecordDataset, data: str) -> None:
    if unused := [name for name, role in dataset.columns.items() if role == "unused"]:
        dataset.notes.append(f"{data}: columns not used: {', '.join(unused)}")
    # LLaVA's and LLaMA-Factory's records list their images next to the messages.
    if images := match_column(("image", "images"), unused):
        dataset.notes.append(
            WarningNote(
                f"{data}: only text is trained on, so the model sees these "
                f"conversations without the column {images}"
            )
        )
    if dataset.num_skipped:
        dataset.notes.append(f"{data}: skipped {dataset.num_skipped:,} rows without a completion")


def list_record_files(data: str, *, held_out: bool = False) -> list[Path]:
    """Return the files that `load_records` would read, and record them as inputs of the run."""
    if data.startswith(HUB_PREFIX):
        splits, _ = _load_hub_splits(data, held_out=held_out)
        return [Path(file["filename"]) for rows in splits.values() for file in rows.cache_files]
    files = resolve_dataset(Path(data), held_out=held_out)
    track_dataset(files)
    shards = [shard for split in files.shards.values() for shard in split]
    return [
        file
        for shard in shards
        for file in (list_saved_shards(shard) if shard.is_dir() else [shard])
    ]


def _load_hub_splits(data: str, *, held_out: bool) -> tuple[dict[SplitName, Any], list[str]]:
    spec = parse_dataset_spec(data)
    loaded = load_hub_split(spec.repository, spec.config, spec.split, "pass a local file instead")
    if spec.split is not None:
        loaded = {"validation" if held_out else "train": loaded}
    names, notes = select_named_splits(spec.repository, loaded, held_out=held_out)
    return {split: loaded[name] for split, name in names.items()}, list(notes)


def _read_hub_splits(dataset: RecordDataset, data: str, *, held_out: bool) -> None:
    splits, notes = _load_hub_splits(data, held_out=held_out)
    dataset.notes += notes
    dataset.is_columnar = True
    for split, table in splits.items():
        columns = list(table.column_names)
        rows = (
            (f"row {number:,}", [row[column] for column in columns])
            for number, row in enumerate(table, 1)
        )
        dataset.add_rows(split, data, columns, rows)
