"""Labeled texts without columns: lines with labels in them, and a folder for every class."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.data.text_files import read_text
from mlscale.core.errors import UserError
from mlscale.pretrain.finetune.tasks.base import make_task
from mlscale.pretrain.finetune.tasks.files import parts_at
from mlscale.pretrain.finetune.tasks.kinds import Row, settle

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from mlscale.pretrain.finetune.tasks.base import Kind, PartName, Task

PREFIX = "__label__"
UNLABELLED = ("unsup", "unsupervised", "unlabeled", "unlabelled")
"""Folders of texts without a class, as IMDB's."""


def load_lines(path: Path, kind: Kind | None = None, *, is_fasttext: bool) -> Task:
    """Return the task of lines that have their labels among their words.

    Args:
        path: As `parts_at` takes it.
        is_fasttext: Whether labels begin with `__label__`, as fastText has them; else a line's
            first word is its label.
        kind: What is predicted of a text; found out from the labels when None.

    Raises:
        UserError: A file cannot be read, or has too few texts.
    """
    files = parts_at(path)
    rows: dict[PartName, list[Row]] = {}
    notes = [] if is_fasttext else ["the first word of each line is taken to be its label"]
    row_of = _marked if is_fasttext else _label_first
    for part, file in files.items():
        text, assumed = read_text(file)
        notes += assumed
        rows[part] = [row_of(line.split()) for line in text.split("\n") if line.strip()]
    have_several = any(len(row.value or ()) > 1 for own in rows.values() for row in own)
    if not have_several and kind != "labels":
        rows = {
            part: [row._replace(value=row.value[0] if row.value else None) for row in own]
            for part, own in rows.items()
        }
    return _task(files["train"].stem, path, rows, kind, notes)


def _label_first(words: Sequence[str]) -> Row:
    return Row(" ".join(words[1:]), words[:1])


def _marked(words: Sequence[str]) -> Row:
    labels = [one.removeprefix(PREFIX) for one in words if one.startswith(PREFIX)]
    return Row(" ".join(one for one in words if not one.startswith(PREFIX)), labels or None)


def load_folders(path: Path, folders: Mapping[PartName, Path], kind: Kind | None = None) -> Task:
    """Return the task of telling the folder that a text is from, as IMDB and 20 Newsgroups are.

    Args:
        path: That was asked for.
        folders: Of `folders_at`: of each part, with a folder for every class.
        kind: What is predicted of a text; classes when None.

    Raises:
        UserError: A file cannot be read, or there are too few.
    """
    rows: dict[PartName, list[Row]] = {part: [] for part in folders}
    num_assumed = 0
    for part, folder in folders.items():
        classes = [one for one in sorted(folder.iterdir()) if one.is_dir()]
        for one in classes:
            if one.name.lower() in UNLABELLED or one.name.startswith((".", "_")):
                continue
            for file in sorted(one.iterdir()):
                if file.is_file() and not file.name.startswith("."):
                    text, assumed = read_text(file)
                    num_assumed += bool(assumed)
                    rows[part].append(Row(text.strip(), one.name))
    if not rows["train"]:
        raise UserError(f"{folders['train']} has no texts in its folders")
    notes = [f"{num_assumed:,} files are not UTF-8: read as Windows-1252"] * bool(num_assumed)
    return _task(path.resolve().name, path, rows, kind or "classes", notes)


def _task(
    name: str,
    path: Path,
    rows: Mapping[PartName, Sequence[Row]],
    kind: Kind | None,
    notes: Sequence[str],
) -> Task:
    settled = settle(rows, kind, names=dict.fromkeys(rows, str(path)))
    return make_task(
        name,
        dict(settled.parts),
        origin=str(path),
        kind=settled.kind,
        notes=(*dict.fromkeys(notes), *settled.notes),
    )
