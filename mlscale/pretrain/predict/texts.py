"""The texts that a model is asked about, and the file that answers go to.

Texts are one, a line each, or a column of a table. Nothing is read whole: rows come as a stream,
and their number is counted beforehand.
"""

from __future__ import annotations

import contextlib
import csv
import json
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.core.data.binary_tables import is_parquet, is_workbook
from mlscale.core.data.header import fold
from mlscale.core.data.json_records import is_json
from mlscale.core.data.tables import SUFFIXES, open_table
from mlscale.core.data.text_files import PACKED, find_text, kept
from mlscale.core.errors import UserError, nearest
from mlscale.core.files import to_json, writing
from mlscale.core.results import clean
from mlscale.core.safe_text import csv_cell
from mlscale.pretrain.finetune.tasks.columns import KNOWN, PAIRS, TEXTS

if TYPE_CHECKING:
    from typing import TextIO

    from mlscale.core.data.tables import Table
    from mlscale.pretrain.predict.answers import Answer
    from mlscale.pretrain.predict.config import PredictConfig

LINES = ".txt"
BETWEEN = " | "
"""In CSV, between the labels of one text."""


@dataclass(frozen=True, slots=True)
class Asked:
    """One text, or two that are judged together.

    Args:
        texts: One or two.
        cells: The row that they are from, in the order of `Texts.columns`.
    """

    texts: tuple[str, ...]
    cells: Sequence[Any]


@dataclass(frozen=True, slots=True)
class Texts:
    """All texts that are asked about.

    Args:
        columns: Of their rows.
        total: How many there are.
        rows: Begins to read them.
        notes: What was assumed of the file.
    """

    columns: tuple[str, ...]
    total: int
    rows: Callable[[], Iterator[Asked]]
    notes: tuple[str, ...] = ()


@contextlib.contextmanager
def open_texts(config: PredictConfig) -> Iterator[Texts]:
    """Give the texts that were named on the command line.

    Raises:
        UserError: There is no such file, it cannot be read, or has no such column.
    """
    if not _is_file(config.texts):
        pair = () if config.pair is None else (config.pair,)
        one = Asked((config.texts, *pair), (config.texts, *pair))
        yield Texts(("text", "pair")[: len(one.texts)], 1, lambda: iter([one]))
        return
    with kept(Path(config.texts)) as (path, name):
        if _has_lines(path, name, config):
            yield _lines(path, name)
            return
        with open_table(path, known=KNOWN) as table:
            yield _column(table, config)


def _is_file(text: str) -> bool:
    """Return whether a text is the name of a file, of one that is missing too.

    Raises:
        UserError: It is the name of a table, and there is no such file.
    """
    if text == "-":
        return True
    try:
        if Path(text).is_file() or (Path(text).exists() and not Path(text).is_dir()):
            return True
    except (OSError, ValueError):  # too long for a name
        return False
    # A file name with a slip, as in reviews.cvs, would be taken for a text else.
    looks_like_name = " " not in text and nearest(Path(text).suffix, SUFFIXES | PACKED)
    if looks_like_name or Path(text).is_dir():
        beside = [one.name for one in Path(text).parent.glob("*")]
        close = nearest(Path(text).name, beside)
        what = "is a folder" if Path(text).is_dir() else "no such file"
        raise UserError(f"{text}: {what}", close and f"did you mean {close!r}?")
    return False


def _has_lines(path: Path, name: str, config: PredictConfig) -> bool:
    """Return whether a file has a text a line: .txt, and what comes without a header."""
    if config.text is not None or is_parquet(path) or is_workbook(path, name):
        return False
    endings = [one.lower() for one in Path(config.texts).suffixes]
    if LINES in endings:
        return True
    if config.texts != "-" and SUFFIXES & set(endings):
        return False
    found = find_text(path, name)
    if is_json(found):
        return False
    with found.open() as stream:
        first = stream.readline()
    known = {fold(one) for one in KNOWN}
    return not any(fold(cell) in known for cell in first.replace("\t", ",").split(","))


def _lines(path: Path, name: str) -> Texts:
    """Return the lines of a file that are not blank."""
    found = find_text(path, name)

    def rows() -> Iterator[Asked]:
        with found.open() as stream:
            for line in stream:
                text = line.rstrip("\r\n")
                if text.strip():
                    yield Asked((text,), (text,))

    total = sum(1 for _ in rows())
    if not total:
        raise UserError(f"{name} is empty")
    return Texts(("text",), total, rows, found.notes)


