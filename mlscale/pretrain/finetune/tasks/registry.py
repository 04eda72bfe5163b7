"""Tasks by name, by file and from the hub; the form of a file follows from how it begins."""

from __future__ import annotations

import itertools
import re
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from mlscale.core.data.binary_tables import is_parquet, is_workbook
from mlscale.core.data.header import fold
from mlscale.core.data.hub import PREFIX as HUB
from mlscale.core.data.hub import parse_set
from mlscale.core.data.json_records import is_json
from mlscale.core.data.text_files import find_text
from mlscale.core.errors import UserError, unknown_name
from mlscale.core.inputs import track_input, track_inputs
from mlscale.pretrain.finetune.tasks.brown import load_genre, load_names, load_tags
from mlscale.pretrain.finetune.tasks.columns import KNOWN, Columns
from mlscale.pretrain.finetune.tasks.conll import load_conll
from mlscale.pretrain.finetune.tasks.files import folders_at, parts_at
from mlscale.pretrain.finetune.tasks.hub import GLUE, load_glue, load_hub
from mlscale.pretrain.finetune.tasks.kinds import ASKED
from mlscale.pretrain.finetune.tasks.lines import PREFIX, load_folders, load_lines
from mlscale.pretrain.finetune.tasks.movies import load_movies, load_rotten
from mlscale.pretrain.finetune.tasks.tables import load_tables

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.pretrain.finetune.tasks.base import Task

Form = Literal["table", "words", "fasttext", "label first"]

TABLES = frozenset((".csv", ".tsv", ".tab"))
SAMPLE_LINES = 1_000
FEW_LINES = 20
"""Fewer do not show whether they begin with labels."""
MOST_WORDS = 200
"""Of a sentence; more lines without an empty one are no words of one."""
KNOWN_FOLDED = frozenset(map(fold, KNOWN))
OFFLINE = {
    "movies": load_movies,
    "rotten": load_rotten,
    "brown-genre": load_genre,
    "brown-names": load_names,
    "brown-tags": load_tags,
}
NAMES = (*OFFLINE, *GLUE)


def form_of(path: Path) -> Form:
    """Return what a file is: a table, words with tags, fastText's lines, or "4 a fine film".

    Raises:
        UserError: It cannot be read, or is none of these.
    """
    if is_parquet(path) or is_workbook(path, str(path)):
        return "table"
    text = find_text(path)
    if is_json(text):
        return "table"
    with text.open() as stream:
        lines = [line.strip("\r\n") for line in itertools.islice(stream, SAMPLE_LINES)]
    filled = [line for line in lines if line.strip()]
    if sum(line.startswith(PREFIX) for line in filled) > len(filled) / 2:
        return "fasttext"
    is_named_table = any(suffix.lower() in TABLES for suffix in path.suffixes[-2:])
    if _has_header(filled):
        return "table"
    if not _are_words(lines, is_named_table=is_named_table):
        return "table"
    if len(filled) == len(lines) and _begin_with_labels(filled):
        return "label first"
    if any("\t" in line for line in filled) or _are_even(filled):
        return "words"
    raise UserError(
        f"{path}: its lines are neither texts with labels nor words with tags",
        "put a tab between a text and its label, or a word and its tag on a line",
    )


def _begin_with_labels(lines: Sequence[str]) -> bool:
    """Return whether first words are few, as labels are; of words with tags the last ones are."""
    first, last = ({line.split()[place] for line in lines} for place in (0, -1))
    return len(lines) >= FEW_LINES and len(first) <= len(lines) / 3 and len(first) < len(last)


def _are_even(lines: Sequence[str]) -> bool:
    """Return whether lines have as many columns as one another; texts have not."""
    widths = Counter(
        len(line.split()) for line in lines if not line.startswith(("#", "-DOCSTART-"))
    )
    return not widths or max(widths.values()) >= widths.total() / 2


def _has_header(lines: Sequence[str]) -> bool:
    """Return whether the first line names columns that are known, all cells short."""
    cells = re.split(r"[\t,;|]", lines[0]) if lines else []
    return len(cells) > 1 and any(fold(one) in KNOWN_FOLDED for one in cells)


def _are_words(lines: Sequence[str], *, is_named_table: bool) -> bool:
    """Return whether lines are words, each with its tag, and empty ones between sentences."""
    filled = [line for line in lines if line.strip() and not line.startswith("#")]
    with_tabs = [line.split("\t") for line in filled if "\t" in line]
    if len(with_tabs) <= len(filled) / 2:  # "EU NNP B-NP B-ORG"
        return not is_named_table
    longest = max(
        (
            len(list(own))
            for is_empty, own in itertools.groupby(lines, lambda one: not one.strip())
            if not is_empty
        ),
        default=0,
    )
    num_texts = sum(any(" " in cell.strip() for cell in cells) for cells in with_tabs)
    return num_texts < len(with_tabs) / 2 and longest <= MOST_WORDS


def load_task(
    name: str,
    data: Path | None = None,
    columns: Columns | None = None,
    kind: str | None = None,
) -> Task:
    """Return a task.

    Args:
        name: One of `NAMES`, a path, or hf:OWNER/NAME[:CONFIG][:SPLIT[:COLUMN]].
        data: Where one of `NAMES` is read from.
        columns: Which columns of a table hold what.
        kind: What is predicted, as `--kind` names it; found out from the labels when None.

    Raises:
        UserError: There is none, or it is of another form.
    """
    columns = columns or Columns()
    asked = None if kind is None else ASKED[kind]
    if name.startswith(HUB):
        return load_hub(parse_set(name), columns, kind=asked)
    if name in OFFLINE:
        return OFFLINE[name](data)
    if name in GLUE:
        return load_glue(name, data)
    path = Path(name)
    if not path.exists():
        if "/" in name or path.suffix:
            raise UserError(f"--task {name}: no such file or folder")
        raise unknown_name(
            "task", name, NAMES, listing=f"tasks: {', '.join(NAMES)}, FILE.csv or hf:OWNER/NAME"
        )
    folders = folders_at(path)
    if folders:
        track_input(path)
        return load_folders(path, folders, asked)
    parts = parts_at(path)
    track_inputs(parts.values())
    form = form_of(parts["train"])
    if form in ("fasttext", "label first"):
        return load_lines(path, asked, is_fasttext=form == "fasttext")
    if form == "words" and asked in (None, "tags"):
        return load_conll(path, label=columns.label)
    return load_tables(path, columns, kind=asked)
