"""Heat maps of layers by their matrices, in the page and as figures.

The place of a matrix follows from its name alone: the part with the layer's number ends the row,
what follows is the column. In `model.layers.3.mlp.down_proj` they are `model.layers.3` and
`mlp.down_proj`. Colors are the same for a ratio and for the crest that would cause it.
"""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from mlscale.core import colors
from mlscale.core.figures import INK, WIDTH_IN, bare, draw, short
from mlscale.core.report.heat_map import HeatCell, HeatMap

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from matplotlib.axes import Axes
    from matplotlib.colors import Colormap
    from matplotlib.figure import Figure

    from mlscale.core.runs import Run


EXACT = "exact"
MOST_ROWS = 160
"""Of more rows, those with the darkest cells are shown."""


class Values:
    """A number for each matrix, to color and to write into its cell.

    Args:
        by_name: The numbers; None for an output that is exact.
        scale: What colors stand for.
        show: From a number to its text.
        details: What is known of each matrix, in lines.
    """

    def __init__(
        self,
        by_name: Mapping[str, float | None],
        scale: Scale,
        show: Callable[[float], str],
        details: Mapping[str, str],
    ) -> None:
        self.by_name, self.scale, self.show, self.details = by_name, scale, show, details

    def level(self, name: str) -> float | None:
        """Return how dark a matrix is; None where nothing is known of it."""
        if name not in self.by_name:
            return None
        value = self.by_name[name]
        return 0.0 if value is None else self.scale.level(value)

    def worst(self, names: Sequence[str]) -> str:
        """Return which of the matrices that share a cell is the darkest."""
        return max(names, key=lambda name: -1.0 if (x := self.level(name)) is None else x)

    def cell(self, names: Sequence[str] | None) -> HeatCell | None:
        """Return the cell of some matrices."""
        if not names:
            return None
        name = self.worst(names)
        details = self.details[name]
        if len(names) > 1:
            details = f"worst of {len(names)}: {details}"
        return HeatCell(self.text(name), self.level(name), details)

    def text(self, name: str) -> str:
        """Return what a matrix's cell says."""
        if name not in self.by_name:
            return ""
        value = self.by_name[name]
        return EXACT if value is None else self.show(value)


def heat_map(
    run: Run, file_name: str, names: Sequence[str], values: Values, *, caption: str
) -> HeatMap:
    """Draw a map as a figure and return it as a block."""
    places = grid(names)
    if len(places.rows) > MOST_ROWS:
        caption += f" Of {len(places.rows):,} rows the {MOST_ROWS} darkest are shown."
        places = _worst_rows(places, values)
    if any(len(shared) > 1 for shared in places.names.values()):
        caption += " Matrices that differ in a further number, as experts do, share a cell: it "
        caption += "shows the worst."
    levels, texts = _figure_cells(places, values)
    width_in, height_in = map_size_in(places)
    draw(
        run,
        file_name,
        functools.partial(paint_map, places=places, levels=levels, texts=texts, scale=values.scale),
        height_in=height_in,
        width_in=width_in,
    )
    return HeatMap(
        caption=caption,
        corner="layer",
        columns=places.columns,
        rows=tuple(
            (row, tuple(values.cell(places.names.get((row, column))) for column in places.columns))
            for row in places.rows
        ),
        scale=values.scale.legend(),
        scale_title=values.scale.title,
    )


def _worst_rows(places: Grid, values: Values) -> Grid:
    """Return the rows that have the darkest cells, in their order."""
    darkest = dict.fromkeys(places.rows, -1.0)
    for (row, _), names in places.names.items():
        level = values.level(values.worst(names))
        darkest[row] = max(darkest[row], -1.0 if level is None else level)
    chosen = set(sorted(places.rows, key=lambda row: -darkest[row])[:MOST_ROWS])
    found = {place: names for place, names in places.names.items() if place[0] in chosen}
    columns = {column for _, column in found}
    return Grid(
        tuple(row for row in places.rows if row in chosen),
        tuple(column for column in places.columns if column in columns),
        found,
    )


