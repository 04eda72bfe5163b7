"""Plot aggregate and per-game learning curves for the Atari report."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from mlscale.core.report.blocks import FigureBlock
from mlscale.core.report.figures import (
    add_legend,
    build_figure_block,
    get_series_style,
    truncate_label,
)
from mlscale.core.report.numbers import format_compact, format_percent_tick
from mlscale.core.runs.run import Run
from mlscale.rl.atari.games import find_game
from mlscale.rl.atari.metrics.rows import AgentScoreRow
from mlscale.rl.atari.metrics.scales import SCORE_SCALES, ScoreScale
from mlscale.rl.atari.report.labels import get_extra_legend_height

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


PANELS_PER_ROW = 4
PANEL_HEIGHT_IN = 1.35
INTERPOLATION_CAPTION = (
    "Curves cover the range that all seeds share, with linear interpolation between points."
)


def build_learning_curve_figures(
    run: Run, curves: Mapping[str, Any], agents: Sequence[AgentScoreRow]
) -> Iterator[FigureBlock]:
    """Plot the `learning_curves` table and save the figures in the run directory.

    `agents` lists all agents in the report, so that each keeps its color across figures.
    """
    names = [agent["agent"] for agent in agents]
    legend_height = get_extra_legend_height(agents)
    unit = curves.get("unit", "frames")

    # One aggregate figure per normalization
    for name in dict.fromkeys(row["metric"] for row in curves["aggregates"]):
        scale = SCORE_SCALES[name]
        rows = [row for row in curves["aggregates"] if row["metric"] == name]
        yield build_figure_block(
            run,
            f"learning_{name}",
            partial(plot_aggregate_curves, rows=rows, names=names, scale=scale, unit=unit),
            caption=f"Learning curves: interquartile mean (IQM) of {scale.title} over all runs and "
            f"games. 100% is the {scale.full}.{_describe_bands(rows)} {INTERPOLATION_CAPTION}",
            alt=f"IQM {scale.title} by {unit}",
            height_in=3.4 + legend_height,
        )

    # One panel per game
    if rows := curves["games"]:
        num_games = len({row["game"] for row in rows})
        yield build_figure_block(
            run,
            "learning_by_game",
            lambda figure: plot_game_curves(figure, rows, names, unit),
            caption=f"Per-game learning curves: mean raw score over seeds.{_describe_bands(rows)}",
            alt="Learning curves by game",
            height_in=PANEL_HEIGHT_IN * math.ceil(num_games / PANELS_PER_ROW) + 0.7 + legend_height,
        )


def _describe_bands(rows: Sequence[Mapping[str, Any]]) -> str:
    if not any(row["low"] for row in rows):
        return " Confidence intervals require at least three seeds."
    return " Shaded bands are pointwise 95% confidence intervals."


def plot_aggregate_curves(
    figure: Figure,
    rows: Sequence[Mapping[str, Any]],
    names: Sequence[str],
    scale: ScoreScale,
    unit: str = "frames",
) -> None:
    """Plot each agent's IQM over games against training frames."""
    axes = figure.add_subplot()
    handles = [_plot_curve(axes, row, row["iqm"], names, 1.8, unit) for row in rows]
    axes.yaxis.set_major_formatter(lambda value, _: format_percent_tick(round(value, 12)))
    axes.xaxis.set_major_formatter(lambda value, _: format_compact(value))
    axes.set_xlabel(f"Training {unit} per game")
    axes.set_ylabel(f"IQM {scale.title}, % of the {scale.full}")
    add_legend(figure, handles)


def plot_game_curves(
    figure: Figure, rows: Sequence[Mapping[str, Any]], names: Sequence[str], unit: str = "frames"
) -> None:
    """Plot one learning curve panel per game, each with its own raw score axis."""
    games = {row["game"]: find_game(row["game"]).display_name for row in rows}
    columns = min(PANELS_PER_ROW, len(games))
    panels = figure.subplots(math.ceil(len(games) / columns), columns, squeeze=False)
    handles: dict[str, Any] = {}
    for axes, (game, name) in zip(panels.flat, sorted(games.items()), strict=False):
        for row in rows:
            if row["game"] == game:
                handles[row["agent"]] = _plot_curve(axes, row, row["score"], names, 1.2, unit)
        axes.set_title(name, fontsize=8.5)
        axes.locator_params(nbins=3)
        axes.tick_params(labelsize=7.5)
        for axis in (axes.xaxis, axes.yaxis):
            axis.set_major_formatter(lambda value, _: format_compact(value))
    for axes in panels.flat[len(games) :]:
        axes.remove()
    figure.supxlabel(f"Training {unit}", fontsize=9)
    add_legend(figure, [handles[name] for name in names if name in handles])


def _plot_curve(
    axes: Axes,
    row: Mapping[str, Any],
    values: Sequence[float],
    names: Sequence[str],
    width: float,
    unit: str,
) -> Any:
    """Plot a learning curve with its confidence band, and return the line for the legend."""
    style = get_series_style(names.index(row["agent"]))
    if row["low"] is not None:
        axes.fill_between(
            row[unit], row["low"], row["high"], color=style.color, alpha=0.2, linewidth=0
        )
    (line,) = axes.plot(
        row[unit],
        values,
        color=style.color,
        linestyle=style.dashes,
        linewidth=width,
        label=truncate_label(row["agent"]),
    )
    return line
