"""Plot cross-game summaries: performance profiles, aggregates, efficiency and P(X > Y).

The input is the tables of `scoring.score_agents`. Values are ratios, and axes show percent.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from mlscale.core.report.figures import (
    MUTED_COLOR,
    add_legend,
    get_series_style,
    hide_axes_frame,
    truncate_label,
)
from mlscale.core.report.numbers import format_compact, format_percent_tick
from mlscale.rl.atari.metrics.rows import AgentScoreRow, AggregateScoreRow, ImprovementRow
from mlscale.rl.atari.metrics.scales import SCORE_SCALES, ScoreScale
from mlscale.rl.atari.report.ratio_axis import (
    LogAxisRange,
    draw_reference_line,
    format_score_axis_label,
    set_log_percent_ticks,
)
from mlscale.rl.atari.report.tables import COMPARISON_AGGREGATES, shows_efficiency

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


MAX_ANNOTATED_COLUMNS = 12


def plot_performance_profiles(
    figure: Figure, profiles: Mapping[str, Any], agents: Sequence[AgentScoreRow]
) -> None:
    """Plot the fraction of runs above each normalized score, with 95% confidence bands if any."""
    order = [agent["agent"] for agent in agents]
    thresholds = profiles["thresholds"]
    scale = SCORE_SCALES[profiles["metric"]]
    axes = figure.add_subplot()
    axes.set_xscale("log")
    handles = []
    for curve in profiles["curves"]:
        style = get_series_style(order.index(curve["agent"]))
        if curve["low"] is not None:
            axes.fill_between(
                thresholds, curve["low"], curve["high"], color=style.color, alpha=0.2, linewidth=0
            )
        handles += axes.plot(
            thresholds,
            curve["fraction"],
            color=style.color,
            linestyle=style.dashes,
            label=truncate_label(curve["agent"]),
        )
    handles.append(draw_reference_line(axes, scale))
    axes.set_ylim(0, 1.02)
    axes.yaxis.set_major_formatter(lambda value, _: format_percent_tick(value))
    set_log_percent_ticks(axes, LogAxisRange(thresholds[0], thresholds[0], thresholds[-1]))
    axes.set_xlim(thresholds[0], thresholds[-1])
    axes.set_xlabel(format_score_axis_label(scale))
    axes.set_ylabel("Fraction of runs with a higher score")
    add_legend(figure, handles)


def has_efficiency_data(agent: AgentScoreRow, scale: ScoreScale) -> bool:
    """Return whether an agent has trained long enough, and has aggregates on the given scale."""
    return shows_efficiency(agent) and f"{scale.name}_mean" in agent["aggregates"]


def plot_learning_efficiency(
    figure: Figure, agents: Sequence[AgentScoreRow], scale: ScoreScale
) -> None:
    """Plot the mean and median normalized score against training frames."""
    panels = figure.subplots(1, 2)
    for axes, name in zip(panels, ("mean", "median"), strict=True):
        points = [
            (budget, agent["aggregates"][f"{scale.name}_{name}"]["value"], k)
            for k, agent in enumerate(agents)
            if (budget := agent["frames"]) and has_efficiency_data(agent, scale)
        ]
        axes.set_xscale("log")
        for frames, value, k in points:
            style = get_series_style(k)
            axes.plot(frames, value, marker=style.marker, color=style.color, markersize=8)
        _pad_axis_limits(axes, points)
        _annotate_points(axes, points, agents)
        axes.set_title(f"{name.capitalize()} {scale.title}")
        axes.set_xlabel("Training frames per game (log scale)")
        axes.yaxis.set_major_formatter(lambda value, _: format_percent_tick(value))
        _set_frame_ticks(axes)
    panels[0].set_ylabel(f"% of the {scale.full}")


def _pad_axis_limits(axes: Axes, points: Sequence[tuple[float, float, int]]) -> None:
    """Widen the axis limits to leave room for the point labels."""
    frames = [point[0] for point in points]
    values = [point[1] for point in points]
    room = 10 ** max(1.0, 0.35 * math.log10(max(frames) / min(frames)))
    axes.set_xlim(min(frames) / room, max(frames) * room)
    low, high = min([0.0, *values]), max([*values, 0.01])
    axes.set_ylim(low - 0.03 * (high - low), high + 0.12 * (high - low))


def _set_frame_ticks(axes: Axes) -> None:
    """Label the training frames axis at powers of ten, skipping ticks that do not fit."""
    left, right = (math.log10(end) for end in axes.get_xlim())
    exponents = range(math.ceil(left), math.floor(right) + 1, math.ceil((right - left) / 5))
    axes.set_xticks([10.0**e for e in exponents], [format_compact(10.0**e) for e in exponents])
    axes.minorticks_off()


def _annotate_points(
    axes: Axes, points: Sequence[tuple[float, float, int]], agents: Sequence[AgentScoreRow]
) -> None:
    """Label each point with its agent's name, moving labels vertically to avoid overlap."""
    bottom, top = axes.get_ylim()
    left, right = axes.get_xlim()
    sorted_points = sorted(points, key=lambda point: point[1])
    gap = 0.06 * (top - bottom)
    heights = spread_label_positions(
        [value for _, value, _ in sorted_points], gap, bottom + gap / 2
    )
    for (frames, value, k), height in zip(sorted_points, heights, strict=True):
        is_left = frames <= math.sqrt(left * right)
        is_moved = abs(height - value) > gap / 3
        axes.annotate(
            truncate_label(agents[k]["agent"]),
            (frames, value),
            (frames * (right / left) ** (0.04 if is_left else -0.04), height),
            ha="left" if is_left else "right",
            va="center",
            fontsize=8.5,
            zorder=1.9,
            arrowprops={"arrowstyle": "-", "color": MUTED_COLOR, "linewidth": 0.6, "shrinkA": 0}
            if is_moved
            else None,
        )


