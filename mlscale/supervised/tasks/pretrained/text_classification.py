"""Sequence classification, regression and multi-label classification on labeled texts."""

from __future__ import annotations

import functools
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from mlscale.core.data.holdout import HELD_OUT_FRACTION
from mlscale.core.data.labeled.base import (
    MULTILABEL_SEPARATOR,
    Example,
    LabeledDataset,
    get_given_splits,
    hash_labeled_texts,
    list_text_keys,
    remove_copies,
    split_examples,
)
from mlscale.core.data.labeled.columns import ColumnSelection, get_text_columns
from mlscale.core.data.labeled.labels import TASK_TYPES_BY_OPTION
from mlscale.core.data.labeled.registry import BUILTIN_TASK_NAMES, load_labeled_dataset
from mlscale.core.data.resolve import add_test_files
from mlscale.core.data.source import describe_usage
from mlscale.core.errors import UserError
from mlscale.core.training.task import Task
from mlscale.supervised.tasks.options import TaskOptions, needs_validation
from mlscale.supervised.tasks.pretrained.base import (
    SPLIT_BY_CONTENT,
    PretrainedTask,
    check_test_classes,
    describe_data,
)

if TYPE_CHECKING:
    from mlscale.supervised.tasks.pretrained.models import PretrainedModel

EXAMPLES_PER_CALL = 1_000
PROBLEM_TYPES = {
    "classes": "single_label_classification",
    "number": "regression",
    "labels": "multi_label_classification",
}
"""Transformers' `problem_type` for each supported kind of label."""


class TextCollator:
    """Tokenizes labeled texts, and pads them to the longest of the batch.

    Args:
        tokenizer: A Transformers tokenizer.
        seq_len: Longer texts are truncated.
        kind: A key of `PROBLEM_TYPES`.
        class_ids: The index of each class name.
        num_labels: The number of model outputs.
    """

    def __init__(
        self, tokenizer: Any, seq_len: int, kind: str, class_ids: Mapping[str, int], num_labels: int
    ) -> None:
        self._tokenizer = tokenizer
        self._seq_len = seq_len
        self._kind = kind
        self._class_ids = class_ids
        self._num_labels = num_labels

    def __call__(self, examples: list[Example]) -> dict[str, Tensor]:
        """Return the model's keyword arguments for a batch."""
        has_pairs = any(example.pair is not None for example in examples)
        encoded = self._tokenizer(
            [example.text for example in examples],
            [example.pair or "" for example in examples] if has_pairs else None,
            padding=True,
            padding_side="right",  # absolute position embeddings count from the left
            truncation=True,
            max_length=self._seq_len,
            return_tensors="pt",
        )
        labels = torch.tensor([self._encode_label(example.label) for example in examples])
        return {**encoded, "labels": labels}

    def _encode_label(self, label: str) -> int | float | list[float]:
        if self._kind == "classes":
            return self._class_ids[label]
        if self._kind == "number":
            return float(label)
        present = {self._class_ids[name] for name in label.split(MULTILABEL_SEPARATOR) if name}
        return [float(index in present) for index in range(self._num_labels)]


def build_text_classification_task(
    model: PretrainedModel,
    objective: str,
    data: str,
    options: TaskOptions,
    max_train_samples: int | None,
) -> PretrainedTask:
    """Read labeled texts, and give the model a head for their labels.

    Raises:
        UserError: The data is unreadable, or it has one label per word.
    """
    dataset = read_texts(data, options)
    if dataset.kind not in PROBLEM_TYPES:
        raise UserError(
            f"{data} has one label per word, but --model supports only one per text",
            "for token classification, use --task FILE.py:FUNCTION",
        )
    train, test, notes = _choose_splits(dataset, data, options)
    is_automatic = len(train) < len(dataset.source_splits["train"])
    validation = _get_validation(dataset, train, test)
    held_out = (*test, *validation) if needs_validation(options) else test
    train, copy_notes = remove_copies(train, held_out, dataset.kind)
    notes += copy_notes

    if dataset.kind != "number":
        alternative = ""
        if options.label_column and "causal-lm" in model.objectives:
            alternative = "pass --objective causal-lm to train on the labels as answers"
        notes += check_test_classes(
            _list_labels(dataset, train), _list_labels(dataset, test), alternative
        )

    model.config.problem_type = PROBLEM_TYPES[dataset.kind]
    class_ids = model.set_classes(_list_classes(dataset, test))
    tokenizer = model.load_tokenizer()
    _ensure_pad_token(model, tokenizer)
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")  # data loading workers are forked
    seq_len = model.choose_seq_len(options.seq_len, objective)
    definition = Task(
        model=functools.partial(model.build, objective),
        train=train,
        test=test,
        validation=validation or None,
        collate=TextCollator(tokenizer, seq_len, dataset.kind, class_ids, model.config.num_labels),
    )
    targets = "numeric labels" if dataset.kind == "number" else f"{len(class_ids):,} classes"
    notes.append(f"{len(train):,} training and {len(test):,} test texts with {targets}")
    lines = (
        f"{example.label}\t{example.text}\t{example.pair or ''}" for example in (*train, *test)
    )
    num_truncated = _count_truncated([*train, *test], tokenizer, seq_len)
    if num_truncated:
        notes.append(f"truncating {num_truncated:,} texts to {seq_len} tokens (--seq-len)")
    counts = {
        "train": len(train),
        "test": len(test),
        "skipped": dataset.num_skipped,
        "truncated": num_truncated,
    }
    usage = describe_usage(dataset.files, dataset.columns, counts)
    source = describe_data(data, lines, dataset.source.hashed, usage)
    source = replace(source, version=dataset.source.version, license=dataset.source.license)
    return PretrainedTask(
        definition,
        tokenizer,
        source,
        notes,
        SPLIT_BY_CONTENT if is_automatic else "default",
        list_split_keys=functools.partial(list_text_keys, train, dataset.kind),
        test_digest=hash_labeled_texts(test),
    )


