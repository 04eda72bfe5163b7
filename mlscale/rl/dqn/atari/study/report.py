"""HTML report of `mlscale atari study`: learning curves, final returns and paired differences."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from mlscale.core.report.blocks import Column, Section, SortableTable
from mlscale.core.report.figures import (
    add_legend,
    build_figure_block,
    get_series_style,
    truncate_label,
)
from mlscale.core.report.numbers import format_json_value
from mlscale.core.report.page import write_page
from mlscale.core.report.tables import (
    SEEDS_FIELD,
    TERMINAL_SEEDS_FIELD,
    Field,
    build_table,
    make_estimate_fields,
)
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.sweeps.report import CI_BAND_CAPTION, plot_mean_curve, use_compact_ticks
from mlscale.rl.atari.games import find_game
from mlscale.rl.atari.metrics.agent_runs import AgentRuns
from mlscale.rl.atari.training_window import TRAINING_WINDOW
from mlscale.rl.dqn.atari.study.record_curves import build_record_curve_blocks

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure
    from matplotlib.lines import Line2D

    from mlscale.rl.dqn.atari.study.results import (
        AgentDifferenceRow,
        GameReturnRow,
        ReferenceCurveRow,
    )

NUM_PANEL_COLUMNS = 3
PANEL_HEIGHT_IN = 1.8
MIN_FIGURE_HEIGHT_IN = 3.2


def write_report(run: Run, result: Result, agents: Sequence[AgentRuns]) -> None:
    """Plot the learning curves and write `report.html` to the run directory.

    Does nothing if no training run has completed.
    """
    tables = result.tables
    rows = tables["games"]
    if not rows:
        return
    references = tables["compare_with"]
    games = list(dict.fromkeys(row["game"] for row in rows))
    caption = f"Mean training return of {TRAINING_WINDOW}, averaged over seeds."
    if any(row["curve"]["ci95"] for row in rows):
        caption += CI_BAND_CAPTION
    if references:
        caption += " Thin lines with markers are reference agents, whose protocols may differ."
    curves = build_figure_block(
        run,
        "learning_curves",
        lambda figure: plot_learning_curves(figure, rows, tables["curve_frames"], references),
        caption=caption,
        alt=f"Learning curves on {', '.join(games)}",
        height_in=max(MIN_FIGURE_HEIGHT_IN, 0.5 + PANEL_HEIGHT_IN * _count_panel_rows(games)),
    )
    record_blocks = build_record_curve_blocks(run, agents)
    comparisons = [
        build_differences_table(tables["differences"]),
        build_reference_table(references),
    ]
    sections = [
        Section("Relative to the world records", record_blocks, "hwrns"),
        Section("Learning curves", [curves]),
        Section("Final returns", [build_games_table(rows), *comparisons], "returns"),
    ]
    subject = f"{len(games)} games" if len(games) > 1 else find_game(games[0]).display_name
    title = f"{format_json_value(result.protocol['agents'])} on {subject}"
    write_page(run, result, title, sections)


def _count_panel_rows(games: Sequence[str]) -> int:
    return -(-len(games) // NUM_PANEL_COLUMNS)


def plot_learning_curves(
    figure: Figure,
    rows: Sequence[GameReturnRow],
    frames: Sequence[int],
    references: Sequence[ReferenceCurveRow],
) -> None:
    """Plot one panel per game with each agent's mean learning curve at `frames` and its band."""
    games = list(dict.fromkeys(row["game"] for row in rows))
    agents = list(dict.fromkeys(row["agent"] for row in rows))
    reference_agents = list(dict.fromkeys(row["agent"] for row in references))
    last_frame = max([frames[-1], *(row["frames"][-1] for row in references)])
    lines: dict[int, Line2D] = {}  # by series index: a reference may share a trained agent's name
    for index, game in enumerate(games, start=1):
        axes = figure.add_subplot(
            _count_panel_rows(games), min(NUM_PANEL_COLUMNS, len(games)), index
        )
        for row in rows:
            if row["game"] == game:
                series = agents.index(row["agent"])
                curve = row["curve"]
                lines[series] = plot_mean_curve(
                    axes, series, row["agent"], frames, curve["mean"], band=curve["ci95"]
                )
        for reference in references:
            if reference["game"] == game:
                series = len(agents) + reference_agents.index(reference["agent"])
                lines[series] = _plot_reference_curve(axes, reference, series)
        axes.set_title(find_game(game).display_name)
        use_compact_ticks(axes.xaxis, axes.yaxis)
        axes.locator_params(axis="x", nbins=4)
        axes.set_xlim(0, last_frame)
        if (index - 1) % NUM_PANEL_COLUMNS == 0:
            axes.set_ylabel("episode return")
        if index > len(games) - NUM_PANEL_COLUMNS:
            axes.set_xlabel("training frames")
    if len(lines) > 1:
        add_legend(figure, [lines[series] for series in sorted(lines)])


def _plot_reference_curve(axes: Axes, row: ReferenceCurveRow, series: int) -> Line2D:
    """Plot a reference agent's curve with markers, because it may have only one point."""
    style = get_series_style(series)
    (line,) = axes.plot(
        row["frames"],
        row["mean"],
        color=style.color,
        linewidth=0.8,
        marker=style.marker,
        markersize=3.5,
        clip_on=False,
        label=truncate_label(row["agent"]),
    )
    return line


def build_games_table(rows: Sequence[GameReturnRow]) -> SortableTable:
    """Build the table of final training returns, with one row per game and agent."""
    fields: list[Field] = [
        (Column("game", short="game"), "game"),
        (Column("agent", short="agent"), "agent"),
        TERMINAL_SEEDS_FIELD,
        *make_estimate_fields("return", "final_return"),
    ]
    caption = f"Mean training return of {TRAINING_WINDOW}, averaged over seeds."
    return build_table(caption, rows, fields)


def build_differences_table(rows: Sequence[AgentDifferenceRow]) -> SortableTable:
    """Build the table of paired differences in final return between agents on each game."""
    fields: list[Field] = [
        (Column("game", short="game"), "game"),
        (Column("agent A", short="A"), "first"),
        (Column("agent B", short="B"), "second"),
        SEEDS_FIELD,
        *make_estimate_fields("A - B"),
        (Column("A vs. B"), "verdict"),
    ]
    return build_table("Final return of agent A minus agent B, paired by seed.", rows, fields)


def build_reference_table(rows: Sequence[ReferenceCurveRow]) -> SortableTable:
    """Build the table of the reference agents' last scores within the study's frame budget."""
    fields: list[Field] = [
        (Column("game"), "game"),
        (Column("agent"), "agent"),
        (Column("seeds", "number", 0), "num_seeds"),
        (Column("frames", "number", 0), ("frames", -1)),
        (Column("score", "number", 1), ("mean", -1)),
        (Column("95% CI low", "number", 1), ("ci95", -1, 0)),
        (Column("95% CI high", "number", 1), ("ci95", -1, 1)),
    ]
    caption = "Reference agents at their last point within this study's frame budget."
    return build_table(caption, sorted(rows, key=lambda row: row["game"]), fields)
