"""The page of a study on games: a learning curve for each game, returns, agents compared."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.figures import add_legend, draw, look, short
from mlscale.core.report.blocks import Column, Facts, FigureBlock, Section, SortableTable
from mlscale.core.report.build import report_on, write_page
from mlscale.core.report.numbers import compact, in_words
from mlscale.rl.atari.games import find_game

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

    from mlscale.core.results import Result
    from mlscale.core.runs import Run

    Rows = Sequence[Mapping[str, Any]]

COLUMNS, ROW_IN = 3, 1.8
"""Of panels, and their height."""
LEAST_HEIGHT_IN = 3.2


def write_report(run: Run, result: Result) -> None:
    """Draw the learning curves and write `report.html` into the run's directory.

    Args:
        run: Where to write.
        result: With the tables of `outcome`.
    """
    tables, protocol = result.tables, result.protocol
    rows, beside = tables["games"], tables["beside"]
    games = list(dict.fromkeys(row["game"] for row in rows))
    svg = draw(
        run,
        "learning_curves",
        lambda figure: paint_curves(figure, rows, tables["curve_frames"], beside),
        height_in=max(LEAST_HEIGHT_IN, 0.5 + ROW_IN * -(-len(games) // COLUMNS)),
    )
    caption = "Mean return of the last 20 training episodes, averaged over seeds."
    if any(row["curve"]["ci95"] for row in rows):
        caption += " Shaded: pointwise 95% t-intervals over seeds."
    compared = [differences_table(tables["differences"])] if tables["differences"] else []
    if beside:
        caption += " Thin lines with marks: means of other agents, under conditions of their own."
        compared.append(beside_table(beside))
    sections = (
        Section(
            "Learning curves",
            (FigureBlock(svg=svg, caption=caption, alt=f"Learning curves on {', '.join(games)}"),),
        ),
        Section("Returns", (games_table(rows), *compared)),
        Section("Conditions", (Facts.of(protocol),)),
    )
    num_games = f"{len(games)} games" if len(games) > 1 else find_game(games[0]).display_name
    title = f"{in_words(protocol['agents'])} on {num_games}"
    write_page(run, report_on(run, result, title=title, sections=sections))


def paint_curves(figure: Figure, rows: Rows, frames: Sequence[int], beside: Rows) -> None:
    """Paint a panel for each game, with a mean curve and its band for each agent.

    Args:
        figure: Empty.
        rows: As in the table `games`.
        frames: Where the curves' points are.
        beside: As in the table `beside`.
    """
    games, agents = (list(dict.fromkeys(row[name] for row in rows)) for name in ("game", "agent"))
    others = list(dict.fromkeys(row["agent"] for row in beside))
    last_frame = max([frames[-1], *(row["frames"][-1] for row in beside)])
    handles: dict[int, Any] = {}  # by series: an agent of others may have the name of ours
    for place, game in enumerate(games, start=1):
        axes = figure.add_subplot(-(-len(games) // COLUMNS), min(COLUMNS, len(games)), place)
        for row in rows:
            if row["game"] != game:
                continue
            series = agents.index(row["agent"])
            style, curve = look(series), row["curve"]
            if curve["ci95"]:
                low, high = zip(*curve["ci95"], strict=True)
                axes.fill_between(frames, low, high, color=style.color, alpha=0.2, linewidth=0)
            (handles[series],) = axes.plot(
                frames, curve["mean"], color=style.color, linestyle=style.dashes, label=row["agent"]
            )
        for row in beside:
            if row["game"] == game:
                series = len(agents) + others.index(row["agent"])
                handles[series] = _paint_beside(axes, row, series)
        axes.set_title(find_game(game).display_name)
        for axis in (axes.xaxis, axes.yaxis):
            axis.set_major_formatter(lambda value, _: compact(value))
        axes.locator_params(axis="x", nbins=4)
        axes.set_xlim(0, last_frame)
        if place > len(games) - COLUMNS:
            axes.set_xlabel("frames")
    if len(handles) > 1:
        add_legend(figure, [handles[series] for series in sorted(handles)])


def _paint_beside(axes: Axes, row: Mapping[str, Any], series: int) -> Any:
    """Paint another agent's curve, with marks since it may be one point, and return its line."""
    style = look(series)
    (line,) = axes.plot(
        row["frames"],
        row["mean"],
        color=style.color,
        linewidth=0.8,
        marker=style.marker,
        markersize=3.5,
        clip_on=False,
        label=short(row["agent"]),
    )
    return line


def games_table(rows: Rows) -> SortableTable:
    """Return what each agent's last training episodes returned, a row for each game and agent.

    Args:
        rows: As in the table `games`.
    """
    return SortableTable(
        caption="Mean return of the last 100 training episodes, over seeds.",
        columns=(
            Column("game", short="game"),
            Column("agent", short="agent"),
            Column("seeds", "number", 0, short="seeds"),
            *_value_columns("return"),
        ),
        rows=tuple(
            (
                row["game"],
                row["agent"],
                len(row["seeds"]),
                row["final_return"]["mean"],
                *(row["final_return"]["ci95"] or (None, None)),
            )
            for row in rows
        ),
    )


def differences_table(rows: Rows) -> SortableTable:
    """Return how much more one agent's episodes returned than another's, for every game.

    Args:
        rows: As in the table `differences`.
    """
    return SortableTable(
        caption="Differences of these means, first agent less second, paired by seed.",
        columns=(
            Column("game", short="game"),
            Column("first", short="first"),
            Column("second", short="second"),
            Column("seeds", "number", 0),
            *_value_columns("difference"),
            Column("first is"),
        ),
        rows=tuple(
            (
                row["game"],
                row["first"],
                row["second"],
                len(row["seeds"]),
                row["mean"],
                *(row["ci95"] or (None, None)),
                row["found"],
            )
            for row in rows
        ),
    )


def beside_table(rows: Rows) -> SortableTable:
    """Return what other agents had come to within the study's frames.

    Args:
        rows: As in the table `beside`.
    """
    return SortableTable(
        caption="Other agents, at their last point within the frames of this study.",
        columns=(
            Column("game"),
            Column("agent"),
            Column("seeds", "number", 0),
            Column("frames", "number", 0),
            *_value_columns("score"),
        ),
        rows=tuple(
            (
                row["game"],
                row["agent"],
                row["num_seeds"],
                row["frames"][-1],
                row["mean"][-1],
                *(row["ci95"][-1] if row["ci95"] else (None, None)),
            )
            for row in sorted(rows, key=lambda row: row["game"])
        ),
    )


def _value_columns(name: str) -> tuple[Column, ...]:
    """Return the columns of a value and of the ends of its 95 % interval."""
    return tuple(
        Column(title, "number", 1, short=title) for title in (name, "95 % from", "95 % to")
    )
