"""The communication graph section of the `mlscale decentral train` report."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.errors import UserError
from mlscale.core.figures import truncate_label
from mlscale.core.report.blocks import FigureBlock, KeyValueList, Section
from mlscale.decentral.algorithms.compatibility import GRAPHLESS_ALGORITHMS
from mlscale.decentral.graphs.plotting import (
    MAX_CIRCLE_LAYOUT_RANKS,
    plot_graph,
    plot_mixing_panels,
)
from mlscale.decentral.training.setup import build_topology_schedule

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.decentral.graphs.mixing import Graph
    from mlscale.decentral.training.config import TrainConfig

GRAPH_SECTION_TITLE = "Communication graph"
SCHEDULE_FIGURE_NAME = "graph-schedule"


def build_graph_sections(config: TrainConfig, run: Run, result: Result) -> Sequence[Section]:
    """Build the report section that plots every communication graph of a training run.

    The graphs are rebuilt from the configuration, because an interrupted result has no protocol.
    """
    if config.algorithm in GRAPHLESS_ALGORITHMS:
        return [_build_text_section(f"none: {config.algorithm} averages across all replicas")]
    try:
        schedule = build_topology_schedule(config).stages
    except UserError as error:  # e.g. the edge list file was removed during training
        return [_build_text_section(f"{config.graph} cannot be plotted: {error.message}")]
    first_graph = schedule[0][1]
    if len(schedule) == 1:
        svg, subject = plot_graph(first_graph, run), f"The {first_graph.name} topology"
    else:
        titles = format_schedule_titles(schedule, config.epochs, len(run.records))
        # Only Ada has several graphs, and each of them is static.
        panels = [(title, graph.at(0)) for title, (_, graph) in zip(titles, schedule, strict=True)]
        svg = plot_mixing_panels(panels, run, SCHEDULE_FIGURE_NAME)
        subject = f"The {len(schedule)} graphs of the {config.graph} schedule"
    alt = f"{subject} with {config.gpus:,} replica{'s' if config.gpus > 1 else ''}"
    if config.gpus <= MAX_CIRCLE_LAYOUT_RANKS:
        legend = "Lines connect ranks that exchange parameters. Arrows point to the receiver."
    else:
        legend = (
            "Each panel is a mixing matrix: a cell is shaded if its row receives from its column."
        )
    return [
        Section(GRAPH_SECTION_TITLE, (FigureBlock(svg=svg, caption=f"{alt}. {legend}", alt=alt),))
    ]


def format_schedule_titles(
    schedule: Sequence[tuple[int, Graph]], num_epochs: int, num_finished_epochs: int
) -> list[str]:
    """Return each graph's name and one-based epoch range, marking graphs that were not reached."""
    ends = [*(start for start, _ in schedule[1:]), num_epochs]
    titles = []
    for (start, graph), end in zip(schedule, ends, strict=True):
        epochs = f"epoch {end}" if end == start + 1 else f"epochs {start + 1}-{end}"
        status = " (not reached)" if start > num_finished_epochs else ""
        titles.append(f"{truncate_label(graph.name)}\n{epochs}{status}")
    return titles


def _build_text_section(text: str) -> Section:
    return Section(GRAPH_SECTION_TITLE, (KeyValueList({"topology": text}),))
