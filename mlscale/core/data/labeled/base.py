"""The `LabeledDataset` type: labeled examples divided into training, validation and test splits."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from mlscale.core.data.copies import leaves_out_copies, select_without_copies
from mlscale.core.data.holdout import (
    MIN_DISTINCT_INPUTS,
    SPLIT_TITLES,
    SplitAssignment,
    SplitKeys,
    assign_splits,
    compute_position,
)
from mlscale.core.data.labeled.tags import are_span_tags, convert_to_iob2
from mlscale.core.data.source import DataSource, hash_texts
from mlscale.core.data.splits import DatasetFiles, SplitName
from mlscale.core.errors import UserError
from mlscale.core.report.numbers import format_count
from mlscale.core.seeding import make_rng

TaskType = Literal["classes", "number", "tags", "labels"]
"""Task type: classification, regression, token tagging or multi-label classification."""

VALIDATION_FRACTION, TEST_FRACTION = 0.1, 0.2
"""Fractions of examples (or example groups) held out if the source defines no splits."""
MIN_EXAMPLES = 3
MAX_TOY_TEXTS = 5
NUM_SAMPLED_EXAMPLES = 5_000
DEFAULT_PRIMARY_METRICS: dict[TaskType, str] = {
    "classes": "macro_f1",
    "number": "spearman",
    "tags": "span_f1",
    "labels": "macro_f1",
}
MULTILABEL_SEPARATOR = "\n"
"""Separates multiple labels in `Example.label`. Label names can contain spaces and commas."""


@dataclass(frozen=True, slots=True)
class Example:
    """A labeled text or text pair.

    Attributes:
        text: The text. For tagging, words separated by single spaces.
        label: The class name, a number as a string, space-separated tags (one per word), or the
            labels joined by `MULTILABEL_SEPARATOR` ("" for none).
        pair: The second text of a text pair.
        group: Examples of one group, e.g. one document, always go to the same split.
    """

    text: str
    label: str
    pair: str | None = None
    group: str = ""


def hash_labeled_texts(examples: Iterable[Example]) -> str:
    """Compute the SHA-256 of the texts and labels of examples, in any order."""
    return hash_texts(sorted(f"{item.label}\t{item.text}\t{item.pair or ''}" for item in examples))


def hash_in_order(examples: Iterable[Example]) -> str:
    """Compute the SHA-256 of the texts and labels of examples, in their order."""
    return hash_texts(f"{item.label}\t{item.text}\t{item.pair or ''}" for item in examples)


@dataclass(frozen=True, slots=True, kw_only=True)
class LabeledDataset:
    """A fine-tuning dataset with its splits and primary metric.

    Attributes:
        name: Name used in results.
        kind: The task type.
        primary_metric: Name of the primary metric.
        labels: Ordered class, tag or label names that a model can predict. Empty for regression.
        unseen_labels: Classes or tags that occur only in the validation or test split.
        class_order: The class names as the source declares them, if it does.
        train: Training split.
        dev: Validation split, used to select the best epoch.
        test: Test split, which selects nothing.
        source: Provenance of the dataset.
        reader_notes: Messages for the user about how the dataset was read.
        split_notes: Messages for the user about the contents of the splits.
        source_splits: The splits as the source defines them, before any examples are held out.
        files: The files that a local dataset was read from.
        columns: The role of each column of a table, or "unused".
        num_skipped: Number of rows without a text or a label.
    """

    name: str
    kind: TaskType
    primary_metric: str
    labels: tuple[str, ...]
    train: tuple[Example, ...]
    dev: tuple[Example, ...]
    test: tuple[Example, ...]
    source: DataSource
    unseen_labels: tuple[str, ...] = ()
    class_order: tuple[str, ...] = ()
    reader_notes: tuple[str, ...] = ()
    split_notes: tuple[str, ...] = ()
    source_splits: Mapping[SplitName, Sequence[Example]] = field(default_factory=dict)
    files: DatasetFiles = field(default_factory=DatasetFiles)
    columns: Mapping[str, str] = field(default_factory=dict)
    num_skipped: int = 0

    @property
    def notes(self) -> tuple[str, ...]:
        """All messages for the user."""
        return (*self.reader_notes, *self.split_notes)

    @property
    def all_labels(self) -> tuple[str, ...]:
        """The labels of all splits, in the order of the indices of `targets`."""
        return (*self.labels, *self.unseen_labels)

    def targets(self, examples: Sequence[Example]) -> list[Any]:
        """Convert each example's label to its numeric target.

        Returns:
            One item per example: a class index ("classes"), a float ("number"), a list of tag
            indices ("tags"), or a list of 0/1 indicators in the order of `labels` ("labels").
            Classes and tags unseen in training follow `labels`, so they are never predicted.
        """
        if self.kind == "number":
            return [float(example.label) for example in examples]
        if self.kind == "labels":
            label_sets = [set(example.label.split(MULTILABEL_SEPARATOR)) for example in examples]
            return [[int(label in label_set) for label in self.labels] for label_set in label_sets]
        label_indices = {label: index for index, label in enumerate(self.all_labels)}
        if self.kind == "classes":
            return [label_indices[example.label] for example in examples]
        return [[label_indices[tag] for tag in example.label.split(" ")] for example in examples]


def make_labeled_dataset(
    name: str,
    splits: dict[SplitName, Sequence[Example]],
    *,
    origin: str,
    kind: TaskType = "classes",
    classes: Sequence[str] = (),
    primary_metric: str | None = None,
    version: str = "",
    license_name: str = "",
    notes: tuple[str, ...] = (),
    is_fixed: bool = False,
) -> LabeledDataset:
    """Build a task, splitting off the validation and test data that the source lacks.

    Args:
        name: Name of the task.
        splits: Examples by split; "train" is required. A lone held-out split is the test split,
            whatever its name.
        origin: Where the data came from: a directory, a file, a package or the Hub.
        kind: The task type. `resolve_labels` can infer it.
        classes: Class names in index order, which determines the positive class of binary F1.
            Default: sorted by name.
        primary_metric: The primary metric. Default: that of the task type.
        version: Version of the source.
        license_name: License stated by the dataset's owner.
        notes: Messages for the user.
        is_fixed: Whether the examples are those of a built-in task, which never change.

    Raises:
        UserError: There are too few examples, or fewer than two labels.
    """
    # Create the splits that the source lacks.
    train, dev, test = get_given_splits(splits)
    split_notes: list[str] = []
    if not dev:
        examples = train
        if not test and len(examples) < MIN_EXAMPLES:
            raise UserError(f"{origin} has too few examples to split: {len(examples)}")
        if is_fixed:
            assignment = _shuffle_into_splits(examples, TEST_FRACTION, VALIDATION_FRACTION)
        else:
            assignment = split_examples(
                examples, kind, test=0 if test else TEST_FRACTION, validation=VALIDATION_FRACTION
            )
        train, dev = (tuple(assignment.select(examples, split)) for split in ("train", "dev"))
        test = test or tuple(assignment.select(examples, "test"))
        split_notes = assignment.notes
    if not train:
        raise UserError(f"{origin} has no training examples")
    # Collect the labels and record the provenance.
    everything = (*train, *dev, *test)
    labels = _collect_labels(everything if kind == "labels" else train, kind, classes)
    available = _collect_labels(everything if kind == "labels" else splits["train"], kind, classes)
    if kind != "number" and len(available) < 2:
        label = repr(available[0]) if available else "none"
        raise UserError(
            f"{origin}: all examples have the label {label}",
            "provide examples of at least two labels",
        )
    known = set(labels)
    source = DataSource(
        name=name,
        origin=origin,
        version=version,
        license=license_name,
        sha256=hash_in_order(everything),
        hashed="one line per example: label, text and second text, separated by tabs",
    )
    return LabeledDataset(
        name=name,
        kind=kind,
        primary_metric=primary_metric or _default_primary_metric(kind, labels),
        labels=labels,
        train=train,
        dev=dev,
        test=test,
        source=source,
        unseen_labels=tuple(
            label for label in _collect_labels((*dev, *test), kind, ()) if label not in known
        ),
        class_order=tuple(classes),
        reader_notes=notes,
        split_notes=(*split_notes, *_note_leakage(train, (*dev, *test))),
        source_splits=splits,
    )


def sample_training_split(
    splits: dict[SplitName, Sequence[Example]], kind: TaskType
) -> dict[SplitName, Sequence[Example]]:
    """Reduce the training examples to a sample, if that changes no note or error about the splits.

    Examples without a group are assigned independently. So if a sample fills every split and trains
    every label, none of the whole dataset is moved, and only a given split can have copies.
    """
    train, dev, test = get_given_splits(splits)
    sample = train[:: max(1, len(train) // NUM_SAMPLED_EXAMPLES)]
    if len(sample) == len(train) or any(example.group for example in train):
        return splits
    positions = _list_positions(sample)
    assignment = assign_splits(positions, test=TEST_FRACTION, validation=VALIDATION_FRACTION)
    trained = _collect_labels(assignment.select(sample, "train"), kind, ())
    fills_splits = not assignment.notes and len(set(assignment.splits)) == len(SPLIT_TITLES)
    is_enough = fills_splits and trained == _collect_labels(train, kind, ())
    has_copies = bool((dev or test) and _note_leakage(train, (*dev, *test)))
    return {**splits, "train": sample} if is_enough and not has_copies else splits


def get_given_splits(
    splits: Mapping[SplitName, Sequence[Example]],
) -> tuple[tuple[Example, ...], tuple[Example, ...], tuple[Example, ...]]:
    """Return a source's training, validation and test examples. A lone held-out split is last."""
    train, dev, test = (tuple(splits.get(name, ())) for name in ("train", "dev", "test"))
    return (train, dev, test) if test else (train, (), dev)


