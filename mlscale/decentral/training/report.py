"""The sections of the `mlscale decentral train` report on time, membership and the graph."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError
from mlscale.core.report.blocks import Column, FigureBlock, KeyValueList, Section, SortableTable
from mlscale.core.report.figures import add_legend, get_series_style, render_figure, truncate_label
from mlscale.decentral.algorithms.names import uses_graph
from mlscale.decentral.graphs.plotting import (
    MAX_CIRCLE_LAYOUT_RANKS,
    plot_graph,
    plot_mixing_panels,
)
from mlscale.decentral.training.records import describe_waiting
from mlscale.decentral.training.setup import build_topology_schedule

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from matplotlib.figure import Figure

    from mlscale.core.runs.results import Result
    from mlscale.core.runs.run import Run
    from mlscale.decentral.graphs.mixing import Graph
    from mlscale.decentral.training.config import TrainConfig

GRAPH_SECTION_TITLE = "Communication graph"
SCHEDULE_FIGURE_NAME = "graph-schedule"


def build_report_sections(config: TrainConfig, run: Run, result: Result) -> Sequence[Section]:
    """Build the sections that follow the training curves."""
    sections = []
    if (
        config.engine == "processes"
        and not uses_graph(config.algorithm, result.protocol)
        and run.records
    ):
        sections.append(_build_time_section(run))
    if changes := result.tables.get("membership"):
        sections.append(_build_membership_section(changes))
    return [*sections, *build_graph_sections(config, run, result)]


def _build_time_section(run: Run) -> Section:
    svg = render_figure(
        run,
        "loss_and_waiting_vs_time",
        lambda figure: plot_time(figure, run.records),
        height_in=2.8,
    )
    caption = f"{describe_waiting(run.records)}. The time excludes evaluation and checkpoints."
    alt = "Loss against wall time, and the fraction of each epoch spent waiting"
    return Section("Wall time", (FigureBlock(svg=svg, caption=caption, alt=alt),))


def plot_time(figure: Figure, records: Sequence[Mapping[str, Any]]) -> None:
    """Plot the losses and the fraction of time spent waiting against the training time."""
    left, right = figure.subplots(1, 2, sharex=True)
    times_s = list(itertools.accumulate(record["seconds"] for record in records))
    handles = []
    for series, key in enumerate(("train_loss", "test_loss")):
        style = get_series_style(series)
        losses = [record[key] for record in records]
        label = key.replace("_", " ")
        handles += left.plot(times_s, losses, color=style.color, marker=style.marker, label=label)
    waiting = [100 * record["waited_s"] / (record["seconds"] or 1) for record in records]
    right.stairs(waiting, [0, *times_s], fill=True, color=get_series_style(2).color)
    left.set(xlabel="wall time (s)", ylabel="loss")
    right.set(xlabel="wall time (s)", ylabel="waiting for peers (%)", ylim=(0, 100))
    add_legend(figure, handles)


def _build_membership_section(changes: Sequence[Mapping[str, Any]]) -> Section:
    table = SortableTable(
        caption="Every change of membership. A restarted replica has a new ID.",
        columns=(
            Column("after round", "number", 0),
            Column("epoch", "number", 0),
            Column("joined"),
            Column("left"),
            Column("replicas", "number", 0),
        ),
        rows=tuple(
            (
                row["round"],
                row["epoch"],
                ", ".join(row["joined"]),
                ", ".join(row["left"]),
                row["replicas"],
            )
            for row in changes
        ),
    )
    return Section("Membership", (table,), export_name="membership")


def build_graph_sections(config: TrainConfig, run: Run, result: Result) -> Sequence[Section]:
    """Build the report section that plots every communication graph of a training run.

    The graphs are rebuilt from the configuration, because an interrupted result has no protocol.
    """
    if not uses_graph(config.algorithm, result.protocol):
        return [_build_text_section(f"none: {config.algorithm} averages across all replicas")]
    try:
        schedule = build_topology_schedule(config).stages
    except UserError as error:  # e.g. the edge list file was removed during training
        return [_build_text_section(f"{config.graph} cannot be plotted: {error.message}")]
    first_graph = schedule[0][1]
    if len(schedule) == 1:
        svg = plot_graph(first_graph, run)
        subject = f"The {first_graph.name} topology"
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
