"""Selection and tokenization of the training and test records of a fine-tuning dataset.

An example is stored as one array: a target as its token ID, and any other token as `~ID`.

Shape letters: T sequence length.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import date
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.chat.encoding import EncodedRecord, RecordEncoder
from mlscale.core.data.conversations import Completion, Conversation, remove_nulls
from mlscale.core.data.copies import select_without_copies
from mlscale.core.data.holdout import (
    HELD_OUT_FRACTION,
    assign_splits,
    choose_prompt_positions,
    compute_position,
)
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.resolve import add_test_files
from mlscale.core.data.source import describe_usage, hash_arrays
from mlscale.core.data.splits import SplitName
from mlscale.core.errors import UserError
from mlscale.core.runs.reporter import get_active_reporter
from mlscale.supervised.data.conversation_files import RecordDataset, load_records
from mlscale.supervised.tasks.base import sample_subset_indices
from mlscale.supervised.tasks.objective import IGNORE_INDEX
from mlscale.supervised.tasks.options import TaskOptions

if TYPE_CHECKING:
    Records = Sequence[Completion | Conversation]

RECORDS_PER_CALL = 128
OWN_TEST_SPLITS: tuple[SplitName, ...] = ("test", "dev")
"""The splits of `--data` that can be the test set, in order of preference."""


class ChatSettings(NamedTuple):
    """Everything that the examples depend on, besides the files' contents and the tokenizer."""

    data: str
    test_data: str | None
    seq_len: int
    train_on_all: bool
    today: date
    max_train_samples: int | None
    seed: int
    selection: ColumnSelection | None = None
    reads_validation: bool = False
    leaves_out_copies: bool = True


def select_record_columns(options: TaskOptions) -> ColumnSelection | None:
    """Return the columns of a table whose labels are the answers, if the options name them."""
    if options.label_column is None:
        return None
    return ColumnSelection(options.text_column, label=options.label_column)


def unpack_example(stored_T: NDArray[np.int32]) -> NDArray[np.int32]:
    """Return a stored example's input IDs and labels (2, T)."""
    return np.stack(
        [np.maximum(stored_T, ~stored_T), np.where(stored_T < 0, IGNORE_INDEX, stored_T)]
    )


def tokenize_splits(
    settings: ChatSettings, tokenizer: Any
) -> tuple[list[NDArray[np.int32]], dict[str, Any]]:
    """Return the training, test and then the validation examples, and a JSON description.

    Raises:
        UserError: A record is malformed, or a split has no example with a target.
    """
    dataset = load_records(settings.data, settings.selection)
    encoder = SplitEncoder(settings, tokenizer)
    train_records, test_records, is_test_columnar = _choose_splits(dataset, settings)
    is_automatic = len(train_records) < len(dataset.records["train"])
    has_validation = _has_validation(dataset, settings, test_records)
    held_out = [*test_records, *(dataset.records["dev"] if has_validation else ())]
    kept, copy_notes = select_without_copies(_hash_records(train_records), _hash_records(held_out))
    dataset.notes += copy_notes
    train_records = [train_records[index] for index in kept]
    train = encoder.encode(
        "training", train_records, settings.max_train_samples, dataset.is_columnar
    )
    test = encoder.encode("test", test_records, None, is_test_columnar)
    validation = []
    if has_validation:
        validation = encoder.encode("validation", dataset.records["dev"], None, dataset.is_columnar)
    counts = encoder.counts
    seq_len = settings.seq_len
    targets = "all tokens" if settings.train_on_all else "the completions"
    sizes = f"{len(train):,} training and {len(test):,} test examples"
    notes = [*dataset.notes, f"{sizes}; the loss covers {targets}", *encoder.describe_findings()]
    if counts["skipped"]:
        notes.append(
            f"skipped {counts['skipped']:,} examples without a completion in their first "
            f"{seq_len} tokens"
        )
    if counts["truncated"]:
        notes.append(f"truncated {counts['truncated']:,} examples to {seq_len} tokens (--seq-len)")
    examples = {
        "train": len(train),
        "test": len(test),
        "skipped": dataset.num_skipped + counts["skipped"],
        "truncated": counts["truncated"],
    }
    return [*train, *test, *validation], {
        "lengths": [list(map(len, split)) for split in (train, test, validation)],
        "is_automatic": is_automatic,
        "digests": encoder.digests,
        "usage": describe_usage(dataset.files, dataset.columns, examples),
        "notes": notes,
        "has_completions": any(isinstance(record, Completion) for record in train_records),
    }