def _figure_cells(places: Grid, values: Values) -> tuple[list[list[float | None]], list[list[str]]]:
    """Return the levels and texts of all cells, row by row."""
    cells = [
        [values.cell(places.names.get((row, column))) for column in places.columns]
        for row in places.rows
    ]
    levels = [[None if cell is None else cell.level for cell in row] for row in cells]
    texts = [["" if cell is None else cell.text for cell in row] for row in cells]
    return levels, texts


def ratio_values(
    rows: Sequence[Mapping[str, Any]], key: str, scheme: str
) -> dict[str, float | None]:
    """Return the ratios of matrices under a scheme, of those that were measured."""
    return {row["name"]: row[key][scheme] for row in rows if scheme in row[key]}


ROW_IN, COLUMN_IN, AROUND_IN, NAMES_IN = 0.2, 0.42, 1.1, 2.6
LETTER_IN = 0.075
LABEL_LETTERS = 34
MISSING = "#f0f0f0"


def map_size_in(places: Grid) -> tuple[float, float]:
    """Return how wide and high the figure of a map is."""
    longest = max(len(label(name)) for name in places.columns)
    return (
        max(WIDTH_IN, NAMES_IN + COLUMN_IN * len(places.columns)),
        AROUND_IN + LETTER_IN * longest + ROW_IN * len(places.rows),
    )


def label(name: str) -> str:
    """Return a name as a label: of long ones the end, which tells them apart."""
    cut = name if len(name) <= LABEL_LETTERS else "…" + name[1 - LABEL_LETTERS :]
    return short(cut, LABEL_LETTERS)


def harm() -> Colormap:
    """Return the scale of colors as matplotlib's."""
    from matplotlib.colors import LinearSegmentedColormap

    return LinearSegmentedColormap.from_list("harm", colors.ANCHORS)


def paint_map(
    figure: Figure,
    *,
    places: Grid,
    levels: Sequence[Sequence[float | None]],
    texts: Sequence[Sequence[str]],
    scale: Scale,
) -> None:
    """Paint a map.

    Args:
        figure: Empty.
        places: Rows and columns.
        levels: (rows, columns) how dark cells are; None where there is nothing.
        texts: (rows, columns) what they say.
        scale: For the legend.
    """
    axes = figure.subplots()
    axes.set_facecolor(MISSING)
    values = [[math.nan if level is None else level for level in row] for row in levels]
    picture = axes.pcolormesh(
        values, cmap=harm(), vmin=0, vmax=1, edgecolors="white", linewidth=0.6
    )
    axes.invert_yaxis()
    _write(axes, levels, texts)
    axes.set_yticks([k + 0.5 for k in range(len(places.rows))], [label(r) for r in places.rows])
    axes.set_xticks([k + 0.5 for k in range(len(places.columns))])
    axes.set_xticklabels([label(name) for name in places.columns], rotation=90)
    axes.xaxis.tick_top()
    bare(axes)
    bar = figure.colorbar(picture, ax=axes, location="bottom", aspect=40, fraction=0.05, pad=0.02)
    bar.set_ticks([level for level, _ in scale.legend()], labels=[t for _, t in scale.legend()])
    bar.set_label(scale.title)
    bar.outline.set_visible(False)


def _write(
    axes: Axes, levels: Sequence[Sequence[float | None]], texts: Sequence[Sequence[str]]
) -> None:
    for y, row in enumerate(levels):
        for x, level in enumerate(row):
            color = INK if level is None else colors.ink(colors.colour(level))
            axes.text(
                x + 0.5, y + 0.5, texts[y][x], color=color, fontsize=7, ha="center", va="center"
            )


OUTSIDE = "outside layers"
"""The column of matrices outside of numbered layers."""
MOST_COLUMNS = 24
"""With more than these, matrices that differ in a further number, as experts do, share a cell."""
_NUMBER = re.compile(r"[0-9]+")
_NUMBERED = re.compile(r"[A-Za-z_]+[0-9]+")


