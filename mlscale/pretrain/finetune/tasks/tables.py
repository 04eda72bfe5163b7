"""Tables of texts on disk: one's own, Superbizarre's, FLOTA's, GLUE's, and lines with tabs.

Superbizarre: Hofmann et al. 2021 (ACL 2021.acl-long.279), derived words and their class.
FLOTA: Hofmann et al. 2022, titles of papers and their field.
"""

from __future__ import annotations

import contextlib
import itertools
import json
from typing import TYPE_CHECKING, Any

from mlscale.core.data.binary_tables import is_parquet
from mlscale.core.data.header import fold
from mlscale.core.data.tables import open_table
from mlscale.pretrain.finetune.tasks.base import is_number
from mlscale.pretrain.finetune.tasks.columns import KNOWN, Columns
from mlscale.pretrain.finetune.tasks.files import parts_at
from mlscale.pretrain.finetune.tasks.records import SAMPLE_ROWS, Options, Sheet, task_of_sheets

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from pathlib import Path

    from mlscale.core.data.tables import Table
    from mlscale.pretrain.finetune.tasks.base import Kind, PartName, Task

KNOWN_FOLDED = frozenset(map(fold, KNOWN))


def load_tables(
    path: Path,
    columns: Columns,
    *,
    name: str | None = None,
    headline: str | None = None,
    kind: Kind | None = None,
    header: Sequence[str] | None = None,
    labelled: Collection[PartName] = ("train", "dev", "test"),
    quotes: bool = True,
) -> Task:
    """Return the task of one table, or of several that lie beside one another.

    Args:
        path: As `parts_at` takes it.
        columns: Which hold what.
        name: Of the task; that of the file when None.
        headline: See `make_task`.
        kind: What is predicted of a text; found out from the labels when None.
        header: Names of columns of tables that have none.
        labelled: Parts that are read.
        quotes: False where quotes around cells are text, as in GLUE's files.

    Raises:
        UserError: A file is of another form.
    """
    files = {part: file for part, file in parts_at(path).items() if part in labelled}
    known = {*KNOWN, *(one for one in (columns.text, columns.pair, columns.label) if one)}
    with contextlib.ExitStack() as stack:

        def opened(file: Path, names: Sequence[str] | None) -> Table:
            return stack.enter_context(open_table(file, known=known, names=names, quotes=quotes))

        # Without a header, columns are numbers, and what they hold is guessed.
        first = opened(files["train"], header)
        notes: tuple[str, ...] = ()
        guess = None if header else _without_header(first, columns)
        if guess is not None:
            header, columns = guess
            notes = (
                f"{first.name} has no header: texts are in column {columns.text}, labels in column "
                f"{columns.label}; --text and --label name others",
            )
        sheets = {part: _sheet(opened(file, header), file) for part, file in files.items()}
        options = Options(name or first.stem, str(path), headline=headline, kind=kind, notes=notes)
        return task_of_sheets(sheets, columns, options)


def _sheet(table: Table, file: Path) -> Sheet:
    return Sheet(
        name=table.name,
        names=table.names,
        rows=table.rows,
        classes=_classes(file),
        decimal=table.decimal,
        notes=table.notes,
    )


def _without_header(table: Table, columns: Columns) -> tuple[list[str], Columns] | None:
    """Return numbers as names of columns, and which hold what, where the first row is no header.

    It is none where it has no known name and, in some column, a value that comes again below or a
    number above numbers.

    Args:
        table: Read as if it had a header.
        columns: Those that were asked for, by number.
    """
    if table.dialect is None or any(fold(one) in KNOWN_FOLDED for one in table.names):
        return None
    rows = [table.names, *(cells for _, cells in itertools.islice(table.rows(), SAMPLE_ROWS))]
    values = [[str(cell or "").strip() for cell in column] for column in zip(*rows, strict=True)]
    asked = [one for one in (columns.text, columns.pair, columns.label) if one is not None]
    if any(one in table.names for one in asked) or not any(map(_begins_at_once, values)):
        return None
    names = [str(place + 1) for place in range(len(values))]
    kinds = [len(set(one)) if len(set(one)) > 1 else len(rows) + 1 for one in values]
    label = columns.label or names[kinds.index(min(kinds))]
    sizes = [
        0 if name == label else sum(map(len, one)) for name, one in zip(names, values, strict=True)
    ]
    text = columns.text or names[sizes.index(max(sizes))]
    return names, Columns(text, columns.pair, label)


def _begins_at_once(values: Sequence[str]) -> bool:
    """Return whether the first value of a column is one like those below it."""
    first, *others = values
    return bool(first) and (first in others or all(map(is_number, values)))


def _classes(file: Path) -> Mapping[str, Sequence[str]]:
    """Return the names of classes that a Parquet file of the hub keeps, by column."""
    if not is_parquet(file):
        return {}
    import pyarrow.parquet as pq  # type: ignore[import-untyped]

    kept = (pq.read_schema(file).metadata or {}).get(b"huggingface")
    features: dict[str, Any] = json.loads(kept)["info"]["features"] if kept else {}
    # Those of lists are one level deeper, in older files in a list of one.
    inner = {
        column: one[0] if isinstance(one, list) else one.get("feature", one)
        for column, one in features.items()
    }
    return {column: one["names"] for column, one in inner.items() if one.get("names")}