def split_examples(
    examples: Sequence[Example], kind: TaskType, *, test: float, validation: float = 0.0
) -> SplitAssignment:
    """Split labeled texts by their contents. See `assign_splits`.

    Copies are separated only in a toy dataset, whose few texts cannot fill the splits.
    """
    positions, classes = list_text_keys(examples, kind)
    assignment = assign_splits(positions, test=test, validation=validation, classes=classes)
    has_empty_split = len(set(assignment.splits)) < 1 + bool(test) + bool(validation)
    if has_empty_split and len(set(positions)) <= MAX_TOY_TEXTS < len(examples):
        return _shuffle_into_splits(examples, test, validation)
    return assignment


def list_text_keys(examples: Sequence[Example], kind: TaskType) -> SplitKeys:
    """Return the position and the classes of each example."""
    labels = [example.label for example in examples]
    classes = {label: _split_label(label, kind) for label in set(labels)}
    return SplitKeys(_list_positions(examples), [classes[label] for label in labels])


def _list_positions(examples: Sequence[Example]) -> list[float]:
    """Return the position of each example's document, or of its text if documents are few.

    The name of a document is its line number in a file, so its text identifies it instead.
    """
    documents = defaultdict(list)
    for example in examples:
        if example.group:
            documents[example.group].append(example)
    by_group = {
        group: compute_position(" ".join(map(join_texts, parts)))
        for group, parts in documents.items()
    }
    if len(set(by_group.values())) < MIN_DISTINCT_INPUTS:
        by_group = {}
    return [
        by_group[item.group] if item.group in by_group else compute_position(join_texts(item))
        for item in examples
    ]


