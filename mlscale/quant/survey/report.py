"""The HTML report and the terminal summary of `mlscale quant survey`."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from pathlib import PurePath
from typing import TYPE_CHECKING

from mlscale.core.report.blocks import Column, KeyValueList, Section, SortableTable
from mlscale.core.report.figures import (
    add_legend,
    build_figure_block,
    get_series_style,
    truncate_label,
)
from mlscale.core.report.numbers import format_compact, format_interval
from mlscale.core.report.page import write_page
from mlscale.core.report.summary import Document, SummaryBlock, short_table
from mlscale.core.report.tables import Field, build_table
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.quant.survey.results import (
    METRIC_LABELS,
    ModelRow,
    SurveyMetric,
    find_training_steps,
    have_one_size,
)

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


LOG_SCALE_METRICS = ("max_activation", "kl")
MAX_DECADES_WITH_MINOR_LABELS = 2


def summarize_survey(document: Document) -> Iterator[SummaryBlock]:
    """Summarize a survey: each model's metrics, and their correlations with size."""
    tables = document["tables"]
    if not tables.get("models"):
        return
    yield short_table(build_models_table(tables["models"]))
    yield "outliers: outlier features; max |x|: largest input of a linear layer"
    yield "KL, ppl %: KL divergence and perplexity increase under W8A8"
    yield ""
    yield from (f"{metric}: {finding}" for metric, finding in tables["findings"].items())


def write_report(run: Run, result: Result) -> None:
    """Plot the metrics against model size and write `report.html` to the run directory."""
    rows = result.tables["models"]
    if have_one_size(rows):
        subject = "training step" if find_training_steps(rows) else "checkpoint"
        plot = plot_against_step
        caption = "Each marker is one checkpoint."
    else:
        subject = "model size"
        plot = plot_against_size
        caption = "Each marker is one model. Lines connect the models of one architecture."
    figure = build_figure_block(
        run,
        f"outliers_vs_{subject.replace(' ', '_')}",
        lambda figure: plot(figure, rows),
        caption=caption,
        alt=f"Outlier features, largest activation and W8A8 KL divergence against {subject}",
        height_in=3.0,
    )
    sections = [
        Section(f"Outliers and int8 error by {subject}", [figure]),
        Section("Findings", [KeyValueList(result.tables["findings"])]),
        Section("Models", [build_models_table(rows)]),
    ]
    write_page(run, result, f"Effect of {subject} on outliers and int8 error", sections)


def build_models_table(rows: Sequence[ModelRow]) -> SortableTable:
    """Build the table with one row per model."""
    is_unique = len({PurePath(row["model"]).name for row in rows}) == len(rows)
    size = Column("parameters (millions)", "magnitude", 3, short="M params")
    kl = Column("W8A8 KL divergence (nats)", "magnitude", 2, short="KL")

    def format_name(row: ModelRow) -> str:
        return PurePath(row["model"]).name if is_unique else row["model"]

    fields: list[Field] = [
        (Column("model", short="model"), format_name),
        (Column("architecture"), "family"),
        (size, lambda row: row["parameters"] / 1e6),
        (Column("outlier features", "number", 0, short="outliers"), "outlier_features"),
        (Column("largest activation", "magnitude", 3, short="max |x|"), "max_activation"),
        (kl, "kl"),
        (Column("95% CI"), lambda row: format_interval(_get_kl_interval(row), kl.show)),
        (Column("W8A8 perplexity increase (%)", "percent", 1, short="ppl %"), "perplexity_change"),
    ]
    caption = "Models in order of size and step. Intervals are over the calibration sequences."
    return build_table(caption, rows, fields)


def _get_kl_interval(row: ModelRow) -> tuple[float, float] | None:
    low, high = row["kl_low"], row["kl_high"]
    return None if low is None or high is None else (low, high)


def plot_against_size(figure: Figure, rows: Sequence[ModelRow]) -> None:
    """Plot each metric against the parameter count, with one series per architecture."""
    panels = figure.subplots(1, len(METRIC_LABELS), sharex=True)
    for axes, (metric, label) in zip(panels, METRIC_LABELS.items(), strict=True):
        _plot_metric(axes, rows, metric)
        axes.set(xlabel="parameters", ylabel=label)
    add_legend(figure, list(panels[0].lines))


def plot_against_step(figure: Figure, rows: Sequence[ModelRow]) -> None:
    """Plot each metric of equally sized checkpoints against their steps, or else their order."""
    from matplotlib.ticker import MaxNLocator

    steps = find_training_steps(rows)
    if steps:
        rows = [row for row in rows if row["model"] in steps]
    positions = [steps.get(row["model"], number) for number, row in enumerate(rows, 1)]
    names = " ".join(steps).lower()
    xlabel = "epoch" if "epoch" in names and "step" not in names else "training step"
    style = get_series_style(0)
    panels = figure.subplots(1, len(METRIC_LABELS), sharex=True)
    for axes, (metric, label) in zip(panels, METRIC_LABELS.items(), strict=True):
        values = [math.nan if (value := row[metric]) is None else value for row in rows]
        axes.plot(positions, values, color=style.color, marker=style.marker, linewidth=1.0)
        axes.set(xlabel=xlabel if steps else "checkpoint, in the table's order", ylabel=label)
        axes.xaxis.set_major_locator(MaxNLocator(4, integer=True))
        _scale_values(axes, rows, metric)


def _plot_metric(axes: Axes, rows: Sequence[ModelRow], metric: SurveyMetric) -> None:
    from matplotlib.ticker import LogLocator, NullFormatter

    for series, family in enumerate(dict.fromkeys(row["family"] for row in rows)):
        points = [
            (row["parameters"], value)
            for row in rows
            if row["family"] == family and (value := row[metric]) is not None
        ]
        style = get_series_style(series)
        axes.plot(
            [size for size, _ in points],
            [value for _, value in points],
            color=style.color,
            marker=style.marker,
            linewidth=1.0,
            label=truncate_label(family),
        )
    sizes = [row["parameters"] for row in rows]
    axes.set_xscale("log")
    axes.set_xlim(min(sizes) / 1.8, max(sizes) * 1.8)  # wide enough for a tick at 1 or 3
    is_narrow = max(sizes) < 10**MAX_DECADES_WITH_MINOR_LABELS * min(sizes)
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 3) if is_narrow else (1,), numticks=5))
    axes.xaxis.set_major_formatter(lambda value, _: format_compact(value))
    axes.xaxis.set_minor_formatter(NullFormatter())
    _scale_values(axes, rows, metric)


def _scale_values(axes: Axes, rows: Sequence[ModelRow], metric: SurveyMetric) -> None:
    from matplotlib.ticker import LogLocator, MaxNLocator, NullFormatter

    values = [value for row in rows if (value := row[metric]) is not None]
    if metric not in LOG_SCALE_METRICS:
        axes.yaxis.set_major_locator(MaxNLocator(integer=True))
    elif values and 0 < 10 * min(values) < max(values):
        axes.set_yscale("log")
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 3), numticks=12))
        axes.yaxis.set_major_formatter(lambda value, _: f"{value:g}")
        axes.yaxis.set_minor_formatter(NullFormatter())
