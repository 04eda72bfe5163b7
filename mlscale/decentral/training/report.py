"""The sections of the `mlscale decentral train` report on time, membership and the graph."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError
from mlscale.core.report.blocks import Column, FigureBlock, KeyValueList, Section
from mlscale.core.report.figures import (
    add_legend,
    build_figure_block,
    get_series_style,
    truncate_label,
)
from mlscale.core.report.tables import Field, build_table
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.decentral.algorithms.names import uses_graph
from mlscale.decentral.graphs.mixing import Graph, MixingMatrix
from mlscale.decentral.graphs.names import is_graph_function
from mlscale.decentral.graphs.plotting import (
    MAX_CIRCLE_LAYOUT_RANKS,
    MAX_PANELS,
    plot_graph,
    plot_mixing_panels,
)
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.graph_function import (
    add_logged_dispersions,
    build_function_schedule,
    list_logged_stages,
)
from mlscale.decentral.training.records import describe_waiting, has_waiting_times
from mlscale.decentral.training.setup import build_topology_schedule

if TYPE_CHECKING:
    from matplotlib.figure import Figure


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
    sections.append(_build_membership_section(result.tables.get("membership") or []))
    return [*sections, *build_graph_sections(config, run, result)]


def _build_time_section(run: Run) -> Section:
    figure = build_figure_block(
        run,
        "loss_and_waiting_vs_time",
        lambda figure: plot_time(figure, run.records),
        caption=f"{describe_waiting(run.records)}. The time excludes evaluation and checkpoints.",
        alt="Loss against wall time, and the fraction of each epoch spent waiting, if measured",
        height_in=2.8,
    )
    return Section("Wall time", [figure])


def plot_time(figure: Figure, records: Sequence[Mapping[str, Any]]) -> None:
    """Plot the losses and the fraction of time spent waiting against the training time."""
    axes = figure.subplots(1, 2 if has_waiting_times(records) else 1, sharex=True, squeeze=False)
    left = axes[0, 0]
    times_s = list(itertools.accumulate(record["seconds"] for record in records))
    handles = []
    # A run of `--continue-from` may have no test scores.
    for series, key in enumerate(key for key in ("train_loss", "test_loss") if key in records[0]):
        style = get_series_style(series)
        losses = [record[key] for record in records]
        label = key.replace("_", " ")
        handles += left.plot(times_s, losses, color=style.color, marker=style.marker, label=label)
    left.set(xlabel="wall time (s)", ylabel="loss")
    if has_waiting_times(records):
        right = axes[0, 1]
        waiting = [100 * record["waited_s"] / (record["seconds"] or 1) for record in records]
        right.stairs(waiting, [0, *times_s], fill=True, color=get_series_style(2).color)
        right.set(xlabel="wall time (s)", ylabel="waiting for peers (%)", ylim=(0, 100))
    add_legend(figure, handles)


def _build_membership_section(changes: Sequence[Mapping[str, Any]]) -> Section:
    fields: list[Field] = [
        (Column("after round", "number", 0), "round"),
        (Column("epoch", "number", 0), "epoch"),
        (Column("joined"), lambda row: ", ".join(row["joined"])),
        (Column("left"), lambda row: ", ".join(row["left"])),
        (Column("replicas", "number", 0), "replicas"),
    ]
    caption = "Every change of membership. A restarted replica has a new ID."
    return Section("Membership", [build_table(caption, changes, fields)])


def build_graph_sections(config: TrainConfig, run: Run, result: Result) -> Sequence[Section]:
    """Build the report section that plots every communication graph of a training run.

    The graphs are rebuilt from the configuration, because an interrupted result has no protocol.
    """
    if not uses_graph(config.algorithm, result.protocol):
        return [_build_text_section(f"none: {config.algorithm} averages across all replicas")]
    plot = _plot_function_graphs if is_graph_function(config.graph) else _plot_schedule
    try:
        return [Section(GRAPH_SECTION_TITLE, [plot(config, run)])]
    except UserError as error:  # e.g. the edge list file was removed during training
        return [_build_text_section(f"{config.graph} cannot be plotted: {error.message}")]


def _describe_figure(subject: str, config: TrainConfig) -> tuple[str, str]:
    """Return the caption and the alternative text of a figure of communication graphs."""
    alt = f"{subject} with {config.gpus:,} replica{'s' if config.gpus > 1 else ''}"
    if config.gpus <= MAX_CIRCLE_LAYOUT_RANKS:
        legend = "Lines connect ranks that exchange parameters. Arrows point to the receiver."
    else:
        legend = (
            "Each panel is a mixing matrix: a cell is shaded if its row receives from its column."
        )
    return f"{alt}. {legend}", alt


def _plot_schedule(config: TrainConfig, run: Run) -> FigureBlock:
    """Plot a built-in topology or a file."""
    schedule = build_topology_schedule(config).stages
    if len(schedule) == 1:
        graph = schedule[0][1]
        caption, alt = _describe_figure(f"The {graph.name} topology", config)
        return plot_graph(graph, run, caption=caption, alt=alt)
    titles = format_schedule_titles(schedule, config.epochs, len(run.records))
    # Only Ada has several graphs, and each of them is static.
    panels = [(title, graph.at(0)) for title, (_, graph) in zip(titles, schedule, strict=True)]
    subject = f"The {len(schedule)} graphs of the {config.graph} schedule"
    caption, alt = _describe_figure(subject, config)
    return plot_mixing_panels(panels, run, SCHEDULE_FIGURE_NAME, caption=caption, alt=alt)


def _plot_function_graphs(config: TrainConfig, run: Run) -> FigureBlock:
    """Plot the first step after each change of a function's graph, or else its first steps."""
    if not run.records:
        raise UserError("no epoch was finished")
    steps_per_epoch = run.records[0]["step"]
    schedule = build_function_schedule(config, steps_per_epoch)
    add_logged_dispersions(schedule, run.records)
    stages = list_logged_stages(run.records)
    steps = [epoch * steps_per_epoch for epoch, _ in stages[:MAX_PANELS]]
    subject = f"The graphs of {config.graph} at the start of training and after each change"
    if len(stages) > MAX_PANELS:
        subject += f" (the first {MAX_PANELS} of {len(stages)})"
    if len(stages) == 1:
        steps = list(range(min(MAX_PANELS, run.records[-1]["step"])))
        subject = f"The first graphs of {config.graph}"
    panels: list[tuple[str, MixingMatrix]] = []
    for step in steps:
        schedule.advance(step)
        epoch = step // steps_per_epoch
        name = run.records[epoch]["graph_name"]
        if epoch in schedule.summaries and schedule.summaries[epoch].name != name:
            raise UserError("it now gives other graphs than during training")
        if not panels or panels[-1][1] is not schedule.at(step) or len(stages) > 1:
            title = f"{truncate_label(name)}\nepoch {epoch + 1}, step {step + 1:,}"
            panels.append((title, schedule.at(step)))
    caption, alt = _describe_figure(subject, config)
    return plot_mixing_panels(panels, run, SCHEDULE_FIGURE_NAME, caption=caption, alt=alt)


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
