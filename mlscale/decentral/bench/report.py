"""The page of a benchmark: figures, tables, and what they say."""

from __future__ import annotations

import functools
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError
from mlscale.core.figures import draw
from mlscale.core.report.blocks import Card, Facts, FigureBlock, Section
from mlscale.core.report.build import report_on, write_page
from mlscale.core.report.numbers import counted, fixed, interval_of, percent
from mlscale.decentral.bench.config import BASELINE
from mlscale.decentral.bench.figures import height_in, paint_against, paint_curves
from mlscale.decentral.bench.summary import groups
from mlscale.decentral.bench.tables import (
    accuracies,
    correlations,
    costs,
    in_words,
    scales,
    tensors,
)
from mlscale.decentral.training.setup import topology_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.decentral.graphs.mixing import Graph
    from mlscale.decentral.training.config import TrainConfig

Row = dict[str, Any]


def write_report(run: Run, result: Result, drawn: Sequence[TrainConfig], *, title: str) -> None:
    """Draw figures, and graphs as settings have them, and write `report.html` for the run."""
    tables = result.tables
    rows: Sequence[Row] = tables["cells"]
    sections = [*_found(tables["verdict"]), *_figures(run, rows)]
    sections.append(Section("Cells", (accuracies(rows), costs(rows))))
    if tables["correlations"]:
        sections.append(Section("Correlations", (correlations(tables["correlations"]),)))
    if tables["tensors"]:
        sections.append(Section("Dispersion by tensor", (tensors(tables["tensors"]),)))
    if graphs := graphs_to_draw(drawn):
        sections.append(_drawings(run, graphs))
    sections.append(Section("Conditions", (Facts.of(result.protocol),)))
    if tables["scales"]:
        sections.append(Section("Scales", (scales(tables["scales"]),)))
    report = report_on(
        run,
        result,
        title=title,
        cards=_cards(rows, tables["correlations"]),
        sections=tuple(sections),
    )
    write_page(run, report)


def _found(verdict: Sequence[Mapping[str, Any]]) -> list[Section]:
    return [
        Section(f"Found {_where(entry)}", (Facts(entry["sentences"]),))
        for entry in verdict
        if entry["sentences"]
    ]


def _where(entry: Mapping[str, Any]) -> str:
    variant = f", {entry['variant']}" if entry["variant"] else ""
    return f"at n = {entry['n']} with {entry['algorithm']}{variant}"


def _figures(run: Run, rows: Sequence[Row]) -> list[Section]:
    if not groups(rows):
        return []
    means = "Large: means over seeds with 95 % intervals; small: seeds. Dotted: all-reduce."
    figures = (
        (
            "accuracy_gini",
            paint_against,
            "gini",
            "gini of tensor norms over replicas",
            f"Accuracy against dispersion. {means}",
        ),
        (
            "accuracy_connections",
            paint_against,
            "neighbours",
            "connections",
            "Accuracy against connections: the most replicas that one receives from in a step. "
            f"{means}",
        ),
        (
            "disagreement",
            paint_curves,
            "disagreement",
            "disagreement",
            "Mean squared distance of replicas from their mean after each epoch, mean over seeds. "
            "A graph whose replicas are exactly alike has no line.",
        ),
        (
            "gini",
            paint_curves,
            "gini",
            "gini",
            "Gini coefficient of tensor norms over replicas before mixing, mean over tensors and "
            "seeds.",
        ),
    )
    blocks = []
    for name, paint, measure, title, caption in figures:
        if measure != "neighbours" or any(row["neighbours"] for row in rows):
            painted = functools.partial(paint, rows=rows, measure=measure, title=title)
            svg = draw(run, name, painted, height_in=height_in(rows))
            blocks.append(FigureBlock(svg=svg, caption=caption, alt=caption.split(".")[0]))
    return [Section("Figures", tuple(blocks))]


def _cards(rows: Sequence[Row], correlated: Sequence[Row]) -> tuple[Card, ...]:
    baselines = (
        Card(
            name=f"{row['label']}, n = {row['n']}: accuracy",
            value=percent(row["accuracy"]["mean"], 4),
            interval=interval_of(row["accuracy"], factor=100),
            n=counted(len(row["seeds"]), "seed"),
        )
        for row in rows
        if row["algorithm"] == BASELINE and row["accuracy"] is not None
    )
    links = (
        Card(
            name=f"{in_words(row['measure'])} and accuracy, n = {row['n']}, {row['algorithm']}",
            value=fixed(row["mean"]),
            interval=interval_of(row),
            n=f"{row['graphs']} graphs, {counted(len(row['seeds']), 'seed')}",
            unit="rank correlation",
        )
        for row in correlated
        if row["measure"] in ("gini", "neighbours")
    )
    return (*baselines, *links)


def graphs_to_draw(training_runs: Sequence[TrainConfig]) -> dict[str, Graph]:
    """Return the graphs of training runs with the fewest replicas by title; of Ada both ends."""
    fewest = min((training.gpus for training in training_runs), default=0)
    found: dict[str, Graph] = {}
    for training in training_runs:
        if training.gpus == fewest:
            with suppress(UserError):  # there is none of so many, or its file is gone
                stages = topology_of(training).stages
                for epoch, graph in (stages[0], stages[-1])[: len(stages)]:
                    when = f", epoch {epoch + 1}" if len(stages) > 1 else ""
                    found.setdefault(f"{training.graph}{when}", graph)
    return found


def _drawings(run: Run, graphs: Mapping[str, Graph]) -> Section:
    from mlscale.decentral.graphs.drawing import draw_first_rounds

    (num_ranks, *_) = (graph.num_ranks for graph in graphs.values())
    caption = "Lines join replicas that exchange values; arrows point from sender to receiver."
    block = FigureBlock(
        svg=draw_first_rounds(graphs, run, "graphs"), caption=caption, alt=", ".join(graphs)
    )
    return Section(f"The graphs at n = {num_ranks}", (block,))