class SplitEncoder:
    """Truncates examples, skips those left without a target, and counts both."""

    def __init__(self, settings: ChatSettings, tokenizer: Any) -> None:
        self._settings = settings
        self._encoder = RecordEncoder(
            tokenizer,
            settings.today,
            train_on_all=settings.train_on_all,
            # A resumed run that began with the copies also began with labels for all parts.
            excludes_parts=settings.leaves_out_copies,
        )
        self.counts: Counter[str] = Counter()
        self.digests: list[str] = []

    def encode(
        self, name: str, records: Records, max_examples: int | None, is_columnar: bool
    ) -> list[NDArray[np.int32]]:
        """Return the examples of a random subset of a split's records, and add their digest."""
        indices = sample_subset_indices(len(records), max_examples, self._settings.seed)
        subset = [remove_nulls(records[k]) if is_columnar else records[k] for k in indices]
        return self._encode_all(name, subset)

    def describe_findings(self) -> list[str]:
        """Return the notes about the conversations that have been encoded."""
        return [
            f"in {count:,} {'conversation' if count == 1 else 'conversations'}, {finding}"
            for finding, count in sorted(self._encoder.findings.items())
        ]

    def _encode_all(self, name: str, records: Records) -> list[NDArray[np.int32]]:
        """Return the examples that have a target."""
        settings = self._settings
        examples = []
        for encoded in self._iter_encoded(name, records):
            if encoded.is_target[1 : settings.seq_len].any():  # nothing predicts the first token
                self.counts["truncated"] += len(encoded.input_ids) > settings.seq_len
                examples.append(self._pack(encoded))
        self.counts["skipped"] += len(records) - len(examples)
        if not examples:
            problem = (
                f"no {name} example of {settings.data} has a completion within "
                f"{settings.seq_len} tokens"
            )
            hint = "raise --seq-len" if records else "use more examples, or pass --test-data"
            if records and self._encoder.findings:
                hint += ", or use other data or another chat template"
            raise UserError("; ".join([problem, *self.describe_findings()]), hint)
        self.digests.append(hash_arrays(map(unpack_example, examples)))
        return examples

    def _iter_encoded(self, name: str, records: Records) -> Iterator[EncodedRecord]:
        for start in range(0, len(records), RECORDS_PER_CALL):
            batch = records[start : start + RECORDS_PER_CALL]
            yield from self._encoder.encode(batch)
            if start:
                get_active_reporter().progress(
                    start + len(batch), len(records), f"tokenizing the {name} examples"
                )

    def _pack(self, encoded: EncodedRecord) -> NDArray[np.int32]:
        ids_T = encoded.input_ids[: self._settings.seq_len]
        return np.where(encoded.is_target[: len(ids_T)], ids_T, ~ids_T)


def _choose_splits(dataset: RecordDataset, settings: ChatSettings) -> tuple[Records, Records, bool]:
    """Return the training and test records, and whether the latter are columnar.

    This updates `dataset` to the files that are used.
    """
    records = dataset.records
    files = dataset.files
    own_splits = [split for split in OWN_TEST_SPLITS if split in records]
    if settings.test_data is not None:
        held_out = load_records(settings.test_data, settings.selection, held_out=True)
        tested = held_out.records["train"]
        # `--data train.jsonl` brings along test.jsonl, which `--test-data` may name as well.
        others = [split for split in own_splits if records[split] != tested]
        is_validated = _has_validation(dataset, settings, tested)
        notes = [_describe_unused(split) for split in others if split != "dev" or not is_validated]
        dataset.notes = add_test_files(
            files,
            Path(settings.data),
            held_out.files,
            Path(settings.test_data),
            [*dataset.notes, *notes, *held_out.notes],
        )
        if others == own_splits:  # otherwise, these rows have been counted
            dataset.num_skipped += held_out.num_skipped
        return records["train"], tested, held_out.is_columnar
    if own_splits:
        test_split, *unused_splits = own_splits
        if _has_validation(dataset, settings, records[test_split]):
            unused_splits = []
        for split in unused_splits:
            dataset.notes.append(_describe_unused(split))
            files.unused += files.shards.pop(split, [])
        return records["train"], records[test_split], dataset.is_columnar
    examples = records["train"]
    positions = choose_prompt_positions(
        [compute_position(format_key(record, is_whole=False)) for record in examples],
        _hash_records(examples),
    )
    assignment = assign_splits(positions, test=HELD_OUT_FRACTION)
    dataset.notes += assignment.notes
    train, test = (assignment.select(examples, split) for split in ("train", "test"))
    return train, test, dataset.is_columnar


def _has_validation(dataset: RecordDataset, settings: ChatSettings, test: Records) -> bool:
    """Return whether the dataset's validation split is needed, and is not the test set."""
    return settings.reads_validation and dataset.records.get("dev", test) != test


def _hash_records(records: Records) -> list[float]:
    return [compute_position(format_key(record, is_whole=True)) for record in records]


def format_key(record: Completion | Conversation, *, is_whole: bool) -> str:
    """Return the text of a record, or only the part that the model is given."""
    record = remove_nulls(record)
    if isinstance(record, Completion):
        return f"{record.prompt} {record.completion}" if is_whole else record.prompt
    contents = [
        message.get("content") or message.get("tool_calls")
        for message in record.messages
        if is_whole or message["role"] != "assistant"
    ]
    return " ".join(
        content if isinstance(content, str) else json.dumps(content, sort_keys=True, default=str)
        for content in contents
    )


def _describe_unused(split: SplitName) -> str:
    return f"the dataset's {'validation' if split == 'dev' else split} split is not used"
