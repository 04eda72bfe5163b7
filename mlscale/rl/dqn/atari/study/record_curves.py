"""The learning curve of `mlscale atari study` over all games, relative to the world records."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

from mlscale.core.report.blocks import Column, FigureBlock, SortableTable
from mlscale.core.report.figures import build_figure_block
from mlscale.core.report.tables import Field, build_table
from mlscale.core.runs.run import Run
from mlscale.core.statistics.bootstrap import MIN_RUNS_FOR_INTERVAL
from mlscale.rl.atari.config import DEFAULT_RECORD_LIST
from mlscale.rl.atari.games import find_game
from mlscale.rl.atari.metrics.agent_runs import AgentRuns
from mlscale.rl.atari.metrics.curves import MAX_CURVE_RESAMPLES, compute_learning_curves
from mlscale.rl.atari.metrics.scales import HWRNS_SCALE
from mlscale.rl.atari.records import resolve_reference_scores
from mlscale.rl.atari.report.curves import plot_aggregate_curves
from mlscale.rl.atari.report.labels import format_label_list

FIGURE_HEIGHT_IN = 3.9


def compute_record_curves(agents: Sequence[AgentRuns]) -> tuple[list[dict[str, Any]], list[str]]:
    """Return each agent's IQM of HWRNS over its runs and games, and those games.

    A game counts if it has a world record and every agent has a finished run on it.
    """
    reference = resolve_reference_scores(DEFAULT_RECORD_LIST)
    shared = set.intersection(*(set(agent.episodes) for agent in agents))
    games = sorted(game for game in shared if HWRNS_SCALE.covers(game, reference))
    curves = [curve for agent in agents for curve in agent.curves if curve.game in games]
    curves.sort(key=lambda curve: curve.game)  # The bootstrap of `atari score` has this order.
    table = compute_learning_curves(
        curves, [HWRNS_SCALE], reference, "upper", num_resamples=MAX_CURVE_RESAMPLES, seed=0
    )
    return table["aggregates"], games


def build_record_curve_blocks(
    run: Run, agents: Sequence[AgentRuns]
) -> tuple[FigureBlock | SortableTable, ...]:
    """Plot the curves and tabulate their last points. Empty if no game has a world record."""
    agents = [agent for agent in agents if agent.episodes]
    curves, games = compute_record_curves(agents)
    if not curves:
        return ()
    labels = [agent.agent for agent in agents]
    plot = functools.partial(plot_aggregate_curves, rows=curves, names=labels, scale=HWRNS_SCALE)
    caption = (
        "Interquartile mean (IQM) over games and seeds of the human world record normalized score "
        "(HWRNS) of the latest training episodes, which include exploratory actions. 0% is random "
        f"play, and 100% is the world record ({DEFAULT_RECORD_LIST})."
    )
    if any(curve["low"] for curve in curves):
        caption += " Shaded bands are pointwise 95% confidence intervals."
    else:
        caption += f" Confidence intervals require at least {MIN_RUNS_FOR_INTERVAL} seeds."
    if omitted := sorted({game for agent in agents for game in agent.episodes} - set(games)):
        names = format_label_list([find_game(game).display_name for game in omitted])
        caption += f" Omitted, for lack of a record or of an agent's runs: {names}."
    alt = "IQM HWRNS by training frames"
    figure = build_figure_block(
        run, "learning_hwrns", plot, caption=caption, alt=alt, height_in=FIGURE_HEIGHT_IN
    )
    fields: list[Field] = [
        (Column("agent"), "agent"),
        (Column("frames", "number", 0), ("frames", -1)),
        (Column("IQM HWRNS (%)", "percent", 3), ("iqm", -1)),
        (Column("95% CI low", "percent", 3), ("low", -1)),
        (Column("95% CI high", "percent", 3), ("high", -1)),
    ]
    return figure, build_table("The last point of each curve.", curves, fields)
