"""Supervised fine-tuning of a causal language model on conversations or completions.

Shape letters: B batch size; T sequence length.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn.utils.rnn import pad_sequence

from mlscale.core.data.conversation_files import load_records
from mlscale.core.data.labeled.base import Example, split_examples
from mlscale.core.data.resolve import check_disjoint
from mlscale.core.data.source import describe_usage, hash_arrays
from mlscale.core.errors import UserError
from mlscale.core.resources.size_checks import override
from mlscale.core.tasks.definition import Task
from mlscale.core.tasks.objective import IGNORE_INDEX
from mlscale.core.tasks.pretrained.base import PretrainedTask, describe_data
from mlscale.core.tasks.pretrained.chat_encoding import encode_record
from mlscale.core.tasks.pretrained.language_modeling import check_trial_memory

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor

    from mlscale.core.data.conversation_files import RecordDataset
    from mlscale.core.data.conversations import Completion, Conversation
    from mlscale.core.tasks.options import TaskOptions
    from mlscale.core.tasks.pretrained.models import PretrainedModel

    Records = Sequence[Completion | Conversation]

DEFAULT_CHAT_SEQ_LEN = 1_024
"""Source: the default `max_length` of TRL's `SFTConfig`."""


@dataclass(slots=True)
class EncodedSplit:
    """The examples of one split, each as input IDs and labels (2, T).

    Attributes:
        examples: The examples that have a target.
        num_truncated: Number of those that were truncated.
        num_skipped: Number of records without a target, before or after truncation.
    """

    examples: list[NDArray[np.int32]] = field(default_factory=list)
    num_truncated: int = 0
    num_skipped: int = 0


def encode_split(records: Records, tokenizer: Any, seq_len: int, train_on: str) -> EncodedSplit:
    """Tokenize records, keep the first `seq_len` tokens, and skip those left without a target."""
    split = EncodedSplit()
    for record in records:
        input_ids, is_target = encode_record(record, tokenizer, train_on_all=train_on == "all")
        if not any(is_target[1:seq_len]):  # no position predicts the first token
            split.num_skipped += 1
            continue
        split.num_truncated += len(input_ids) > seq_len
        labels = np.where(is_target, input_ids, IGNORE_INDEX)
        split.examples.append(np.array([input_ids[:seq_len], labels[:seq_len]], np.int32))
    return split


def pad_examples(examples: list[NDArray[np.int32]], pad_id: int) -> dict[str, Tensor]:
    """Pad examples on the right, and return the model's keyword arguments, each (B, T)."""
    input_ids, labels = zip(
        *(torch.from_numpy(example).long() for example in examples), strict=True
    )
    return {
        "input_ids": pad_sequence(list(input_ids), batch_first=True, padding_value=pad_id),
        "attention_mask": pad_sequence(list(map(torch.ones_like, input_ids)), batch_first=True),
        "labels": pad_sequence(list(labels), batch_first=True, padding_value=IGNORE_INDEX),
    }


def build_chat_task(
    model: PretrainedModel, objective: str, data: str, options: TaskOptions, max_train: int | None
) -> PretrainedTask:
    """Read and tokenize fine-tuning records.

    Raises:
        UserError: A record is malformed, or a split has no example with a target.
    """
    tokenizer, dataset = model.load_tokenizer(), load_records(data)
    seq_len = model.choose_seq_len(options.seq_len, objective, DEFAULT_CHAT_SEQ_LEN)
    train, test = (
        encode_split(records, tokenizer, seq_len, options.train_on)
        for records in _choose_splits(dataset, options.test_data)
    )
    for name, split in (("training", train), ("test", test)):
        if not split.examples:
            raise UserError(
                f"no {name} example of {data} has a completion within {seq_len} tokens",
                "raise --seq-len"
                if split.num_skipped
                else "use more examples, or pass --test-data",
            )
    longest = max(example.shape[1] for example in (*train.examples, *test.examples))
    check_trial_memory(model, override(options, seq_len=longest))
    counts = {
        "train": len(train.examples),
        "test": len(test.examples),
        "skipped": dataset.num_skipped + train.num_skipped + test.num_skipped,
        "truncated": train.num_truncated + test.num_truncated,
    }
    targets = "all tokens" if options.train_on == "all" else "the completions"
    sizes = f"{counts['train']:,} training and {counts['test']:,} test examples"
    notes = [*dataset.notes, f"{sizes}; the loss covers {targets}"]
    if num_skipped := train.num_skipped + test.num_skipped:
        notes.append(
            f"skipped {num_skipped:,} examples without a completion in their first {seq_len} tokens"
        )
    if counts["truncated"]:
        notes.append(f"truncated {counts['truncated']:,} examples to {seq_len} tokens (--seq-len)")
    definition = Task(
        model=functools.partial(model.build, objective),
        train=train.examples,
        test=test.examples,
        collate=functools.partial(pad_examples, pad_id=tokenizer.pad_token_id or 0),
    )
    digests = [hash_arrays(split.examples) for split in (train, test)]
    usage = describe_usage(dataset.files, dataset.columns, counts)
    source = describe_data(data, digests, "the token IDs and labels of the examples", usage)
    return PretrainedTask(definition, tokenizer, source, notes)


def _choose_splits(dataset: RecordDataset, test_data: str | None) -> tuple[Records, Records]:
    """Return the training and test records, and update `dataset` to the files that are used."""
    records, files = dataset.records, dataset.files
    test_split = (
        None if test_data else next((name for name in ("test", "dev") if name in records), None)
    )
    for split in records.keys() - {"train", test_split}:
        dataset.notes.append(
            f"the dataset's {'validation' if split == 'dev' else split} split is not used"
        )
        files.unused += files.shards.pop(split, [])
    if test_data is not None:
        held_out = load_records(test_data, held_out=True)
        test_files = held_out.files.shards.get("train", [])
        check_disjoint(files.shards.get("train", []), test_files, "--test-data")
        files.shards["test"] = test_files
        dataset.notes += held_out.notes
        dataset.num_skipped += held_out.num_skipped
        return records["train"], held_out.records["train"]
    if test_split is not None:
        return records["train"], records[test_split]
    # Equal records stay in one split.
    keys = [Example(repr(record), str(index)) for index, record in enumerate(records["train"])]
    train, test, _ = split_examples(keys, has_test=True)
    return [records["train"][int(key.label)] for key in train], [
        records["train"][int(key.label)] for key in test
    ]
