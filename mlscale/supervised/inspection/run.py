"""`mlscale data inspect`: read a dataset with the readers of the other commands."""

from __future__ import annotations

import contextlib
import itertools
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from mlscale.core.data.conversations import Completion
from mlscale.core.data.corpus.config import TextReadOptions
from mlscale.core.data.corpus.read import Corpus, open_corpus
from mlscale.core.data.corpus.records import match_text_columns
from mlscale.core.data.hub import parse_dataset_spec, sample_hub_rows
from mlscale.core.data.labeled.base import MULTILABEL_SEPARATOR
from mlscale.core.data.labeled.column_names import LABEL_COLUMNS, match_column
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.labeled.files import find_split_directories
from mlscale.core.data.labeled.registry import BUILTIN_TASK_NAMES, load_labeled_dataset
from mlscale.core.data.reader_flags import replace_flags, replace_flags_in_errors
from mlscale.core.data.source import describe_usage
from mlscale.core.data.splits import DatasetFiles
from mlscale.core.errors import UserError
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.supervised.data.conversation_files import load_records
from mlscale.supervised.data.kinds import DataKind, infer_data_kind
from mlscale.supervised.inspection.config import InspectConfig
from mlscale.supervised.inspection.summary import MAX_EXAMPLE_CHARS, NUM_EXAMPLES, DatasetSummary

READER_FLAG_REPLACEMENTS = {
    r"(; )?(use|override this with) --(kind|objective)( (classes|multilabel|text-\w+))?$": "",
    r"use --errors replace to substitute U\+FFFD, or ": "",
    r"(for token classification, )?use --task FILE\.py:FUNCTION": "omit --model",
    r" with --(task|data) FILE\.csv|^--(task|data) ": "",
}
TASK_TYPE_NAMES = {
    "classes": "texts with one class each",
    "number": "texts with a numeric label",
    "tags": "sentences with one tag per word",
    "labels": "texts with several labels each",
}


def run(config: InspectConfig, run: Run) -> Result:
    """Describe the splits, columns, labels and first examples of a dataset.

    Raises:
        UserError: A training command would reject the dataset.
    """
    with replace_flags_in_errors(READER_FLAG_REPLACEMENTS):
        summary = _inspect(config)
    for note in summary.notes:
        run.note(replace_flags(note, READER_FLAG_REPLACEMENTS))
    examples = [
        {name: text[:MAX_EXAMPLE_CHARS] for name, text in example.items()}
        for example in summary.examples
    ]
    labels = [{"label": label, "count": count} for label, count in summary.labels.items()]
    return Result(
        study=run.study,
        protocol={"kind": summary.kind, **summary.usage, "tokens": dict(summary.tokens)},
        tables={"labels": labels, "examples": examples},
    )


def _inspect(config: InspectConfig) -> DatasetSummary:
    if config.model is not None:
        from mlscale.supervised.inspection.tokenized import inspect_with_model

        return inspect_with_model(config)
    readers = {
        "text": _inspect_text,
        "labeled": _inspect_labeled,
        "conversations": _inspect_records,
        "images": _inspect_images,
    }
    if config.kind != "auto":
        return readers[config.kind](config)
    kind, labels, _, question_note, has_numeric_labels = _infer_kind(config)
    try:
        summary = readers[kind](config)
    except UserError as error:
        if kind == "text" and Path(config.path).is_dir():  # e.g. class directories of .eml files
            with contextlib.suppress(UserError):
                return _inspect_labeled(config)
        if kind == "labeled" and not config.label_column and not error.hint:
            raise UserError(error.message, "to ignore the labels, use --kind text") from error
        raise
    if kind == "conversations" and question_note:
        summary.notes.append(question_note)
    if kind == "text" and labels:
        summary.notes.append(
            f"--kind labeled reads labels from {', '.join(labels)}, as pretrain finetune does"
        )
    elif kind == "labeled" and has_numeric_labels and not match_column(LABEL_COLUMNS, labels):
        summary.notes.append(f"if {', '.join(labels)} only describes the texts, use --kind text")
    return summary


def _infer_kind(config: InspectConfig) -> DataKind:
    """Infer the kind of the data without a model, which would decide the ambiguous cases."""
    kind = infer_data_kind(config.path, _select_columns(config))
    if kind.question_note and kind.labels:  # BoolQ's answers are also the classes of a classifier
        as_table = infer_data_kind(config.path, _select_columns(config), reads_records=False)
        if as_table.name == "labeled":
            return kind._replace(name="labeled")
    return kind