def _column(table: Table, config: PredictConfig) -> Texts:
    """Return a column of a table, or two."""
    places = _places(table, config)

    def rows() -> Iterator[Asked]:
        for _, cells in table.rows():
            texts = tuple("" if cells[one] is None else str(cells[one]) for one in places)
            yield Asked(texts, cells)

    total = sum(1 for _ in table.rows())
    if not total:
        raise table.error("it has a header and no rows")
    return Texts(table.names, total, rows, table.notes)


def _places(table: Table, config: PredictConfig) -> list[int]:
    """Return where the texts are, and the second ones where the model is asked about pairs."""
    named = [one for one in (config.text, config.pair) if one is not None]
    for name in named:
        if name not in table.names:
            close = nearest(name, table.names)
            raise table.error(
                f"it has no column {name!r}",
                f"did you mean {close!r}?" if close else f"columns: {', '.join(table.names)}",
            )
    if config.text is not None:
        return [table.names.index(one) for one in named]
    if config.pair is None:
        for pair in PAIRS:
            both = table.places({name: (name,) for name in pair})
            if len(both) == 2:
                return [both[name] for name in pair]
    others = {name: (name,) for name in TEXTS if name != config.pair}
    found = list(table.places(others).values())
    if not found and len(table.names) == 1 + len(named):
        found = [place for place, name in enumerate(table.names) if name != config.pair]
    if not found:
        raise table.error(
            "which column holds the texts?", f"name one with --text: {', '.join(table.names)}"
        )
    return [found[0], *(table.names.index(one) for one in named)]


@contextlib.contextmanager
def answers_file(
    path: Path, columns: Sequence[str], keys: Sequence[str]
) -> Iterator[Callable[[Sequence[Any], Answer], None]]:
    """Give a function that writes a row: the cells of a text, and the answer to it.

    Args:
        path: Ends in .csv or .jsonl.
        columns: Names of the cells.
        keys: Of answers, those that go into a CSV file.

    Raises:
        WorkFailed: The disk is full.
        UserError: The file cannot be written.
    """
    unfinished = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    write_rows = _csv if path.suffix.lower() == ".csv" else _json_lines
    with writing(path):
        try:
            with unfinished.open("w", encoding="utf-8", newline="") as file:
                yield write_rows(file, columns, keys)
                file.flush()
                os.fsync(file.fileno())
            unfinished.replace(path)
        finally:
            unfinished.unlink(missing_ok=True)


def _csv(
    file: TextIO, columns: Sequence[str], keys: Sequence[str]
) -> Callable[[Sequence[Any], Answer], None]:
    writer = csv.writer(file, lineterminator="\n")
    writer.writerow([csv_cell(one) for one in (*columns, *free_names(keys, columns))])

    def write(cells: Sequence[Any], answer: Answer) -> None:
        writer.writerow([csv_cell(_flat(one)) for one in (*cells, *(answer[key] for key in keys))])

    return write


def _flat(value: Any) -> Any:
    """Return a value as one cell: labels one after another, spans as `PER: Angela Merkel`."""
    if isinstance(value, dict):
        return json.dumps(value, ensure_ascii=False)
    if not isinstance(value, list):
        return value
    return BETWEEN.join(
        f"{one['label']}: {one['text']}" if isinstance(one, dict) and "label" in one else str(one)
        for one in value
    )


def _json_lines(
    file: TextIO, columns: Sequence[str], keys: Sequence[str]
) -> Callable[[Sequence[Any], Answer], None]:
    def write(cells: Sequence[Any], answer: Answer) -> None:
        names = free_names(list(answer), columns)
        row = {name: _plain(cell) for name, cell in zip(columns, cells, strict=True)}
        file.write(to_json(row | dict(zip(names, answer.values(), strict=True)), indent=None))
        file.write("\n")

    return write


def _plain(cell: Any) -> Any:
    """Return a cell as JSON has it: what it has no form for, such as bytes, as text."""
    try:
        return json.loads(json.dumps(clean(cell), default=str))
    except ValueError:
        return str(cell)


def free_names(keys: Sequence[str], columns: Sequence[str]) -> list[str]:
    """Return the keys of answers, with _2 where a column has that name already."""
    return [f"{key}_2" if key in columns else key for key in keys]
