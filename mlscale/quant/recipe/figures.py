"""The figures in the report of a recipe sweep."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.report.figures import (
    MUTED_COLOR,
    TEXT_COLOR,
    add_legend,
    get_series_style,
    hide_axes_frame,
    plot_seed_summary,
    truncate_label,
)
from mlscale.quant.recipe.quantities import (
    METRIC_SPECS,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

    from mlscale.quant.recipe.rows import ConditionRow


KL_METRICS = ("w8a8_kl", "w4_kl")
PLOTTED_PREDICTORS = ("sqnr_db", "crest", "kurtosis", "weight_crest")
MAX_LABEL_CHARS = 40
ROW_HEIGHT_INCHES, FIGURE_MARGIN_INCHES = 0.27, 0.9
MAX_X_TICKS = 4


def plot_kl_by_recipe(figure: Figure, rows: Sequence[ConditionRow]) -> None:
    """Plot the KL divergence under each scheme, with one row per recipe and a point per seed."""
    panels = figure.subplots(1, len(KL_METRICS), sharey=True)
    positions = range(len(rows), 0, -1)
    for axes, metric in zip(panels, KL_METRICS, strict=True):
        spec = METRIC_SPECS[metric]
        for position, row in zip(positions, rows, strict=True):
            summary = row[metric]
            if summary is not None:
                style = (
                    get_series_style(0)._replace(color=TEXT_COLOR, marker="D")
                    if row["is_control"]
                    else get_series_style(0)
                )
                plot_seed_summary(axes, position, summary, style, spec.factor)
        base = next((row for row in rows if row["is_control"]), None)
        if base is not None and base[metric]:
            axes.axvline(
                spec.factor * base[metric]["mean"], color=MUTED_COLOR, linewidth=0.9, linestyle=":"
            )
        axes.set_xlabel(spec.title)
        axes.set_xlim(left=0)
        axes.locator_params(axis="x", nbins=MAX_X_TICKS)
        hide_axes_frame(axes, grid="x")
    panels[0].set_yticks(
        list(positions), [truncate_label(row["beside"], MAX_LABEL_CHARS) for row in rows]
    )


def plot_kl_predictors(figure: Figure, rows: Sequence[ConditionRow]) -> None:
    """Plot the W8A8 KL divergence against four activation and weight statistics."""
    handles: dict[str, Any] = {}
    for axes, metric in zip(figure.subplots(2, 2).flat, PLOTTED_PREDICTORS, strict=True):
        for index, row in enumerate(rows):
            _scatter_recipe(axes, row, metric, index, handles)
        axes.set_xlabel(METRIC_SPECS[metric].title)
        axes.set_ylabel(METRIC_SPECS["w8a8_kl"].title)
    if handles:
        add_legend(figure, list(handles.values()))


def _scatter_recipe(
    axes: Axes, row: ConditionRow, metric: str, index: int, handles: dict[str, Any]
) -> None:
    x, y = row[metric], row["w8a8_kl"]
    if x is None or y is None:
        return
    style = get_series_style(index)
    factors = METRIC_SPECS[metric].factor, METRIC_SPECS["w8a8_kl"].factor
    axes.plot(
        [factors[0] * value for value in x["values"]],
        [factors[1] * value for value in y["values"]],
        style.marker,
        color=style.color,
        alpha=0.3,
        markersize=3,
    )
    (handles[row["beside"]],) = axes.plot(
        factors[0] * x["mean"],
        factors[1] * y["mean"],
        style.marker,
        color=style.color,
        label=truncate_label(row["beside"], MAX_LABEL_CHARS),
    )


def plot_training_losses(figure: Figure, rows: Sequence[ConditionRow]) -> None:
    """Plot each recipe's training loss, averaged over seeds."""
    axes = figure.subplots()
    handles = []
    for k, row in enumerate(rows):
        style = get_series_style(k)
        (handle,) = axes.plot(
            row["curve"]["step"],
            row["curve"]["train_loss"],
            color=style.color,
            linestyle=style.dashes,
            linewidth=1.2,
            label=truncate_label(row["beside"], MAX_LABEL_CHARS),
        )
        handles.append(handle)
    axes.set_xlabel("step")
    axes.set_ylabel("training loss (nats per token)")
    add_legend(figure, handles)
