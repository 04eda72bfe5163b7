"""Labeled texts of the Hugging Face hub, and the tasks of GLUE, from there or from its own files.

Source: Wang et al. 2018 (arXiv 1804.07461). GLUE's test labels are secret: scores are those of the
development sets, as is usual.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

from mlscale.core.data.hub import HubSet, load_split, version_of_split
from mlscale.core.errors import UserError
from mlscale.pretrain.finetune.tasks.columns import Columns
from mlscale.pretrain.finetune.tasks.records import Options, Sheet, task_of_sheets
from mlscale.pretrain.finetune.tasks.tables import load_tables

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from mlscale.pretrain.finetune.tasks.base import Kind, PartName, Task

SPLITS: dict[PartName, tuple[str, ...]] = {
    "train": ("train",),
    "dev": ("validation", "dev", "validation_matched"),
    "test": ("test",),
}
HINT = "download it where there is a network, or name a file of its texts: --task FILE.csv"
REPOSITORY = "nyu-mll/glue"
GLUE = {
    "cola": "matthews",
    "sst2": "accuracy",
    "mrpc": "f1",
    "qqp": "f1",
    "stsb": "spearman",
    "mnli": "accuracy",
    "qnli": "accuracy",
    "rte": "accuracy",
    "wnli": "accuracy",
}
"""Each task's headline."""
COLA_HEADER = ("source", "label", "author_label", "sentence")
"""CoLA's files have none."""


def load_hub(
    named: HubSet,
    columns: Columns,
    *,
    name: str | None = None,
    headline: str | None = None,
    kind: Kind | None = None,
) -> Task:
    """Return a set of the hub as a task.

    Args:
        named: The set. All texts are from its split where it names one; else its parts are those
            of the task. Its column is that of texts.
        columns: Which hold what; a column of lists of words makes it a task with tags.
        name: Of the task; that of the set when None.
        headline: See `make_task`.
        kind: What is predicted of a text; found out when None.

    Raises:
        UserError: It is not available, or has no labeled texts.
    """
    given = load_split(named.repository, named.config, named.split, HINT)
    if named.split is not None:
        given = {"train": given}
    parts = {
        part: given[found[0]]
        for part, names in SPLITS.items()
        if (found := [one for one in names if one in given])
    }
    if "train" not in parts:
        raise UserError(f"{named.repository} has no split 'train'", f"splits: {', '.join(given)}")
    if named.column is not None:
        columns = dataclasses.replace(columns, text=named.column)
    where = [named.repository, *filter(None, (named.config, named.split))]
    options = Options(
        name or named.repository,
        " ".join(("hub", *where)),
        headline=headline,
        kind=kind,
        version=version_of_split(next(iter(given.values()))),
    )
    sheets = {part: _sheet(rows, named.repository) for part, rows in parts.items()}
    return task_of_sheets(sheets, columns, options)


def _sheet(split: Any, name: str) -> Sheet:
    names = list(split.column_names)

    def rows() -> Iterator[tuple[int, Sequence[Any]]]:
        for number, row in enumerate(split, 1):
            yield number, [row[one] for one in names]

    inner = {one: getattr(split.features[one], "feature", split.features[one]) for one in names}
    classes = {one: feature.names for one, feature in inner.items() if hasattr(feature, "names")}
    return Sheet(name=name, names=names, rows=rows, classes=classes)


def load_glue(name: str, folder: Path | None) -> Task:
    """Return a task of GLUE.

    Args:
        name: Key of `GLUE`.
        folder: With train.tsv and dev.tsv; from the hub when None.

    Raises:
        UserError: It is not available.
    """
    kind: Kind = "number" if name == "stsb" else "classes"
    if folder is None:
        named = HubSet(repository=REPOSITORY, config=name)
        return load_hub(named, Columns(), name=name, headline=GLUE[name], kind=kind)
    header = COLA_HEADER if name == "cola" else None
    train = folder / "train.tsv"  # MRPC has others with "train" in their names
    return load_tables(
        train if train.is_file() else folder,
        Columns(),
        name=name,
        headline=GLUE[name],
        kind=kind,
        header=header,
        labelled=("train", "dev"),
        quotes=False,  # they are text
    )
