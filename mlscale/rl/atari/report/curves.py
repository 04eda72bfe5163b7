"""Learning curves in the report: the aggregate over games by training frames, and every game."""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING, Any

from mlscale.core.figures import add_legend, draw, look, short
from mlscale.core.report.blocks import FigureBlock
from mlscale.core.report.numbers import compact, tick
from mlscale.rl.atari.games import find_game
from mlscale.rl.atari.measures.scales import SCALES
from mlscale.rl.atari.report.labels import legend_room

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

    from mlscale.core.runs import Run
    from mlscale.rl.atari.measures.scales import Scale

COLUMNS = 4
PANEL_IN = 1.35
HOW_TO_READ = (
    "Curves reach as far as all seeds do; between two points of a seed its score lies on a "
    "straight line."
)


def curve_blocks(
    run: Run, curves: Mapping[str, Any], agents: Sequence[Mapping[str, Any]]
) -> tuple[FigureBlock, ...]:
    """Return the figures of learning curves, saved in the run's directory.

    Args:
        run: Whose directory the figures go to.
        curves: The plain data of `curves.learning_curves`.
        agents: All agents of the report: each has one color in every figure.
    """
    names, room = [agent["agent"] for agent in agents], legend_room(agents)
    blocks = []

    # One figure of each scale, over all games
    for name in dict.fromkeys(row["metric"] for row in curves["aggregates"]):
        scale = SCALES[name]
        rows = [row for row in curves["aggregates"] if row["metric"] == name]
        svg = draw(
            run,
            f"learning_{name}",
            partial(paint_aggregate, rows=rows, names=names, scale=scale),
            height_in=3.4 + room,
        )
        caption = (
            f"Learning curves: interquartile mean of {scale.title} over all runs of all games, "
            f"by training frames per game. 100 % is the {scale.full}.{_bands(rows)} {HOW_TO_READ}"
        )
        blocks.append(FigureBlock(svg=svg, caption=caption, alt=f"IQM {scale.title} by frames"))

    # One panel a game
    if rows := curves["games"]:
        num_games = len({row["game"] for row in rows})
        svg = draw(
            run,
            "learning_by_game",
            lambda figure: paint_games(figure, rows, names),
            height_in=PANEL_IN * math.ceil(num_games / COLUMNS) + 0.7 + room,
        )
        caption = (
            f"Learning curves of every game: mean score over seeds, in game points.{_bands(rows)}"
        )
        blocks.append(FigureBlock(svg=svg, caption=caption, alt="Score by frames, game by game"))
    return tuple(blocks)


def _bands(rows: Sequence[Mapping[str, Any]]) -> str:
    if not any(row["low"] for row in rows):
        return " Fewer than three seeds give no intervals."
    return " Shaded: 95 % bootstrap intervals, point by point."


def paint_aggregate(
    figure: Figure, rows: Sequence[Mapping[str, Any]], names: Sequence[str], scale: Scale
) -> None:
    """Paint each agent's aggregate over games against training frames."""
    axes = figure.add_subplot()
    handles = [_curve(axes, row, row["iqm"], names, 1.8) for row in rows]
    axes.yaxis.set_major_formatter(lambda value, _: tick(round(value, 12)))
    axes.xaxis.set_major_formatter(lambda value, _: compact(value))
    axes.set_xlabel("training frames per game")
    axes.set_ylabel(f"IQM {scale.title}, % of the {scale.full}")
    add_legend(figure, handles)


def paint_games(figure: Figure, rows: Sequence[Mapping[str, Any]], names: Sequence[str]) -> None:
    """Paint a panel per game, each on its own scale of game points."""
    games = {row["game"]: find_game(row["game"]).display_name for row in rows}
    columns = min(COLUMNS, len(games))
    panels = figure.subplots(math.ceil(len(games) / columns), columns, squeeze=False)
    handles: dict[str, Any] = {}
    for axes, (game, name) in zip(panels.flat, sorted(games.items()), strict=False):
        for row in rows:
            if row["game"] == game:
                handles[row["agent"]] = _curve(axes, row, row["score"], names, 1.2)
        axes.set_title(name, fontsize=8.5)
        axes.locator_params(nbins=3)
        axes.tick_params(labelsize=7.5)
        for axis in (axes.xaxis, axes.yaxis):
            axis.set_major_formatter(lambda value, _: compact(value))
    for axes in panels.flat[len(games) :]:
        axes.remove()
    figure.supxlabel("training frames", fontsize=9)
    add_legend(figure, [handles[name] for name in names if name in handles])


def _curve(
    axes: Axes,
    row: Mapping[str, Any],
    values: Sequence[float],
    names: Sequence[str],
    width: float,
) -> Any:
    """Draw a curve with its band and return its line."""
    style = look(names.index(row["agent"]))
    if row["low"] is not None:
        axes.fill_between(
            row["frames"], row["low"], row["high"], color=style.color, alpha=0.2, linewidth=0
        )
    (line,) = axes.plot(
        row["frames"],
        values,
        color=style.color,
        linestyle=style.dashes,
        linewidth=width,
        label=short(row["agent"]),
    )
    return line