def _select_columns(config: InspectConfig) -> ColumnSelection:
    return ColumnSelection(config.text_column, label=config.label_column)


def _inspect_images(config: InspectConfig) -> DatasetSummary:
    from mlscale.supervised.data.labeled_images import open_image_splits

    if config.text_column:
        raise UserError("--text-column does not apply to images", "remove it")
    train, test, _ = open_image_splits(config.path, config.label_column)
    counts = {"train": len(train.labels), **({"test": len(test.labels)} if test else {})}
    return DatasetSummary(
        kind="images with one class each",
        usage={"examples": counts},
        examples=[
            {"image": "{} x {} pixels".format(*train.read(index).size), "label": label}
            for index, label in enumerate(train.labels[:NUM_EXAMPLES])
        ],
        labels=dict(Counter(train.labels).most_common()),
    )


def _inspect_records(config: InspectConfig) -> DatasetSummary:
    dataset = load_records(config.path)
    counts = {str(split): len(records) for split, records in dataset.records.items()}
    examples = [
        record._asdict()
        if isinstance(record, Completion)
        else {
            f"{index} {turn['role']}": turn["content"]
            for index, turn in enumerate(record.messages, 1)
        }
        for record in dataset.records["train"][:NUM_EXAMPLES]
    ]
    usage = describe_usage(
        dataset.files, dataset.columns, counts | {"skipped": dataset.num_skipped}
    )
    return DatasetSummary(
        kind="conversations or completions", usage=usage, examples=examples, notes=dataset.notes
    )


def _inspect_labeled(config: InspectConfig) -> DatasetSummary:
    name = f"./{config.path}" if config.path in BUILTIN_TASK_NAMES else config.path
    dataset = load_labeled_dataset(name, None, _select_columns(config), is_preview=True)
    train = dataset.source_splits["train"]
    separator = " " if dataset.kind == "tags" else MULTILABEL_SEPARATOR
    labels: Counter[str] = Counter()
    for joined, count in Counter(example.label for example in train).items():
        for label in filter(None, joined.split(separator)):
            labels[label] += count
    counts = {str(split): len(examples) for split, examples in dataset.source_splits.items()}
    return DatasetSummary(
        kind=TASK_TYPE_NAMES[dataset.kind],
        usage=describe_usage(
            dataset.files, dataset.columns, counts | {"skipped": dataset.num_skipped}
        ),
        examples=[
            {"text": example.text, **({"pair": example.pair} if example.pair else {})}
            | {"label": example.label.replace(MULTILABEL_SEPARATOR, ", ")}
            for example in train[:NUM_EXAMPLES]
        ],
        labels={} if dataset.kind == "number" else dict(labels.most_common()),
        notes=list(dataset.notes),
    )


def _inspect_text(config: InspectConfig) -> DatasetSummary:
    rules = TextReadOptions(long_lines="cut")
    column = config.text_column or ""
    corpora = {"train": open_corpus([config.path], rules=rules, column=column)}
    if corpora["train"].has_held_out_split:
        corpora["test"] = open_corpus(
            [config.path],
            rules=rules,
            column=column,
            preferred_column=corpora["train"].column,
            split="held_out",
        )
    train = corpora["train"]
    notes = list(corpora["train"].notes)
    train.on_note = notes.append
    test_files = list(corpora["test"].paths) if "test" in corpora else []
    unused = [path for path in train.unused if path not in test_files]
    files = DatasetFiles({"train": list(train.paths), "test": test_files}, unused)
    columns = train.describe_usage().get("columns", {})
    if train.hub:
        names, _ = sample_hub_rows(config.path)
        texts = match_text_columns(parse_dataset_spec(config.path).column or train.column, names)
        columns = dict.fromkeys(names, "unused") | dict(zip(texts, ("text", "pair"), strict=False))
    elif config.kind == "auto" and not columns and find_split_directories(Path(config.path)):
        notes.append(
            "--kind labeled reads the subdirectories as classes, as pretrain finetune does"
        )
    counts = {split: sum(1 for _ in _iter_examples(corpus)) for split, corpus in corpora.items()}
    return DatasetSummary(
        kind="text, counted in records or nonempty lines",
        usage=describe_usage(files, columns, counts),
        examples=[{"text": text} for text in itertools.islice(_iter_examples(train), NUM_EXAMPLES)],
        notes=notes,
    )


def _iter_examples(corpus: Corpus) -> Iterator[str]:
    for text, is_record in corpus.iter_texts():
        yield from [text] if is_record else filter(str.strip, text.split("\n"))
