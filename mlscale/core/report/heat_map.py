"""A heat map rendered as an HTML table of colored cells with tooltips."""

from __future__ import annotations

from dataclasses import dataclass

from mlscale.core.report import colors

NUM_COLOR_BAR_STOPS = 21


@dataclass(frozen=True, slots=True)
class HeatMapCell:
    """One cell of a heat map.

    Args:
        text: Short formatted value.
        level: Color level from 0 (light) to 1 (dark), or None for an uncolored cell.
        details: Multi-line tooltip shown on hover or touch.
    """

    text: str
    level: float | None
    details: str

    @property
    def style(self) -> str:
        """Inline CSS for the cell's background and text colors."""
        if self.level is None:
            return ""
        background = colors.level_to_color(self.level)
        return f"background:{background};color:{colors.choose_text_color(background)}"


@dataclass(frozen=True, slots=True, kw_only=True)
class HeatMap:
    """A heat map in an HTML report.

    Args:
        caption: What the heat map shows and how to read it.
        corner: Header of the row-name column.
        columns: Column names.
        rows: The name of each row and one cell per column. None is an empty cell.
        scale: Color bar ticks as (level, label) pairs, from light to dark.
        scale_title: Color bar title, including the unit.
    """

    caption: str
    corner: str
    columns: tuple[str, ...]
    rows: tuple[tuple[str, tuple[HeatMapCell | None, ...]], ...]
    scale: tuple[tuple[float, str], ...]
    scale_title: str

    def __post_init__(self) -> None:
        """Check that every row has one cell per column."""
        for name, cells in self.rows:
            if len(cells) != len(self.columns):
                raise ValueError(
                    f"row {name} has {len(cells)} cells for {len(self.columns)} columns"
                )

    @property
    def max_row_name_chars(self) -> int:
        """Length in characters of the longest row name."""
        return max((len(name) for name, _ in self.rows), default=0)

    @property
    def gradient(self) -> str:
        """Inline CSS for the color bar's gradient."""
        last = NUM_COLOR_BAR_STOPS - 1
        stops = ",".join(colors.level_to_color(k / last) for k in range(NUM_COLOR_BAR_STOPS))
        return f"background:linear-gradient(to right,{stops})"