def spread_label_positions(values: Sequence[float], gap: float, lowest: float) -> list[float]:
    """Shift sorted label positions minimally so that they are `gap` apart and above `lowest`."""
    # Isotonic regression of value - k * gap: blocks that would overlap share their mean.
    blocks: list[tuple[float, int]] = []
    for k, value in enumerate(values):
        mean = value - k * gap
        size = 1
        while blocks and blocks[-1][0] > mean:
            before, count = blocks.pop()
            mean = (before * count + mean * size) / (count + size)
            size += count
        blocks.append((mean, size))
    bases = [max(mean, lowest) for mean, size in blocks for _ in range(size)]
    return [base + k * gap for k, base in enumerate(bases)]


def get_aggregates_figure_height(num_agents: int) -> float:
    """Return the height of the aggregates figure in inches."""
    return 2 * (0.24 * num_agents + 0.75)


def plot_aggregate_intervals(
    figure: Figure, agents: Sequence[AgentScoreRow], scale: ScoreScale
) -> None:
    """Plot one panel per aggregate, showing each agent's value and 95% confidence interval."""
    shown = COMPARISON_AGGREGATES[scale.name]
    panels = figure.subplots(2, len(shown) // 2, sharey=True)
    for axes, (name, title) in zip(panels.flat, shown.items(), strict=True):
        known = [(y, agent["aggregates"].get(name)) for y, agent in enumerate(agents)]
        _plot_intervals(axes, [(y, aggregate) for y, aggregate in known if aggregate])
        is_better_low = name.endswith("_gap")
        axes.set_title(title + " \N{DOWNWARDS ARROW}" if is_better_low else title, fontsize=9)
        axes.set_yticks(range(len(agents)), [truncate_label(agent["agent"]) for agent in agents])
        axes.set_ylim(len(agents) - 0.4, -0.6)
        hide_axes_frame(axes, grid="x")
        axes.margins(x=0.12)
        axes.locator_params(axis="x", nbins=4)
        axes.tick_params(axis="x", labelsize=8)
        axes.xaxis.set_major_formatter(lambda value, _: format_percent_tick(value))


def _plot_intervals(axes: Axes, rows: Sequence[tuple[int, AggregateScoreRow]]) -> None:
    """Plot values and confidence intervals, batching artists so that many agents stay fast."""
    intervals = [(y, *aggregate["ci95"]) for y, aggregate in rows if aggregate["ci95"]]
    if intervals:
        heights, lows, highs = zip(*intervals, strict=True)
        colors = [get_series_style(y).color for y in heights]
        axes.hlines(heights, lows, highs, colors=colors, linewidth=1.8)
        for ends in (lows, highs):
            axes.scatter(ends, heights, s=81, marker="|", c=colors, linewidths=1.4)
    for marker in dict.fromkeys(get_series_style(y).marker for y, _ in rows):
        points = [(y, row["value"]) for y, row in rows if get_series_style(y).marker == marker]
        axes.scatter(
            [value for _, value in points],
            [y for y, _ in points],
            s=30,
            marker=marker,
            c=[get_series_style(y).color for y, _ in points],
            zorder=2.5,
        )


def get_improvement_figure_height(num_agents: int) -> float:
    """Return the height of the probability of improvement heatmap in inches."""
    return max(min(0.55 * num_agents, 5.5), 0.16 * num_agents) + 1.3


def plot_improvement_heatmap(
    figure: Figure,
    improvement: Sequence[ImprovementRow],
    agents: Sequence[AgentScoreRow],
    against: Sequence[str] | None = None,
) -> None:
    """Plot P(X > Y) as a heatmap with X in rows and Y (all agents, or `against`) in columns.

    Cells are annotated if the numbers fit. Otherwise a color bar is shown.
    """
    rows = {agent["agent"]: y for y, agent in enumerate(agents)}
    columns = {name: x for x, name in enumerate(against or rows)}
    has_numbers = len(columns) <= MAX_ANNOTATED_COLUMNS
    grid = [[math.nan] * len(columns) for _ in rows]
    axes = figure.add_subplot()
    hide_axes_frame(axes)
    for pair in improvement:
        if pair["probability"] is not None and pair["y"] in columns:
            y, x = rows[pair["x"]], columns[pair["y"]]
            grid[y][x] = pair["probability"]
            if has_numbers:
                text = _format_probability(
                    pair["probability"], pair["ci95"] if len(rows) <= 6 else None
                )
                axes.text(x, y, text, ha="center", va="center", fontsize=8.5)
    axes.set_facecolor("#f2f2f2")
    # Avoid the ends of the colormap, which are too dark for the annotations.
    image = axes.imshow(grid, cmap="RdBu", vmin=-0.4, vmax=1.4, aspect="auto")
    if not has_numbers:
        bar = figure.colorbar(
            image, ax=axes, format=lambda value, _: format_percent_tick(value), shrink=0.5
        )
        bar.ax.set_ylim(0, 1)
    if not has_numbers:
        axes.tick_params(labelsize=7)
    names = [truncate_label(name) for name in columns]
    is_long = 0.085 * max(map(len, names)) * len(names) > 5.5
    axes.set_xticks(
        range(len(names)),
        names,
        rotation=(35 if has_numbers else 90) if is_long else 0,
        rotation_mode="anchor",
        ha="right" if is_long else "center",
        va="center" if is_long and not has_numbers else "top",
    )
    axes.set_yticks(range(len(rows)), [truncate_label(name) for name in rows])
    axes.set_ylabel("Agent X")
    axes.set_xlabel("Agent Y")


def _format_probability(probability: float, ci95: Sequence[float] | None) -> str:
    text = f"{100 * probability:.0f}%"
    if ci95:
        low, high = ci95
        text += f"\n{100 * low:.0f} to {100 * high:.0f}"
    return text