def join_texts(example: Example) -> str:
    """Return the input of an example as one text."""
    return f"{example.text} \0 {example.pair or ''}"


def _shuffle_into_splits(
    examples: Sequence[Example], test: float, validation: float
) -> SplitAssignment:
    """Split the units of `get_split_keys` in exact proportions."""
    keys = get_split_keys(examples)
    names = sorted(set(keys))
    num_test = round(test * len(names))
    num_held_out = num_test + round(validation * len(names))
    splits: dict[str, SplitName] = {}
    for rank, index in enumerate(make_rng(0, "parts").permutation(len(names))):
        held_out: SplitName = "test" if rank < num_test else "dev"
        splits[names[index]] = held_out if rank < num_held_out else "train"
    return SplitAssignment([splits[key] for key in keys], [])


def get_split_keys(examples: Sequence[Example]) -> list[str]:
    """Return a key per example, which stratified and built-in splits keep together.

    The key is the group, or the text for examples without one. If there are too few groups to
    split, it is the text; if there are also too few distinct texts, it is the row index.
    """
    texts = [f"\n{example.text}\n{example.pair or ''}" for example in examples]
    groups = [example.group or text for example, text in zip(examples, texts, strict=True)]
    rows = [str(index) for index in range(len(examples))]
    return next(
        (keys for keys in (groups, texts) if round(VALIDATION_FRACTION * len(set(keys)))), rows
    )


