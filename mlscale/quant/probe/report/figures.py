"""The figures of a probe: the whole model, matrices by scheme, and predictions against damage."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from mlscale.core.figures import INK, MUTED, bare, look, short
from mlscale.core.report.numbers import fixed, magnitude, percent, tick
from mlscale.quant.probe.report.maps import harm

if TYPE_CHECKING:
    from collections.abc import Mapping

    from matplotlib.axes import Axes
    from matplotlib.axis import Axis
    from matplotlib.figure import Figure


Row = dict[str, Any]
ROW_IN, AROUND_IN = 0.34, 0.9
JITTER = 0.26
WIDE = 10.0
"""From so many times the smallest value on, an axis is logarithmic."""


@dataclass(frozen=True, slots=True)
class Panel:
    """A measure of the whole model.

    Args:
        title: Of its axis.
        value: From a scheme's row to its value, None where there is none.
        ends: From a row to the ends of the interval.
        show: From a value to its text.
        tick: From a value on the axis, and its place, to its label.
        may_be_log: Whether the axis is logarithmic where values are far apart.
    """

    title: str
    value: Callable[[Row], float | None]
    ends: Callable[[Row], Sequence[float] | None]
    show: Callable[[float], str]
    tick: Callable[[float, int], str]
    may_be_log: bool = False


def _change(row: Row, key: str) -> Any:
    return (row["perplexity_change"] or {}).get(key)


def _no_interval(row: Row) -> None:
    return None


def _error(row: Row) -> float | None:
    return None if row["hidden_cosine"] is None else 1 - float(row["hidden_cosine"])


def _ratio_tick(value: float, place: int) -> str:
    return tick(round(value, 9))


def _plain_tick(value: float, place: int) -> str:
    return f"{value:g}"


def _magnitude_tick(value: float, place: int) -> str:
    return magnitude(value, 2)


PANELS = (
    Panel(
        "KL, nats a position",
        lambda row: row["kl"],
        lambda row: row["kl_ci95"],
        magnitude,
        _magnitude_tick,
        may_be_log=True,
    ),
    Panel(
        "change of perplexity",
        lambda row: _change(row, "value"),
        lambda row: _change(row, "ci95"),
        percent,
        _ratio_tick,
    ),
    Panel("same first choice", lambda row: row["top1"], _no_interval, percent, _ratio_tick),
    Panel(
        "error of scores",
        lambda row: row.get("score_error"),
        _no_interval,
        magnitude,
        _magnitude_tick,
        may_be_log=True,
    ),
    Panel(
        "SQNR of hidden states, dB",
        lambda row: row["hidden_sqnr_db"],
        _no_interval,
        lambda value: fixed(value, 1),
        _plain_tick,
    ),
    Panel(
        "1 less cosine of hidden states",
        _error,
        _no_interval,
        magnitude,
        _magnitude_tick,
        may_be_log=True,
    ),
)
MOST_PANELS = 2


def panels_of(rows: Sequence[Row]) -> list[Panel]:
    """Return the measures that a model of this kind has, the most telling ones."""
    return [panel for panel in PANELS if any(panel.value(row) is not None for row in rows)][
        :MOST_PANELS
    ]


def schemes_height_in(num_schemes: int) -> float:
    """Return how high a figure with a line for each scheme is."""
    return AROUND_IN + ROW_IN * num_schemes


def paint_model(figure: Figure, rows: Sequence[Row]) -> None:
    """Paint what schemes do to the whole model, with intervals where there are any."""
    from matplotlib.ticker import MaxNLocator

    panels = panels_of(rows)
    all_axes = figure.subplots(1, len(panels), sharey=True, squeeze=False)[0]
    for axes, panel in zip(all_axes, panels, strict=True):
        known = [value for row in rows if (value := panel.value(row)) is not None]
        is_log = panel.may_be_log and _is_wide(known)
        for place, row in enumerate(rows):
            value = panel.value(row)
            if value is None or (is_log and value <= 0):
                continue
            ends = panel.ends(row)
            if ends and not (is_log and ends[0] <= 0):
                axes.hlines(place, *ends, color=look(0).color, linewidth=1.4)
            axes.plot(value, place, "o", color=look(0).color)
            axes.annotate(
                panel.show(value),
                (value, place),
                (0, 5),
                textcoords="offset points",
                ha="center",
                fontsize=8,
                color=INK,
            )
        if is_log:
            _log(axes, "x")
        else:
            axes.xaxis.set_major_locator(MaxNLocator(4))
            axes.xaxis.set_major_formatter(panel.tick)
        axes.margins(x=0.16)
        axes.set_xlabel(panel.title)
        bare(axes, grid="x")
    _name_schemes(all_axes[0], [row["scheme"] for row in rows])


def paint_schemes(
    figure: Figure,
    rows: Sequence[Row],
    *,
    schemes: Sequence[str],
    key: str,
    floor_db: float | None,
) -> None:
    """Paint the ratio of every matrix, a line of points for each scheme; medians are ticks."""
    axes = figure.subplots()
    jitter = random.Random(0)  # noqa: S311 - places of points, the same every time
    for place, scheme in enumerate(schemes):
        values = sorted(v for row in rows if (v := row[key].get(scheme)) is not None)
        if not values:
            continue
        heights = [place + jitter.uniform(-JITTER, JITTER) for _ in values]
        axes.plot(values, heights, "o", color=look(0).color, alpha=0.45, markersize=3.2, mew=0)
        median = (values[(len(values) - 1) // 2] + values[len(values) // 2]) / 2
        axes.vlines(median, place - 0.38, place + 0.38, color=INK, linewidth=1.8)
    if floor_db is not None:
        axes.axvline(floor_db, color=look(1).color, linewidth=1.0, linestyle="--")
    axes.set_xlabel("SQNR, dB")
    bare(axes, grid="x")
    _name_schemes(axes, schemes)


def paint_predictions(figure: Figure, rows: Sequence[Row], *, title: str) -> None:
    """Paint the measured damage of each matrix alone against its predicted one.

    Args:
        figure: Empty.
        rows: Of matrices that were swept, with positive damage and prediction.
        title: Of what damage is.
    """
    axes = figure.subplots()
    predicted, measured = ([row[name] for row in rows] for name in ("rank_score", "kl"))
    axes.plot(predicted, measured, "o", color=look(0).color, alpha=0.6, markersize=4, mew=0)
    low, high = min(*predicted, *measured), max(*predicted, *measured)
    axes.plot([low, high], [low, high], color=MUTED, linewidth=0.9, linestyle=":")
    _log(axes, "x")
    _log(axes, "y")
    axes.set_xlabel(f"predicted: {title}")
    axes.set_ylabel("measured, alone")


def paint_residual(figure: Figure, rows: Sequence[Mapping[str, Any]]) -> None:
    """Paint the largest magnitude in the output of each layer."""
    from matplotlib.ticker import MaxNLocator

    axes = figure.subplots()
    places = range(1, len(rows) + 1)
    axes.plot(places, [row["max_abs"] for row in rows], "o-", color=look(0).color, markersize=4)
    largest = [row["max_abs"] for row in rows]
    if _is_wide(largest):
        _log(axes, "y")
    else:
        axes.set_ylim(bottom=0)
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    axes.set_xlabel("layer, in the order in which they run")
    axes.set_ylabel("largest |x| in its output")


def _name_schemes(axes: Axes, schemes: Sequence[str]) -> None:
    axes.set_yticks(range(len(schemes)), schemes)
    axes.set_ylim(len(schemes) - 0.4, -0.7)


def _is_wide(values: Sequence[float]) -> bool:
    positive = [value for value in values if value > 0]
    return bool(positive) and max(positive) > WIDE * min(positive)


def _log(axes: Axes, name: Literal["x", "y"]) -> None:
    (axes.set_xscale if name == "x" else axes.set_yscale)("log")
    label_log(axes.xaxis if name == "x" else axes.yaxis)


PANEL_IN = 2.5
SMALLEST_SHARE = 1e-3
"""Of the largest magnitude: smaller ones look like zero."""
TITLE_LETTERS = 80


def sites_height_in(num_sites: int) -> float:
    """Return how high the figure is."""
    return PANEL_IN * num_sites


def paint_sites(figure: Figure, sites: Sequence[Row]) -> None:
    """Paint magnitudes by position and feature, a panel for each site, on logarithmic scales."""
    panels = figure.subplots(len(sites), 1, squeeze=False)[:, 0]
    for axes, site in zip(panels, sites, strict=True):
        _paint_site(figure, axes, site)


def _paint_site(figure: Figure, axes: Axes, site: Row) -> None:
    from matplotlib.colors import LogNorm
    from matplotlib.ticker import MaxNLocator

    values = site["values"]
    largest = max(map(max, values)) or 1.0
    smallest = min((value for row in values for value in row if value > 0), default=largest)
    floor = min(max(smallest, largest * SMALLEST_SHARE), largest / 10)
    tokens, channels = site["tokens_per_cell"], site["channels_per_cell"]
    picture = axes.imshow(
        [[max(value, floor) for value in row] for row in values],
        norm=LogNorm(floor, largest),
        cmap=harm(),
        aspect="auto",
        interpolation="none",  # an SVG then holds the cells themselves
        extent=(0, channels * len(values[0]), tokens * len(values), 0),
    )
    axes.set_title(short(site["name"], TITLE_LETTERS))
    axes.set_xlabel("feature" + (f" (cells of {channels})" if channels > 1 else ""))
    axes.set_ylabel("position" + (f" (cells of {tokens})" if tokens > 1 else ""))
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_locator(MaxNLocator(integer=True))
    bare(axes)
    bar = figure.colorbar(picture, ax=axes, pad=0.01)
    label_log(bar.ax.yaxis)
    bar.set_label("|x|")


def label_log(axis: Axis) -> None:
    """Label an axis that is logarithmic: decades, and more between them where those are few."""
    axis.set_major_formatter(_formatter())
    axis.set_minor_formatter(_formatter(minor_thresholds=(1, 0.4)))


def _formatter(**options: Any) -> Any:
    from matplotlib.ticker import LogFormatter

    class Plain(LogFormatter):
        """Decides like its base which ticks have labels."""

        def __call__(self, x: float, pos: int | None = None) -> str:
            return magnitude(x, 1) if super().__call__(x, pos) else ""

    return Plain(**options)
