"""The page of a training run: its curves, and who computed what when."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from mlscale.core.figures import PALETTE, add_legend, draw
from mlscale.core.report.blocks import Card, Facts, FigureBlock, Section
from mlscale.core.report.build import report_on, write_page
from mlscale.core.report.curves import curves_block, curves_of
from mlscale.core.report.numbers import headline

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from matplotlib.figure import Figure

    from mlscale.core.results import Result
    from mlscale.core.runs import Run

KINDS = {
    "forward": "forward pass",
    "head": "own head",
    "pass": "gradient passed on",
    "weights": "backward pass",
}
FIRST = ("accuracy", "test_loss", "loss", "busy")

Span = tuple[str, float, float]
"""Kind of task, begin and end in seconds."""


def write_report(run: Run, result: Result, traces: Path) -> None:
    """Write `report.html` into the run's directory.

    Args:
        run: Has the records.
        result: Of the run.
        traces: Folder with what each stage computed last; empty where all trained in one process.
    """
    if run.path is None:
        return
    sections = []
    curves = curves_of(run.records, "epoch", first=FIRST)
    if curves:
        sections.append(Section("Curves", (curves_block(run, curves, "epoch"),)))
    stages = read_traces(traces)
    if any(stages):  # torch's own pipelines do not say
        svg = draw(
            run,
            "timeline",
            lambda figure: paint(figure, stages),
            height_in=0.9 + 0.35 * len(stages),
        )
        caption = "The last batches of the last epoch, as measured."
        block = FigureBlock(svg=svg, caption=caption, alt="What each stage computed when")
        sections.append(Section("Who computed what when", (block,)))
    sections.append(Section("Conditions", (Facts.of(result.protocol),)))
    cards = tuple(
        Card(name=name.replace("_", " "), value=headline(metric.value), unit=metric.unit)
        for name, metric in result.metrics.items()
    )
    title = f"{result.protocol['task']} in {len(result.protocol['layers_in_stages'])} stages"
    write_page(run, report_on(run, result, title=title, cards=cards, sections=tuple(sections)))


def read_traces(folder: Path) -> list[list[Span]]:
    """Return what each stage computed last, in the order of stages."""
    files = sorted(folder.glob("*.json"), key=lambda file: int(file.stem))
    return [[tuple(span) for span in json.loads(file.read_text("utf-8"))] for file in files]


def paint(figure: Figure, stages: Sequence[Sequence[Span]]) -> None:
    """Paint a row for each stage, a bar for each task."""
    axes = figure.add_subplot()
    begin = min(span[1] for stage in stages for span in stage)
    colors: Mapping[str, Any] = dict(zip(KINDS, PALETTE, strict=False))
    handles: dict[str, Any] = {}
    for row, stage in enumerate(stages):
        for kind, color in colors.items():
            spans = [(span[1] - begin, span[2] - span[1]) for span in stage if span[0] == kind]
            bars = axes.broken_barh(
                [(1e3 * start, 1e3 * length) for start, length in spans],
                (row - 0.4, 0.8),
                facecolors=color,
                edgecolors="white",
                linewidth=0.4,
                label=KINDS[kind],
            )
            if spans:
                handles.setdefault(kind, bars)
    axes.set_yticks(range(len(stages)), [f"stage {row + 1}" for row in range(len(stages))])
    axes.invert_yaxis()
    axes.grid(visible=False, axis="y")
    axes.set_xlabel("milliseconds")
    add_legend(figure, list(handles.values()))
