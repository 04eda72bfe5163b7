"""HTML report of `mlscale atari study`: learning curves, final returns and paired differences."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.report.blocks import Column, FigureBlock, KeyValueList, Section, SortableTable
from mlscale.core.report.build import build_report, write_html_report
from mlscale.core.report.figures import add_legend, get_series_style, render_figure, truncate_label
from mlscale.core.report.numbers import format_json_value
from mlscale.core.sweeps.report import (
    CI_BAND_CAPTION,
    make_estimate_cells,
    make_estimate_columns,
    plot_mean_curve,
    use_compact_ticks,
)
from mlscale.rl.atari.games import find_game
from mlscale.rl.dqn.atari.study.record_curves import build_record_curve_blocks

if TYPE_CHECKING:
    from collections.abc import Sequence

    from matplotlib.axes import Axes
    from matplotlib.figure import Figure
    from matplotlib.lines import Line2D

    from mlscale.core.runs.results import Result
    from mlscale.core.runs.run import Run
    from mlscale.rl.dqn.atari.study.results import (
        AgentDifferenceRow,
        GameReturnRow,
        ReferenceCurveRow,
    )

NUM_PANEL_COLUMNS = 3
PANEL_HEIGHT_IN = 1.8
MIN_FIGURE_HEIGHT_IN = 3.2


def write_report(run: Run, result: Result) -> None:
    """Plot the learning curves and write `report.html` to the run directory.

    Does nothing if no training run has completed.
    """
    tables = result.tables
    protocol = result.protocol
    if not tables["games"]:
        return
    rows = tables["games"]
    references = tables["compare_with"]
    games = list(dict.fromkeys(row["game"] for row in rows))
    svg = render_figure(
        run,
        "learning_curves",
        lambda figure: plot_learning_curves(figure, rows, tables["curve_frames"], references),
        height_in=max(MIN_FIGURE_HEIGHT_IN, 0.5 + PANEL_HEIGHT_IN * _count_panel_rows(games)),
    )
    caption = "Mean return of the last 20 training episodes, averaged over seeds."
    if any(row["curve"]["ci95"] for row in rows):
        caption += CI_BAND_CAPTION
    comparison_tables = (
        [build_differences_table(tables["differences"])] if tables["differences"] else []
    )
    if references:
        caption += " Thin lines with markers are reference agents, whose protocols may differ."
        comparison_tables.append(build_reference_table(references))
    record_blocks = build_record_curve_blocks(run, rows, tables["curve_frames"])
    record_section = Section("Relative to the world records", record_blocks, export_name="hwrns")
    sections = (
        *([record_section] if record_blocks else []),
        Section(
            "Learning curves",
            (FigureBlock(svg=svg, caption=caption, alt=f"Learning curves on {', '.join(games)}"),),
        ),
        Section(
            "Final returns", (build_games_table(rows), *comparison_tables), export_name="returns"
        ),
        Section("Protocol", (KeyValueList.from_values(protocol),)),
    )
    subject = f"{len(games)} games" if len(games) > 1 else find_game(games[0]).display_name
    title = f"{format_json_value(protocol['agents'])} on {subject}"
    write_html_report(run, build_report(run, result, title=title, sections=sections))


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
    return SortableTable(
        caption="Mean return of the last 100 training episodes, averaged over seeds.",
        columns=(
            Column("game", short="game"),
            Column("agent", short="agent"),
            Column("seeds", "number", 0, short="seeds"),
            *make_estimate_columns("return"),
        ),
        rows=tuple(
            (
                row["game"],
                row["agent"],
                len(row["seeds"]),
                *make_estimate_cells(row["final_return"]["mean"], row["final_return"]["ci95"]),
            )
            for row in rows
        ),
    )


def build_differences_table(rows: Sequence[AgentDifferenceRow]) -> SortableTable:
    """Build the table of paired differences in final return between agents on each game."""
    return SortableTable(
        caption="Final return of agent A minus agent B, paired by seed.",
        columns=(
            Column("game", short="game"),
            Column("agent A", short="A"),
            Column("agent B", short="B"),
            Column("seeds", "number", 0),
            *make_estimate_columns("A - B"),
            Column("A vs. B"),
        ),
        rows=tuple(
            (
                row["game"],
                row["first"],
                row["second"],
                len(row["seeds"]),
                *make_estimate_cells(row["mean"], row["ci95"]),
                row["verdict"],
            )
            for row in rows
        ),
    )


def build_reference_table(rows: Sequence[ReferenceCurveRow]) -> SortableTable:
    """Build the table of the reference agents' last scores within the study's frame budget."""
    return SortableTable(
        caption="Reference agents at their last point within this study's frame budget.",
        columns=(
            Column("game"),
            Column("agent"),
            Column("seeds", "number", 0),
            Column("frames", "number", 0),
            *make_estimate_columns("score"),
        ),
        rows=tuple(
            (
                row["game"],
                row["agent"],
                row["num_seeds"],
                row["frames"][-1],
                *make_estimate_cells(row["mean"][-1], row["ci95"][-1] if row["ci95"] else None),
            )
            for row in sorted(rows, key=lambda row: row["game"])
        ),
    )
