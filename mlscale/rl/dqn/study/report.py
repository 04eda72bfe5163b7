"""The report of a study: its learning curves, its table, `report.html`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.figures import add_legend, draw, look
from mlscale.core.report.blocks import Card, Column, Facts, FigureBlock, Section, SortableTable
from mlscale.core.report.build import report_on, write_page
from mlscale.core.report.numbers import compact, counted, fixed, interval_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from matplotlib.figure import Figure

    from mlscale.core.results import Result
    from mlscale.core.runs import Run

TITLES = {
    "first_success_step": "first success, steps",
    "successes": "successes",
    "auc": "area under the curve",
    "final_return": "final return",
}


def write_report(run: Run, result: Result) -> None:
    """Draw the learning curves and write `report.html` into the run's directory.

    Args:
        run: Where to write.
        result: The result, with the tables of `comparison.compare`.
    """
    rows, env = result.tables["agents"], result.protocol["env"]
    svg = draw(
        run,
        "learning_curves",
        lambda figure: paint_curves(figure, rows, result.tables["grid"]),
        height_in=3.6,
    )
    caption = "Mean return of the last 20 training episodes, averaged over seeds."
    if any(row["curve"]["low"] for row in rows):
        caption += " Shaded: pointwise 95% t-intervals over seeds."
    sections = (
        Section(
            "Learning curves",
            (FigureBlock(svg=svg, caption=caption, alt=f"Learning curves on {env}"),),
        ),
        Section("Agents", (agents_table(rows), differences_table(result.tables["differences"]))),
        Section("Conditions", (Facts.of(result.protocol),)),
    )
    cards = tuple(_card(row, "final_return") for row in rows)
    report = report_on(run, result, title=f"Exploration on {env}", cards=cards, sections=sections)
    write_page(run, report)


def paint_curves(figure: Figure, rows: Sequence[Mapping[str, Any]], grid: Sequence[float]) -> None:
    """Paint each agent's mean curve, with its band where there is one."""
    axes = figure.add_subplot()
    handles = []
    for k, row in enumerate(rows):
        style, curve = look(k), row["curve"]
        if curve["low"] is not None:
            axes.fill_between(
                grid, curve["low"], curve["high"], color=style.color, alpha=0.2, linewidth=0
            )
        handles += axes.plot(
            grid, curve["mean"], color=style.color, linestyle=style.dashes, label=row["agent"]
        )
    axes.xaxis.set_major_formatter(lambda value, _: compact(value))
    axes.set_xlim(0, grid[-1])
    axes.set_xlabel("environment steps")
    axes.set_ylabel("return")
    add_legend(figure, handles)


def _card(row: Mapping[str, Any], name: str) -> Card:
    measure = row[name]
    return Card(
        name=f"{row['agent']}: {TITLES[name]}",
        value=fixed(measure["mean"], 1),
        interval=interval_of(measure, 1),
        n=counted(len(row["seeds"]), "seed"),
    )


def agents_table(rows: Sequence[Mapping[str, Any]]) -> SortableTable:
    """Return every measure of every agent, the agents below one another.

    Args:
        rows: As in the table `agents`.
    """
    return SortableTable(
        caption="Means over seeds. A seed without any success counts with the whole budget.",
        columns=(
            Column("measure", short="measure"),
            Column("agent", short="agent"),
            Column("seeds", "number", 0, short="seeds"),
            *_value_columns("mean"),
            Column("seeds without success", "number", 0),
        ),
        rows=tuple(
            (
                title,
                row["agent"],
                len(row["seeds"]),
                row[name]["mean"],
                *_ends(row[name]),
                row["never_succeeded"] if name == "first_success_step" else None,
            )
            for name, title in TITLES.items()
            for row in rows
            if row[name]
        ),
    )


def differences_table(rows: Sequence[Mapping[str, Any]]) -> SortableTable:
    """Return the difference of every two agents in every measure.

    Args:
        rows: As in the table `differences`.
    """
    return SortableTable(
        caption="First agent minus second, paired by seed.",
        columns=(
            Column("measure", short="measure"),
            Column("first", short="first"),
            Column("second", short="second"),
            *_value_columns("difference"),
        ),
        rows=tuple(
            (title, row["first"], row["second"], row["difference"], *_ends(row))
            for name, title in TITLES.items()
            for row in rows
            if row["measure"] == name
        ),
    )


def _value_columns(name: str) -> tuple[Column, ...]:
    """Return the columns of a value and of the ends of its 95 % interval."""
    return tuple(
        Column(title, "number", 1, short=title) for title in (name, "95 % from", "95 % to")
    )


def _ends(row: Mapping[str, Any]) -> tuple[float | None, float | None]:
    low, high = row["ci95"] or (None, None)
    return low, high
