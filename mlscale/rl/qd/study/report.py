"""The page of a study of batch sizes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.figures import add_legend, draw, look
from mlscale.core.report.blocks import Column, Facts, FigureBlock, Section, SortableTable
from mlscale.core.report.build import report_on, write_page
from mlscale.core.report.numbers import compact
from mlscale.rl.qd.study.results import VERDICTS

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from matplotlib.figure import Figure

    from mlscale.core.results import Result
    from mlscale.core.runs import Run

AXES = {"step": "evaluations", "generation": "generations", "seconds": "seconds"}


def write_report(run: Run, result: Result) -> None:
    """Draw the curves and write `report.html` into the run's directory."""
    rows = result.tables["batches"]
    curves = curves_of(run.records, [row["batch"] for row in rows])
    svg = draw(run, "curves", lambda figure: paint(figure, curves), height_in=3.4)
    caption = (
        "QD-score, averaged over seeds, over what it took: evaluations, generations and "
        f"{result.protocol['seconds']} in seconds."
    )
    sections = (
        Section("Found", (Facts(result.tables["verdict"]),)),
        Section("Curves", (FigureBlock(svg=svg, caption=caption, alt="QD-score by batch size"),)),
        Section("Batch sizes", (batches_table(rows),)),
        Section("Conditions", (Facts.of(result.protocol),)),
    )
    write_page(run, report_on(run, result, title="Batches of many sizes", sections=sections))


def curves_of(
    records: Sequence[Mapping[str, Any]], batches: Sequence[int]
) -> dict[int, list[dict[str, float]]]:
    """Return the points of each batch size, averaged over seeds."""
    points: dict[int, dict[int, list[Mapping[str, Any]]]] = {batch: {} for batch in batches}
    for record in records:
        if record["batch"] in points:
            points[record["batch"]].setdefault(record["step"], []).append(record)
    names = (*AXES, "qd_score")
    return {
        batch: [
            {name: float(np.mean([one[name] for one in found])) for name in names}
            for _, found in sorted(own.items())
        ]
        for batch, own in points.items()
    }


def paint(figure: Figure, curves: Mapping[int, Sequence[Mapping[str, float]]]) -> None:
    """Paint a panel for each thing that a search takes."""
    handles: list[Any] = []
    panels = figure.subplots(1, len(AXES), sharey=True)
    for axes, (name, title) in zip(panels, AXES.items(), strict=True):
        for k, (batch, points) in enumerate(curves.items()):
            (handle,) = axes.plot(
                [one[name] for one in points],
                [one["qd_score"] for one in points],
                color=look(k).color,
                linestyle=look(k).dashes,
                marker="." if len(points) < 10 else "",
                label=f"{batch:,}",
            )
            handles += [handle] if axes is panels[0] else []
        axes.set_xlabel(title)
        if name != "step":
            axes.set_xscale("log")
            axes.xaxis.set_minor_formatter(lambda *_: "")
        axes.xaxis.set_major_formatter(lambda value, _: compact(value))
    panels[0].set_ylabel("QD-score")
    add_legend(figure, handles)


def batches_table(rows: Sequence[Mapping[str, Any]]) -> SortableTable:
    """Return what each batch size came to.

    Args:
        rows: As in the table `batches`.
    """
    return SortableTable(
        caption="Means over seeds; differences from the batch compared with, in percent of it.",
        columns=(
            Column("batch", "number", 0, short="batch"),
            Column("generations", "number", 0),
            Column("seeds", "number", 0),
            Column("QD-score", "number", 0, short="QD-score"),
            Column("coverage, %", "percent", 1, short="coverage, %"),
            Column("difference, 95 % from", "percent", 2, short="difference, %"),
            Column("to", "percent", 2, short="to"),
            Column("verdict", short="verdict"),
            Column("seconds", "number", 2, short="seconds"),
        ),
        rows=tuple(
            (
                row["batch"],
                row["generations"],
                row["seeds"],
                row["qd_score"]["mean"],
                row["coverage"]["mean"],
                *(row["difference"] or (None, None)),
                VERDICTS.get(row["verdict"], "reference"),
                row["seconds"],
            )
            for row in rows
        ),
    )
