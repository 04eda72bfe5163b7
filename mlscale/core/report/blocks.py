"""What a report is made of. Plain data: `build.render` turns it into HTML."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, TypeAlias

from mlscale.core.report import numbers
from mlscale.core.report.heat_map import HeatMap

Cell: TypeAlias = str | int | float | bool | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Card:
    """A headline number, as text.

    Args:
        name: What it is.
        value: The number with its sign or percent.
        interval: Its 95 % interval, or nothing.
        n: Over what it is taken, as in "56 games".
        unit: What it counts.
    """

    name: str
    value: str
    interval: str = ""
    n: str = ""
    unit: str = ""


@dataclass(frozen=True, slots=True)
class Column:
    """A column of a table.

    Args:
        name: Its header, with the unit.
        kind: How cells are shown and sorted; "percent" cells are ratios shown times 100, without
            a sign since the header has it; "magnitude" cells may be of any size; "mixed" ones are
            measures of different kinds, counts shown whole; "long" text may break into lines, at
            dots too.
        digits: Digits after the point of numbers, or those of a magnitude that count.
        help: What the column is, on hovering and to screen readers.
        short: Its header in a terminal, which has room for few columns; a column without one is
            shown in pages and files alone.
    """

    name: str
    kind: Literal["text", "long", "number", "percent", "magnitude", "mixed", "yes_no"] = "text"
    digits: int = 2
    help: str = ""
    short: str = ""

    @property
    def is_numeric(self) -> bool:
        """Whether cells are numbers, to sort by size and align right."""
        return self.kind in ("number", "percent", "magnitude", "mixed")

    def show(self, cell: Cell) -> str:
        """Return a cell as it is read."""
        if cell is None:
            return numbers.MISSING
        if self.kind == "yes_no":
            return "yes" if cell else "no"
        if isinstance(cell, str):
            return cell
        if self.kind == "magnitude":
            return numbers.magnitude(cell, self.digits)
        if self.kind == "mixed":
            return numbers.headline(cell)
        return numbers.fixed(100 * cell if self.kind == "percent" else cell, self.digits)

    def sort_key(self, cell: Cell) -> str:
        """Return what a cell is sorted by: its full value, or nothing where it is missing."""
        if cell is None:
            return ""
        return repr(cell) if self.is_numeric else self.show(cell)


@dataclass(frozen=True, slots=True, kw_only=True)
class SortableTable:
    """A table that sorts by a click on a header; long ones get a box to filter by.

    Args:
        caption: What the table holds.
        columns: Its columns.
        rows: One cell per column each; None is a missing value.
        filter_from: Rows from which on there is a filter box.
    """

    caption: str
    columns: tuple[Column, ...]
    rows: tuple[tuple[Cell, ...], ...]
    filter_from: int = 12

    def __post_init__(self) -> None:
        """Check that the rows fit the columns."""
        for row in self.rows:
            if len(row) != len(self.columns):
                raise ValueError(f"{len(row)} cells for {len(self.columns)} columns: {row}")

    @property
    def name_letters(self) -> int:
        """Letters of the longest cell of the first column, which names the rows."""
        return max((len(self.columns[0].show(row[0])) for row in self.rows), default=0)


@dataclass(frozen=True, slots=True, kw_only=True)
class FigureBlock:
    """A figure.

    Args:
        svg: A whole SVG document.
        caption: What it shows and how to read it.
        alt: The same in a few words, for those who cannot see it.
    """

    svg: str
    caption: str
    alt: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Snippet:
    """Text to copy as it is: one click marks all of it.

    Args:
        caption: What it is and where it goes.
        text: The text.
    """

    caption: str
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Widget:
    """A part of the page that a study's own script draws.

    Args:
        name: The id of the element to draw in. The script finds its data as JSON in `NAME-data`.
        data: Plain values.
        script: A JavaScript module; it runs once the page is there.
        style: CSS.
    """

    name: str
    data: Mapping[str, Any]
    script: str
    style: str = ""


@dataclass(frozen=True, slots=True)
class Facts:
    """Names and their values, in words."""

    entries: Mapping[str, str]

    @classmethod
    def of(cls, values: Mapping[str, Any]) -> Facts:
        """Return plain values in words, such as the protocol of a result."""
        known = {name: numbers.in_words(one) for name, one in values.items() if one is not None}
        return cls({name.replace("_", " "): text for name, text in known.items()})


Block: TypeAlias = SortableTable | FigureBlock | HeatMap | Snippet | Widget | Facts


@dataclass(frozen=True, slots=True)
class Section:
    """A titled group of report blocks.

    Args:
        title: Section heading.
        blocks: Content, in display order.
        export_name: File stem of the section's tables under `tables/`. Default: the title in snake
            case.
    """

    title: str
    blocks: tuple[Block, ...]
    export_name: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """A whole report.

    Args:
        title: The heading.
        status: "complete", or what went wrong.
        facts: The lines below the heading: study, seed, date, versions, command.
        notes: What was skipped, defaulted or approximated on the user's behalf.
        cards: Headline numbers.
        sections: The rest, in order.
        details: Documents of plain values by name, shown as JSON when opened.
    """

    title: str
    status: str = "complete"
    facts: Facts = field(default_factory=lambda: Facts({}))
    notes: tuple[str, ...] = ()
    cards: tuple[Card, ...] = ()
    sections: tuple[Section, ...] = ()
    details: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)

    @property
    def widgets(self) -> tuple[Widget, ...]:
        """The parts that bring a script of their own."""
        blocks = (block for section in self.sections for block in section.blocks)
        return tuple(block for block in blocks if isinstance(block, Widget))
