"""Learning curves and confidence-interval columns for the reports of seed sweeps."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.report.blocks import Column
from mlscale.core.report.figures import get_series_style, truncate_label
from mlscale.core.report.numbers import format_compact

if TYPE_CHECKING:
    from collections.abc import Sequence

    from matplotlib.axes import Axes
    from matplotlib.axis import Axis
    from matplotlib.lines import Line2D

CI_BAND_CAPTION = " Shaded bands are pointwise 95% t-intervals over seeds."


def plot_mean_curve(
    axes: Axes,
    series: int,
    label: str,
    x: Sequence[float],
    mean: Sequence[float],
    *,
    band: Sequence[Sequence[float]] = (),
    **line_options: Any,
) -> Line2D:
    """Plot a mean curve over seeds and return its line for the legend.

    Args:
        axes: The axes to plot on.
        series: Index of the series, which selects its color and dash pattern.
        label: Legend label.
        x: (K,) x coordinates.
        mean: (K,) mean values.
        band: (K, 2) lower and upper confidence bounds to shade; empty for no band.
        **line_options: Passed to `Axes.plot`.
    """
    style = get_series_style(series)
    if band:
        low, high = zip(*band, strict=True)
        axes.fill_between(x, low, high, color=style.color, alpha=0.2, linewidth=0)
    if len(x) == 1:  # a line through one point is invisible
        line_options.setdefault("marker", style.marker)
    (line,) = axes.plot(
        x,
        mean,
        color=style.color,
        linestyle=style.dashes,
        label=truncate_label(label),
        **line_options,
    )
    return line


def use_compact_ticks(*axes: Axis) -> None:
    """Format the major tick labels of the given x or y axes compactly, e.g. 20k for 20,000."""
    for axis in axes:
        axis.set_major_formatter(lambda value, _: format_compact(value))


def make_estimate_columns(name: str, digits: int = 1) -> tuple[Column, ...]:
    """Create three table columns: an estimate and the bounds of its 95% confidence interval."""
    return (
        Column(name, "number", digits, short=name),
        Column("95% CI low", "number", digits, short="95% CI low"),
        Column("95% CI high", "number", digits, short="high"),
    )


def make_estimate_cells(
    mean: float, ci95: Sequence[float] | None
) -> tuple[float, float | None, float | None]:
    """Create the cells for `make_estimate_columns`; the bounds are None without an interval."""
    return (mean, ci95[0], ci95[1]) if ci95 else (mean, None, None)