def _get_validation(
    dataset: LabeledDataset, train: Sequence[Example], test: Sequence[Example]
) -> list[Example]:
    """Return the dataset's validation examples with known labels, unless they are the test set."""
    examples = dataset.source_splits.get("dev", ())
    if list(examples) == list(test):
        return []
    known = set(_list_labels(dataset, train))
    is_number = dataset.kind == "number"
    return [
        item for item in examples if is_number or known.issuperset(_list_labels(dataset, [item]))
    ]


def _has_integer_targets(dataset: LabeledDataset) -> bool:
    """Return whether the labels were taken for scores, although they can also be class IDs."""
    examples = (example for split in dataset.source_splits.values() for example in split)
    return dataset.kind == "number" and all(float(item.label).is_integer() for item in examples)


def read_texts(data: str, options: TaskOptions) -> LabeledDataset:
    """Read the labeled texts of `--data`."""
    columns = ColumnSelection(options.text_column, label=options.label_column)
    dataset = _read(data, columns, None)
    if options.objective != "auto" and _has_integer_targets(dataset):
        return _read(data, columns, "classes")
    return dataset


def read_test_texts(
    dataset: LabeledDataset, test_data: str, options: TaskOptions
) -> LabeledDataset:
    """Read `--test-data` as the "train" split, with the kind and the columns of a dataset."""
    kind = next(name for name, kind in TASK_TYPES_BY_OPTION.items() if kind == dataset.kind)
    columns = ColumnSelection(
        options.text_column, label=options.label_column, preferred=get_text_columns(dataset.columns)
    )
    return _read(test_data, columns, kind, held_out=True)


def _read(
    data: str, columns: ColumnSelection, kind: str | None, *, held_out: bool = False
) -> LabeledDataset:
    """Read a path or a Hub dataset. A path is never taken for the name of a built-in dataset."""
    return load_labeled_dataset(
        f"./{data}" if data in BUILTIN_TASK_NAMES else data, None, columns, kind, held_out=held_out
    )


def _choose_splits(
    dataset: LabeledDataset, data: str, options: TaskOptions
) -> tuple[Sequence[Example], Sequence[Example], list[str]]:
    """Return the training examples, the test examples and the reader's notes."""
    splits = dataset.source_splits
    notes = [*dataset.reader_notes]
    if (test_data := options.test_data) is not None:
        test_dataset = read_test_texts(dataset, test_data, options)
        notes += [note for note in test_dataset.reader_notes if note not in notes]
        notes = add_test_files(
            dataset.files, Path(data), test_dataset.files, Path(test_data), notes
        )
        return splits["train"], test_dataset.source_splits["train"], notes
    examples, _, test = get_given_splits(splits)
    if test:
        return examples, test, notes
    assignment = split_examples(examples, dataset.kind, test=HELD_OUT_FRACTION)
    if "test" not in assignment.splits:
        raise UserError(
            f"{data} has too few distinct texts per label to hold out a test set",
            "add examples, or pass --test-data; for answers, pass --objective causal-lm",
        )
    train = assignment.select(examples, "train")
    return train, assignment.select(examples, "test"), notes + assignment.notes


def _count_truncated(examples: Sequence[Example], tokenizer: Any, seq_len: int) -> int:
    """Count the examples with more than `seq_len` tokens, without encoding very short ones."""
    limit = (seq_len - tokenizer.num_special_tokens_to_add(pair=True)) // 2  # in bytes
    long = [item for item in examples if len((item.text + (item.pair or "")).encode()) > limit]
    num_truncated = 0
    for start in range(0, len(long), EXAMPLES_PER_CALL):
        batch = long[start : start + EXAMPLES_PER_CALL]
        has_pairs = any(item.pair is not None for item in batch)
        pairs = [item.pair or "" for item in batch] if has_pairs else None
        encoded = tokenizer([item.text for item in batch], pairs, verbose=False)["input_ids"]
        num_truncated += sum(len(input_ids) > seq_len for input_ids in encoded)
    return num_truncated


def _list_classes(dataset: LabeledDataset, test: Sequence[Example]) -> list[str]:
    """Return the class names, including those that occur only in the test set."""
    if dataset.kind == "number":
        return ["value"]
    labels = _list_labels(dataset, (*dataset.source_splits["train"], *test))
    return [*dataset.labels, *sorted(set(labels) - set(dataset.labels))]


def _list_labels(dataset: LabeledDataset, examples: Sequence[Example]) -> list[str]:
    labels = [example.label for example in examples]
    if dataset.kind == "labels":
        return [name for label in labels for name in label.split(MULTILABEL_SEPARATOR) if name]
    return labels


def _ensure_pad_token(model: PretrainedModel, tokenizer: Any) -> None:
    """Pad with the end-of-text token if necessary. A decoder finds the last token by the pad ID."""
    if tokenizer.pad_token_id is None:
        if tokenizer.eos_token_id is None:
            raise UserError(f"the tokenizer of {model.name} has no padding or end-of-text token")
        tokenizer.pad_token = tokenizer.eos_token
    model.config.get_text_config().pad_token_id = tokenizer.pad_token_id
