"""The page of a probe: the noise scale along the training, the forecast, the branches."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.figures import draw, look
from mlscale.core.report.blocks import Card, Column, Facts, FigureBlock, Section, SortableTable
from mlscale.core.report.build import report_on, write_page
from mlscale.core.report.numbers import compact, fixed, interval

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from matplotlib.figure import Figure

    from mlscale.core.results import Result
    from mlscale.core.runs import Run

    Rows = Sequence[Mapping[str, Any]]


def write_report(run: Run, result: Result) -> None:
    """Draw the figure and write `report.html` into the run's directory."""
    tables, metric = result.tables, result.metrics["noise_scale"]
    svg = draw(run, "noise", lambda figure: paint(figure, tables["noise"]), height_in=3.0)
    caption = "Noise scale in stretches of the training, with 95% Fieller intervals over steps."
    block = FigureBlock(svg=svg, caption=caption, alt="Noise scale over samples")
    sections = [
        Section("Found", (Facts(tables["found"]),)),
        Section("Noise", (block, noise_table(tables["noise"]))),
        Section("Other batches", (forecast_table(tables["forecast"]),)),
    ]
    if tables["branches"]:
        sections.append(Section("Branches", (branches_table(tables["branches"]),)))
    sections.append(Section("Conditions", (Facts.of(result.protocol),)))
    card = Card(
        name="noise scale",
        value=fixed(metric.value, 0),
        interval=interval(metric.ci95, lambda end: fixed(end, 0)),
        unit="samples",
    )
    title = f"How noisy gradients are: {run.config.task}"  # type: ignore[attr-defined]
    write_page(run, report_on(run, result, title=title, cards=(card,), sections=tuple(sections)))


def paint(figure: Figure, rows: Rows) -> None:
    """Paint the noise scale over samples."""
    axes = figure.add_subplot()
    known = [row for row in rows if row["noise_scale"]]
    x, y = [row["until"] for row in known], [row["noise_scale"] for row in known]
    ends = [[row[end] or row["noise_scale"] for end in ("low", "high")] for row in known]
    style = look(0)
    axes.vlines(x, [low for low, _ in ends], [high for _, high in ends], color=style.color)
    axes.plot(x, y, color=style.color, marker=style.marker)
    if known:
        axes.set_yscale("log")
        axes.yaxis.set_minor_formatter(lambda *_: "")
    axes.xaxis.set_major_formatter(lambda value, _: compact(value))
    axes.yaxis.set_major_formatter(lambda value, _: compact(value))
    axes.set(xlabel="samples", ylabel="noise scale, samples")


def _count(name: str) -> Column:
    return Column(name, "number", 0, short=name)


def noise_table(rows: Rows) -> SortableTable:
    """Return the noise scale in each stretch."""
    return SortableTable(
        caption="In samples; a missing number means that noise hides the gradient.",
        columns=tuple(map(_count, ("until sample", "noise scale", "95 % from", "95 % to"))),
        rows=tuple((row["until"], row["noise_scale"], row["low"], row["high"]) for row in rows),
    )


def forecast_table(rows: Rows) -> SortableTable:
    """Return what other batches should need for the same loss."""
    return SortableTable(
        caption="Predicted for the same loss by the noise scale; no measurement.",
        columns=tuple(map(_count, ("batch", "steps", "samples"))),
        rows=tuple((row["batch"], row["steps"], row["samples"]) for row in rows),
    )


def branches_table(rows: Rows) -> SortableTable:
    """Return what batches cost that were tried from one checkpoint on."""
    return SortableTable(
        caption="Loss on the test examples after the same number of samples. Difference: from the "
        "batch that stayed, paired by order, in percent of its loss; up to 1 % is no harm.",
        columns=(
            _count("batch"),
            Column("test loss", "number", 4, short="test loss"),
            Column("difference, 95 % from", "percent", 2, short="differs by %, from"),
            Column("to", "percent", 2, short="to"),
            Column("verdict", short="verdict"),
        ),
        rows=tuple(
            (row["batch"], row["test_loss"], *(row["difference"] or (None, None)), row["verdict"])
            for row in rows
        ),
    )
