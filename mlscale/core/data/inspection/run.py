"""`mlscale data inspect`: read a dataset with the readers of the other commands."""

from __future__ import annotations

import itertools
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

from mlscale.core.data.conversation_files import load_records
from mlscale.core.data.conversations import Completion, find_record_columns
from mlscale.core.data.corpus.config import TextReadOptions
from mlscale.core.data.corpus.read import open_corpus
from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.inspection.summary import MAX_EXAMPLE_CHARS, NUM_EXAMPLES, DatasetSummary
from mlscale.core.data.labeled.base import MULTILABEL_SEPARATOR
from mlscale.core.data.labeled.columns import LABEL_COLUMNS, TAG_LIST_COLUMNS, ColumnSelection
from mlscale.core.data.labeled.registry import BUILTIN_TASK_NAMES, load_labeled_dataset
from mlscale.core.data.resolve import read_column_names
from mlscale.core.data.source import describe_usage
from mlscale.core.data.splits import DatasetFiles
from mlscale.core.runs.results import Result

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mlscale.core.data.corpus.read import Corpus
    from mlscale.core.data.inspection.config import InspectConfig
    from mlscale.core.runs.run import Run

TAGGING_SUFFIXES = frozenset({".conll", ".conllu", ".bio", ".iob", ".iob2"})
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
    if config.model is not None:
        from mlscale.core.data.inspection.tokenized import inspect_with_model

        summary = inspect_with_model(config)
    else:
        readers = {
            "text": _inspect_text,
            "labeled": _inspect_labeled,
            "conversations": _inspect_records,
        }
        summary = readers[_infer_kind(config) if config.kind == "auto" else config.kind](config)
    for note in dict.fromkeys(summary.notes):
        run.note(note)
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


def _infer_kind(config: InspectConfig) -> str:
    if config.label_column:
        return "labeled"
    path, names = Path(config.path), read_column_names(config.path)
    if find_record_columns(names) and not config.text_column:
        return "conversations"
    known = map(normalize_column_name, (*LABEL_COLUMNS, *TAG_LIST_COLUMNS))
    has_labels = not set(known).isdisjoint(map(normalize_column_name, names))
    files = path.iterdir() if path.is_dir() else [path]
    return (
        "labeled"
        if has_labels or any(file.suffix in TAGGING_SUFFIXES for file in files)
        else "text"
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
    text, _, pair = (config.text_column or "").partition(",")
    name = f"./{config.path}" if config.path in BUILTIN_TASK_NAMES else config.path
    dataset = load_labeled_dataset(
        name, None, ColumnSelection(text or None, pair or None, config.label_column)
    )
    train = dataset.source_splits["train"]
    separator = " " if dataset.kind == "tags" else MULTILABEL_SEPARATOR
    labels = Counter(
        label for example in train for label in example.label.split(separator) if label
    )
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
        notes=[note.removesuffix("; override this with --kind") for note in dataset.notes],
    )


def _inspect_text(config: InspectConfig) -> DatasetSummary:
    rules, column = TextReadOptions(long_lines="cut"), config.text_column or "text"
    corpora = {"train": open_corpus([config.path], rules=rules, column=column)}
    if corpora["train"].has_held_out_split:
        corpora["test"] = open_corpus([config.path], rules=rules, column=column, split="held_out")
    train, notes = corpora["train"], list(corpora["train"].notes)
    train.on_note = notes.append
    test_files = list(corpora["test"].paths) if "test" in corpora else []
    unused = [path for path in train.unused if path not in test_files]
    files = DatasetFiles({"train": list(train.paths), "test": test_files}, unused)
    columns = {
        name: "text" if normalize_column_name(name) == normalize_column_name(column) else "unused"
        for name in read_column_names(config.path)
        if name
    }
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
