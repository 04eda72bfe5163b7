"""HTML report of `mlscale qd study`: QD-score curves and a table of batch sizes."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.report.blocks import Column, FigureBlock, KeyValueList, Section, SortableTable
from mlscale.core.report.figures import add_legend, build_figure_block
from mlscale.core.report.page import write_page
from mlscale.core.report.tables import Field, build_table
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.sweeps.report import plot_mean_curve, use_compact_ticks
from mlscale.rl.qd.study.results import BatchSizeRow

if TYPE_CHECKING:
    from matplotlib.figure import Figure


X_AXIS_LABELS = {"step": "evaluations", "generation": "generations", "seconds": "time (s)"}
SCORE_DIGITS = 4
"""Significant digits of the largest QD-score in the table."""
MAX_DECIMALS = 9


def write_report(run: Run, result: Result) -> None:
    """Plot the QD-score curves and write `report.html` to the run directory."""
    rows = result.tables["batch_sizes"]
    findings = (KeyValueList(result.tables["verdict"]), build_batch_sizes_table(rows))
    sections = [Section("Findings", findings, "batch_sizes", keep_empty=True)]
    if rows[0]["qd_score"] is not None:
        sections.insert(0, Section("QD-score curves", [_build_curves_figure(run, result)]))
    title = f"Batch size study: {result.protocol['search']} on {result.protocol['task']}"
    write_page(run, result, title, sections)


def _build_curves_figure(run: Run, result: Result) -> FigureBlock:
    batch_sizes = [row["batch_size"] for row in result.tables["batch_sizes"]]
    curves = average_curves(run.records, batch_sizes)
    return build_figure_block(
        run,
        "qd_score_curves",
        lambda figure: plot_qd_score_curves(figure, curves),
        caption="QD-score during the search, averaged over seeds, against evaluations, generations "
        f"and {result.protocol['seconds']}. Each line is one batch size.",
        alt="QD-score by batch size",
    )


def average_curves(
    records: Sequence[Mapping[str, Any]], batch_sizes: Sequence[int]
) -> dict[int, list[dict[str, float]]]:
    """Average the logged curve points of each batch size over seeds."""
    points: dict[int, dict[int, list[Mapping[str, Any]]]] = {
        batch_size: {} for batch_size in batch_sizes
    }
    for record in records:
        if record["batch_size"] in points:
            points[record["batch_size"]].setdefault(record["step"], []).append(record)
    names = (*X_AXIS_LABELS, "qd_score")
    return {
        batch_size: [
            {name: float(np.mean([point[name] for point in group])) for name in names}
            for _, group in sorted(points_by_step.items())
            if all(point["qd_score"] is not None for point in group)
        ]
        for batch_size, points_by_step in points.items()
    }


def plot_qd_score_curves(
    figure: Figure, curves: Mapping[int, Sequence[Mapping[str, float]]]
) -> None:
    """Plot the QD-score against evaluations, generations and time."""
    panels = figure.subplots(1, len(X_AXIS_LABELS), sharey=True)
    for axes, (name, label) in zip(panels, X_AXIS_LABELS.items(), strict=True):
        lines = [
            plot_mean_curve(
                axes,
                series,
                f"{batch_size:,}",
                [point[name] for point in points],
                [point["qd_score"] for point in points],
                marker="." if len(points) < 10 else "",
            )
            for series, (batch_size, points) in enumerate(curves.items())
        ]
        axes.set_xlabel(label)
        if name != "step":
            axes.set_xscale("log")
            axes.xaxis.set_minor_formatter(lambda *_: "")
        use_compact_ticks(axes.xaxis)
    panels[0].set_ylabel("QD-score")
    add_legend(figure, lines)


def build_batch_sizes_table(rows: Sequence[BatchSizeRow]) -> SortableTable:
    """Build the table of QD-score, coverage and time, with one row per batch size."""
    largest = max((abs(row["qd_score"]["mean"]) for row in rows if row["qd_score"]), default=0.0)
    decimals = min(max(SCORE_DIGITS - 1 - math.floor(math.log10(largest or 1)), 0), MAX_DECIMALS)
    fields: list[Field] = [
        (Column("batch size", "number", 0, short="batch"), "batch_size"),
        (Column("generations", "number", 0), "generations"),
        (Column("seeds", "number", 0), "seeds"),
        (Column("QD-score", "number", decimals, short="QD-score"), "qd_score"),
        (Column("coverage (%)", "percent", 1, short="coverage %"), "coverage"),
        (Column("difference, 95% CI low (%)", "percent", short="diff. % low"), ("difference", 0)),
        (Column("difference, 95% CI high (%)", "percent", short="high"), ("difference", 1)),
        (Column("verdict", short="verdict"), "verdict"),
        (Column("time (s)", "number", 2, short="time (s)"), "seconds"),
    ]
    caption = (
        "Means over seeds. The confidence interval is for the QD-score difference from the "
        "baseline batch size, in percent of the baseline's magnitude."
    )
    return build_table(caption, rows, fields)