def remove_copies(
    train: Sequence[Example], held_out: Iterable[Example], kind: TaskType
) -> tuple[tuple[Example, ...], list[str]]:
    """Return the training examples whose input is not held out. See `select_without_copies`."""
    kept, notes = select_without_copies(
        [compute_position(join_texts(example)) for example in train],
        (compute_position(join_texts(example)) for example in held_out),
        [_split_label(example.label, kind) for example in train],
    )
    return tuple(train[index] for index in kept), notes


def remove_held_out_copies(dataset: LabeledDataset) -> LabeledDataset:
    """Return the dataset without the training examples that are also held out.

    Raises:
        UserError: No training example remains, or none of a class.
    """
    dev, test = dataset.dev, dataset.test
    train, notes = remove_copies(dataset.train, (*dev, *test), dataset.kind)
    # A validation split that was taken from the training examples has its share of the copies.
    if not get_given_splits(dataset.source_splits)[1] and leaves_out_copies():
        tested = {compute_position(join_texts(example)) for example in test}
        dev = tuple(item for item in dev if compute_position(join_texts(item)) not in tested)
        if num_copies := len(dataset.dev) - len(dev):
            amount = format_count(num_copies, "validation example")
            notes.append(f"left out {amount} that the test data also contains")
    replaced = _note_leakage(dataset.train, (*dataset.dev, *test))
    return replace(
        dataset,
        train=train,
        dev=dev,
        source=replace(dataset.source, sha256=hash_in_order((*train, *dev, *test))),
        split_notes=(*(note for note in dataset.split_notes if note not in replaced), *notes),
    )


def _note_leakage(train: Sequence[Example], held_out: Sequence[Example]) -> tuple[str, ...]:
    """Return a note if held-out examples also occur in the training split."""
    held_out_texts = {example.text for example in held_out}
    train_texts = {(item.text, item.pair) for item in train if item.text in held_out_texts}
    num_leaked = sum((example.text, example.pair) in train_texts for example in held_out)
    return (
        (f"{num_leaked:,} of {len(held_out):,} held-out examples also occur in the training split",)
        if num_leaked
        else ()
    )


def _default_primary_metric(kind: TaskType, labels: Sequence[str]) -> str:
    """Return the task type's default primary metric, or accuracy for tags that form no spans."""
    return (
        "accuracy"
        if kind == "tags" and not are_span_tags(labels)
        else DEFAULT_PRIMARY_METRICS[kind]
    )


def is_finite_number(text: str) -> bool:
    """Return whether a string parses as a finite number."""
    try:
        return abs(float(text)) < float("inf")
    except ValueError:
        return False


def _split_label(label: str, kind: TaskType) -> tuple[str, ...]:
    """Return the distinct classes, tags or labels in the label of an example."""
    if kind == "number":
        return ()
    if kind == "classes":
        return (label,)
    if kind == "tags":
        return tuple(dict.fromkeys(label.split(" ")))
    return tuple(name for name in dict.fromkeys(label.split(MULTILABEL_SEPARATOR)) if name)


def _collect_labels(
    examples: Sequence[Example], kind: TaskType, classes: Sequence[str]
) -> tuple[str, ...]:
    """Return the ordered label names that occur in the examples, sorting numbers numerically."""
    if kind == "number":
        return ()
    labels = {example.label for example in examples}
    names = {name for label in labels for name in _split_label(label, kind)}
    if classes:
        return tuple(name for name in classes if name in names)
    return tuple(
        sorted(names, key=lambda name: (float(name) if is_finite_number(name) else 0.0, name))
    )


def normalize_split_tags(
    splits: Mapping[SplitName, Sequence[Example]],
) -> dict[SplitName, Sequence[Example]]:
    """Convert the span tags of all splits to IOB2. Part-of-speech tags are left unchanged."""
    examples = [example for split in splits.values() for example in split]
    tags = convert_to_iob2([example.label.split(" ") for example in examples])
    if tags is None:
        return dict(splits)
    converted = iter(tags)
    return {
        name: [replace(example, label=" ".join(next(converted))) for example in split]
        for name, split in splits.items()
    }