@dataclass(frozen=True, slots=True)
class Grid:
    """Names by row and column, all in the order in which they came.

    Args:
        rows: Layers, and matrices outside of them.
        columns: Matrices of a layer.
        names: By row and column, those that share the cell; most cells hold one.
    """

    rows: tuple[str, ...]
    columns: tuple[str, ...]
    names: dict[tuple[str, str], list[str]]


def place_of(name: str) -> tuple[str, str]:
    """Return the row and the column of a matrix."""
    parts = name.split(".")
    for pattern in (_NUMBER, _NUMBERED):
        for place, part in enumerate(parts[:-1], start=1):
            if pattern.fullmatch(part):
                return ".".join(parts[:place]), ".".join(parts[place:])
    return name, OUTSIDE


def grid(names: Sequence[str]) -> Grid:
    """Return where matrices stand."""
    places = {name: place_of(name) for name in names}
    if len({column for _, column in places.values()}) > MOST_COLUMNS:
        places = {name: (row, _without_numbers(column)) for name, (row, column) in places.items()}
    found: dict[tuple[str, str], list[str]] = {}
    for name, place in places.items():
        found.setdefault(place, []).append(name)
    return Grid(
        tuple(dict.fromkeys(row for row, _ in found)),
        tuple(sorted(dict.fromkeys(column for _, column in found), key=OUTSIDE.__eq__)),
        found,
    )


def by_number(name: str) -> list[tuple[int, str]]:
    """Return what names are sorted by so that layer 10 comes after layer 9."""
    return [
        (int(part), "") if _NUMBER.fullmatch(part) else (-1, part)
        for part in re.split(r"([0-9]+)", name)
        if part
    ]


def inside(name: str, layer: str) -> str:
    """Return a name without the layer that it is in, which others are in too."""
    return f"….{name.removeprefix(f'{layer}.')}" if name.startswith(f"{layer}.") else name


def _without_numbers(column: str) -> str:
    return ".".join("*" if _NUMBER.fullmatch(part) else part for part in column.split("."))


def without_suffix(names: Sequence[str], suffix: str) -> Callable[[str], str]:
    """Return what takes an ending off names, or nothing where not all have it."""
    if all(name.endswith(suffix) for name in names):
        return lambda name: name.removesuffix(suffix)
    return lambda name: name


HARMLESS_DB, HARMFUL_DB = 45.0, 10.0
"""The pale and the dark end, the same in all reports so that they can be compared."""


@dataclass(frozen=True, slots=True)
class Scale:
    """A scale.

    Args:
        title: What is shown, with its unit.
        level: From a value to its color's level, 0 pale to 1 dark.
        ticks: Values that a legend names, with their texts.
    """

    title: str
    level: Callable[[float], float]
    ticks: tuple[tuple[float, str], ...]

    def legend(self) -> tuple[tuple[float, str], ...]:
        """Return the levels that a legend names, with their texts."""
        return tuple((self.level(value), text) for value, text in self.ticks)


def ratio_level(db: float) -> float:
    """Return the level of a ratio of signal to noise, from 0 at 45 dB to 1 at 10 dB."""
    if math.isnan(db):
        return 1.0
    return min(max((HARMLESS_DB - db) / (HARMLESS_DB - HARMFUL_DB), 0.0), 1.0)


def crest_level(crest: float) -> float:
    """Return the level of the ratio that a crest predicts for activations in 8 bit."""
    from mlscale.quant.metrics.values import predicted_a8_db  # it loads torch

    return ratio_level(predicted_a8_db(crest))


RATIO = Scale(
    "SQNR, dB",
    ratio_level,
    ((45.0, "≥ 45"), (35.0, "35"), (25.0, "25"), (15.0, "15"), (10.0, "≤ 10")),
)
CREST = Scale(
    "crest, in the colour of the SQNR that it predicts for 8-bit activations",
    crest_level,
    ((2.5, "≤ 2.5"), (5.0, "5"), (10.0, "10"), (20.0, "20"), (50.0, "50"), (140.0, "≥ 140")),
)
