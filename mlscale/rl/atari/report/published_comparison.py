"""The section of the `atari eval` report that compares the agent with published results."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from mlscale.core.report.blocks import Column, Section, SortableTable
from mlscale.core.report.figures import (
    TEXT_COLOR,
    add_legend,
    build_figure_block,
    get_series_style,
    hide_axes_frame,
)
from mlscale.core.report.numbers import format_compact, format_count, format_percent
from mlscale.core.report.tables import Field, build_table
from mlscale.core.runs.run import Run
from mlscale.rl.atari.games import find_game
from mlscale.rl.atari.metrics.published_baselines import PublishedBaselines
from mlscale.rl.atari.metrics.rows import AgentScoreRow
from mlscale.rl.atari.metrics.scales import HNS_SCALE, HWRNS_SCALE, ScoreScale
from mlscale.rl.atari.report.labels import format_label_list
from mlscale.rl.atari.report.ratio_axis import (
    LogAxisRange,
    draw_reference_line,
    format_score_axis_label,
    set_log_percent_ticks,
)
from mlscale.rl.atari.report.tables import count_aggregate_games, format_aggregate_title

if TYPE_CHECKING:
    from matplotlib.figure import Figure


PROTOCOL_CAVEAT = (
    "Evaluation protocols differ (sticky actions, start conditions, episode length limits), and so "
    "do training budgets, so this is not a controlled comparison."
)
AGENT_ROW_HEIGHT_IN = 0.22
PUBLISHED_AGENT_COLOR = "#8a8a8a"


def build_published_section(
    run: Run, agent: AgentScoreRow, protocol: str, baselines: PublishedBaselines, scale: ScoreScale
) -> Section:
    """Build the figure and tables that rank an evaluated agent among the published agents.

    Args:
        run: Receives the figure files.
        agent: The evaluated agent.
        protocol: Name or description of the protocol that it was evaluated with.
        baselines: The published agents, scored on the same games.
        scale: The normalization to rank by. HNS is used if none of the games has a world record.
    """
    if f"{scale.name}_mean" not in agent["aggregates"]:
        scale = HNS_SCALE
    entries = [(agent, protocol), *((row, info.protocol) for info, row in baselines.scored)]
    entries.sort(key=lambda entry: -entry[0]["aggregates"][f"{scale.name}_mean"]["value"])
    ranked = [row for row, _ in entries]
    figure = build_figure_block(
        run,
        "published_agents",
        lambda figure: plot_published_ranking(figure, ranked, agent, scale),
        caption=_build_caption(agent, baselines, scale),
        alt=f"{scale.title} of {agent['agent']} and of published agents on the same games",
        height_in=AGENT_ROW_HEIGHT_IN * len(ranked) + 1.3,
    )
    tables = [_build_ranking_table(entries, agent, scale), _build_excluded_table(baselines)]
    return Section("Comparison with published agents", [figure, *tables], "published_agents")


def plot_published_ranking(
    figure: Figure, ranked: Sequence[AgentScoreRow], evaluated: AgentScoreRow, scale: ScoreScale
) -> None:
    """Plot each agent's mean and median normalized score, highlighting the evaluated agent."""
    from matplotlib.lines import Line2D

    statistics = ["mean", "median"]
    if count_aggregate_games(evaluated, f"{scale.name}_mean") < 3:  # the median equals the mean
        statistics.pop()
    colors = [
        get_series_style(0).color if row is evaluated else PUBLISHED_AGENT_COLOR for row in ranked
    ]
    evaluated_y = next(y for y, row in enumerate(ranked) if row is evaluated)
    panels = figure.subplots(1, len(statistics), sharey=True, squeeze=False)[0]
    handles: dict[str, Any] = {}
    for axes, statistic in zip(panels, statistics, strict=True):
        key = f"{scale.name}_{statistic}"
        values = [row["aggregates"][key]["value"] for row in ranked]
        bounds = evaluated["aggregates"][key]["ci95"] or ()
        span = LogAxisRange.from_values([*values, *bounds])
        hide_axes_frame(axes, grid="x")
        axes.set_xscale("log")
        axes.axhspan(
            evaluated_y - 0.5, evaluated_y + 0.5, color=get_series_style(0).color, alpha=0.1, lw=0
        )
        if span.has_strip:
            axes.axvspan(span.left, span.floor, color="#efefef", zorder=0, linewidth=0)
        if bounds:
            axes.hlines(
                evaluated_y, *map(span.get_position, bounds), color=get_series_style(0).color
            )
        for y, (value, color) in enumerate(zip(values, colors, strict=True)):
            marker = "o" if value >= span.floor else "<"
            axes.plot(span.get_position(value), y, marker=marker, color=color, zorder=3)
            axes.annotate(
                format_percent(value),
                (1, y),
                xycoords=("axes fraction", "data"),
                ha="right",
                va="center",
                fontsize=8,
                color=TEXT_COLOR,
            )
        handles["reference"] = draw_reference_line(axes, scale)
        set_log_percent_ticks(axes, span, max_ticks=7 // len(statistics) + 1)
        # Reserve the right quarter of the axis for the value labels.
        axes.set_xlim(span.left, span.right * 10 ** (0.3 * math.log10(span.right / span.left)))
        axes.tick_params(axis="x", labelsize=8)
        axes.set_title(f"{statistic.capitalize()} {scale.title}")

    labels = [_format_label(row) for row in ranked]
    panels[0].set_yticks(range(len(ranked)), labels, fontsize=8.5)
    panels[0].get_yticklabels()[evaluated_y].set_fontweight("bold")
    panels[0].set_ylim(len(ranked) - 0.4, -0.6)
    if len(panels) == 1:
        panels[0].set_xlabel(format_score_axis_label(scale))
    else:
        for axes in panels:
            axes.set_xlabel("Normalized score (log scale)")
    markers = [
        Line2D([], [], linestyle="", marker="o", color=color, label=label)
        for color, label in (
            (get_series_style(0).color, "this run"),
            (PUBLISHED_AGENT_COLOR, "published"),
        )
    ]
    add_legend(figure, [*markers, handles["reference"]])


def _format_label(agent: AgentScoreRow) -> str:
    """Return an agent's name followed by its training budget, which some names already include."""
    budget = (
        "budget unknown" if agent["frames"] is None else f"{format_compact(agent['frames'])} frames"
    )
    return f"{agent['agent'].removesuffix(f' ({budget})')}, {budget}"


def _build_caption(agent: AgentScoreRow, baselines: PublishedBaselines, scale: ScoreScale) -> str:
    games = [row["name"] for row in agent["games"] if row[scale.name] is not None]
    caption = (
        f"{scale.title} of {agent['agent']} and "
        f"{format_count(len(baselines.scored), 'published agent')}"
        f" on the same {format_count(len(games), 'game')} ({format_label_list(games)}). 0% is a "
        "random "
        f"policy and 100% is the {scale.full}. Labels give the training frames per game. "
        f"{PROTOCOL_CAVEAT}"
    )
    if agent["aggregates"][f"{scale.name}_mean"]["ci95"]:
        caption += " The line is a 95% confidence interval; published scores have none."
    if baselines.excluded:
        names = ", ".join(info.display_name for info, _ in baselines.excluded)
        caption += f" Excluded because they lack scores for some of these games: {names}."
    return caption


def _build_ranking_table(
    entries: Sequence[tuple[AgentScoreRow, str]], evaluated: AgentScoreRow, scale: ScoreScale
) -> SortableTable:
    """Build a table of each agent's aggregates, training budget and evaluation protocol."""
    scales = (scale, HWRNS_SCALE if scale is HNS_SCALE else HNS_SCALE)
    keys = [f"{shown.name}_{statistic}" for shown in scales for statistic in ("mean", "median")]
    keys = [key for key in (*keys, "records_broken") if key in evaluated["aggregates"]]

    def build_column(key: str) -> Column:
        title = format_aggregate_title(key)
        title = title[0].upper() + title[1:]
        if key == "records_broken":
            return Column(title, "number", 0)
        return Column(f"{title} (%)", "percent")

    rows = [
        {**row, "protocol": protocol, "suffix": " (this run)" if row is evaluated else ""}
        for row, protocol in entries
    ]
    frames = Column("Training frames (M)", "number", 1, "Emulator frames per game, in millions")
    fields: list[Field] = [
        (Column("Agent"), lambda row: row["agent"] + row["suffix"]),
        (frames, lambda row: None if row["frames"] is None else row["frames"] / 1e6),
        *((build_column(key), ("aggregates", key, "value")) for key in keys),
        (Column("Evaluation protocol", "long"), "protocol"),
    ]
    caption = (
        "All agents are scored on the same games, but under different evaluation protocols. "
        "Run `mlscale atari agents --json` for the sources and caveats of published scores"
    )
    return replace(build_table(caption, rows, fields), filter_from=len(rows) + 1)


def _build_excluded_table(baselines: PublishedBaselines) -> SortableTable:
    rows = []
    for info, missing in baselines.excluded:
        games = ", ".join(find_game(game).display_name for game in missing)
        rows.append({"agent": info.display_name, "games": games})
    fields = [(Column("Agent"), "agent"), (Column("Missing games", "long"), "games")]
    caption = "Published agents excluded from the comparison because they lack some of the games"
    return build_table(caption, rows, fields)
