"""What a task is: texts with labels, in the parts to learn from, choose by and measure on."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from mlscale.core.data.source import Source, hash_texts
from mlscale.core.errors import UserError
from mlscale.core.seeding import generator
from mlscale.pretrain.finetune.tasks.tags import have_spans

if TYPE_CHECKING:
    from collections.abc import Sequence

Kind = Literal["classes", "number", "tags", "labels"]
"""What is predicted of a text: its class, a number, a tag for each word, or all its labels."""
PartName = Literal["train", "dev", "test"]

DEV_FRAC, TEST_FRAC = 0.1, 0.2
"""Shares of texts, or of groups of them, where a source has no parts of its own."""
HEADLINES: dict[Kind, str] = {
    "classes": "macro_f1",
    "number": "spearman",
    "tags": "span_f1",
    "labels": "macro_f1",
}
TOGETHER = "\n"
"""Between the labels of one text in `Example.label`: names of labels have spaces and commas."""


@dataclass(frozen=True, slots=True)
class Example:
    """One text.

    Args:
        text: Of a task with tags: words with one space between.
        label: Its class; a number as text; a tag for each word, with spaces between; or its labels
            with `TOGETHER` between, "" where it has none.
        pair: The second text where two are judged together.
        group: Texts of one group, as of one book, never go to different parts.
    """

    text: str
    label: str
    pair: str | None = None
    group: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """Labeled texts.

    Args:
        name: What results call it.
        kind: What is predicted of a text.
        headline: The score that it is judged by.
        labels: Classes, tags or labels in order, () of numbers.
        train: To learn from.
        dev: To choose the best epoch by.
        test: To measure on; () where labels are kept secret, as GLUE's are.
        source: Where it is from.
        notes: What to bear in mind, in plain words.
    """

    name: str
    kind: Kind
    headline: str
    labels: tuple[str, ...]
    train: tuple[Example, ...]
    dev: tuple[Example, ...]
    test: tuple[Example, ...]
    source: Source
    notes: tuple[str, ...] = ()

    @property
    def measured(self) -> tuple[Example, ...]:
        """The texts that scores are of."""
        return self.test or self.dev

    def targets(self, examples: Sequence[Example]) -> list[Any]:
        """Return of each text what is predicted of it, by kind.

        Args:
            examples: N texts.

        Returns:
            N items. Of "classes" the class number; of "number" the number; of "tags" a list with
            the tag number of each word; of "labels" a list of 0 and 1, which say of each of
            `labels`, in order, whether the text has it. Classes and tags that are not learnt from
            are -1, which nothing predicts.
        """
        if self.kind == "number":
            return [float(one.label) for one in examples]
        if self.kind == "labels":
            owned = [set(one.label.split(TOGETHER)) for one in examples]
            return [[int(label in own) for label in self.labels] for own in owned]
        places = {label: place for place, label in enumerate(self.labels)}
        if self.kind == "classes":
            return [places.get(one.label, -1) for one in examples]
        return [[places.get(tag, -1) for tag in one.label.split(" ")] for one in examples]


def make_task(
    name: str,
    parts: dict[PartName, Sequence[Example]],
    *,
    origin: str,
    kind: Kind = "classes",
    classes: Sequence[str] = (),
    headline: str | None = None,
    version: str = "",
    licence: str = "",
    notes: tuple[str, ...] = (),
) -> Task:
    """Return a task; parts that are missing are split off what there is to learn from.

    Args:
        name: Of the task.
        parts: "train" at least; a "dev" without a "test" is taken to be all that is public.
        origin: A folder, a file, a package, the hub.
        kind: What is predicted of a text; `settle` finds it out where that is not known.
        classes: In the order of their numbers, which the F1 of the second one follows; sorted by
            name when ().
        headline: That of the kind when None.
        version: Of the source.
        licence: As its owner states it.
        notes: What to bear in mind.

    Raises:
        UserError: There are too few texts, or they are all of one class.
    """
    # Parts that the source lacks.
    train, dev, test = (tuple(parts.get(part, ())) for part in ("train", "dev", "test"))
    if not dev:
        train, dev, rest = split(train, has_test=bool(test))
        test = test or rest
        notes += _known_beforehand(train, (*dev, *rest))
    if not train or not dev:
        raise UserError(f"{origin} has too few texts: {len(train) + len(dev) + len(test)}")
    # Labels, and where all is from.
    everything = (*train, *dev, *test)
    labels = _labels_of(everything if kind == "labels" else train, kind, classes)
    if kind != "number" and len(labels) < 2:
        label = repr(labels[0]) if labels else "none"
        raise UserError(f"{origin}: all texts have the label {label}", "two are needed")
    source = Source(
        name=name,
        origin=origin,
        version=version,
        licence=licence,
        sha256=hash_texts(f"{one.label}\t{one.text}\t{one.pair or ''}" for one in everything),
        hashed="label, text and second text of each, a line each, with tabs between",
    )
    return Task(
        name=name,
        kind=kind,
        headline=headline or _headline(kind, labels),
        labels=labels,
        train=train,
        dev=dev,
        test=test,
        source=source,
        notes=notes,
    )


def split(
    examples: Sequence[Example], *, has_test: bool
) -> tuple[tuple[Example, ...], tuple[Example, ...], tuple[Example, ...]]:
    """Return texts to learn from, to choose by and to measure on, the same on every run.

    Args:
        examples: All texts; those of one group stay together, and so do equal ones without groups.
        has_test: Whether there are others to measure on.
    """
    keys = _kept_together(examples)
    names = sorted(set(keys))
    order = generator(0, "parts").permutation(len(names))
    num_test = 0 if has_test else round(TEST_FRAC * len(names))
    num_dev = round(DEV_FRAC * len(names))
    rank = {names[number]: place for place, number in enumerate(order)}
    parts: tuple[list[Example], list[Example], list[Example]] = ([], [], [])
    for key, one in zip(keys, examples, strict=True):
        place = rank[key]
        parts[2 if place < num_test else 1 if place < num_test + num_dev else 0].append(one)
    return tuple(parts[0]), tuple(parts[1]), tuple(parts[2])


def _kept_together(examples: Sequence[Example]) -> list[str]:
    """Return a key of each text; texts of one key go to one part.

    It is the group or else the text, the text alone where groups are too few to divide, and a
    key of its own where texts are too.
    """
    texts = [f"\n{one.text}\n{one.pair or ''}" for one in examples]
    groups = [one.group or text for one, text in zip(examples, texts, strict=True)]
    rows = [str(place) for place in range(len(examples))]
    return next((keys for keys in (groups, texts) if round(DEV_FRAC * len(set(keys)))), rows)


def _known_beforehand(train: Sequence[Example], others: Sequence[Example]) -> tuple[str, ...]:
    """Return a note where texts to choose by or measure on are among those to learn from."""
    learnt = {(one.text, one.pair) for one in train}
    known = sum((one.text, one.pair) in learnt for one in others)
    return (f"{known:,} of {len(others):,} texts held out are also learnt from",) if known else ()


def _headline(kind: Kind, labels: Sequence[str]) -> str:
    """Return the usual score; that of tags of single words is no score of spans."""
    return "accuracy" if kind == "tags" and not have_spans(labels) else HEADLINES[kind]


def is_number(text: str) -> bool:
    """Return whether a text is a finite number."""
    try:
        return abs(float(text)) < float("inf")
    except ValueError:
        return False


def _labels_of(examples: Sequence[Example], kind: Kind, classes: Sequence[str]) -> tuple[str, ...]:
    """Return classes, tags or labels in order, numbers as numbers."""
    if kind == "number":
        return ()
    between = {"tags": " ", "labels": TOGETHER}.get(kind)
    found = (
        {label for one in examples for label in one.label.split(between)}
        if between
        else {one.label for one in examples}
    )
    if kind == "labels":
        found.discard("")
    if classes:
        return tuple(one for one in classes if one in found)
    return tuple(sorted(found, key=lambda one: (float(one) if is_number(one) else 0.0, one)))
