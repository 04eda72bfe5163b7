"""A heat map as a table of colored cells: each shows its number, and more on hovering."""

from __future__ import annotations

from dataclasses import dataclass

from mlscale.core import colors

GRADIENT_STOPS = 21


@dataclass(frozen=True, slots=True)
class HeatCell:
    """A cell.

    Args:
        text: Its number, short.
        level: How dark it is, 0 to 1; None where there is no number to color it by.
        details: What is shown on hovering or touching it, in lines.
    """

    text: str
    level: float | None
    details: str

    @property
    def style(self) -> str:
        """CSS of its colors."""
        if self.level is None:
            return ""
        background = colors.colour(self.level)
        return f"background:{background};color:{colors.ink(background)}"


@dataclass(frozen=True, slots=True, kw_only=True)
class HeatMap:
    """A heat map.

    Args:
        caption: What it shows and how to read it.
        corner: The heading of the rows.
        columns: Names of columns.
        rows: Of each row its name, and a cell for each column; None where there is none.
        scale: What the legend shows: levels, pale to dark, and their texts.
        scale_title: What colors stand for, with the unit.
    """

    caption: str
    corner: str
    columns: tuple[str, ...]
    rows: tuple[tuple[str, tuple[HeatCell | None, ...]], ...]
    scale: tuple[tuple[float, str], ...]
    scale_title: str

    def __post_init__(self) -> None:
        """Check that the rows fit the columns."""
        for name, cells in self.rows:
            if len(cells) != len(self.columns):
                raise ValueError(f"{len(cells)} cells for {len(self.columns)} columns: {name}")

    @property
    def name_letters(self) -> int:
        """Letters of the longest name of a row."""
        return max((len(name) for name, _ in self.rows), default=0)

    @property
    def gradient(self) -> str:
        """CSS of the legend's bar."""
        last = GRADIENT_STOPS - 1
        stops = ",".join(colors.colour(k / last) for k in range(GRADIENT_STOPS))
        return f"background:linear-gradient(to right,{stops})"
