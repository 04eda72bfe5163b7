"""HTML report of `mlscale batch probe`: noise scale, forecast and branch results."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.batching.training.metrics import make_loss_column
from mlscale.core.report.blocks import (
    Column,
    FigureBlock,
    KeyValueList,
    MetricCard,
    Section,
    SortableTable,
)
from mlscale.core.report.build import build_report, write_html_report
from mlscale.core.report.figures import get_series_style, render_figure
from mlscale.core.report.numbers import (
    format_compact,
    format_fixed,
    format_headline,
    format_interval,
)
from mlscale.core.report.panels import format_metric_title

if TYPE_CHECKING:
    from collections.abc import Sequence

    from matplotlib.figure import Figure

    from mlscale.batching.probe.results import (
        BatchSizeBranchRow,
        BatchSizeForecastRow,
        NoiseScaleRow,
    )
    from mlscale.core.runs.results import Result
    from mlscale.core.runs.run import Run

NOISE_METRIC_LABELS = {"median_noise_scale": "median noise scale"}


def write_report(run: Run, result: Result) -> None:
    """Plot the noise scale and write `report.html` to the run directory."""
    tables = result.tables
    svg = render_figure(
        run,
        "noise_scale_vs_samples",
        lambda figure: plot_noise_scale(figure, tables["noise"]),
        height_in=3.0,
    )
    caption = (
        "Gradient noise scale in each segment of training, with 95% Fieller confidence intervals "
        "over steps."
    )
    block = FigureBlock(
        svg=svg, caption=caption, alt="Gradient noise scale versus training samples"
    )
    sections = [
        Section(
            "Gradient noise scale", (block, build_noise_table(tables["noise"])), export_name="noise"
        ),
        Section("Findings", (KeyValueList(tables["findings"]),)),
        Section(
            "Predicted cost of other batch sizes",
            (build_forecast_table(tables["forecast"], result.protocol["batch_size"]),),
            export_name="other_batches",
        ),
    ]
    if tables["branches"]:
        sections.append(
            Section(
                "Branched training runs",
                (build_branches_table(tables["branches"]),),
                export_name="branches",
            )
        )
    sections.append(Section("Protocol", (KeyValueList.from_values(result.protocol),)))
    noise_cards = (
        MetricCard(
            name=label,
            value=format_fixed(result.metrics[key].value, 0),
            interval=format_interval(result.metrics[key].ci95, lambda end: format_fixed(end, 0)),
            unit="samples",
        )
        for key, label in NOISE_METRIC_LABELS.items()
    )
    final_cards = (
        MetricCard(
            name=format_metric_title(key),
            value=format_headline(final.value),
            unit=final.unit,
        )
        for key, final in result.metrics.items()
        if key not in NOISE_METRIC_LABELS
    )
    title = f"Gradient noise scale: {run.config.task_label}"  # type: ignore[attr-defined]
    write_html_report(
        run,
        build_report(
            run, result, title=title, cards=(*noise_cards, *final_cards), sections=tuple(sections)
        ),
    )


def plot_noise_scale(figure: Figure, rows: Sequence[NoiseScaleRow]) -> None:
    """Plot the gradient noise scale against the number of training samples."""
    axes = figure.add_subplot()
    measured = [(row, scale) for row in rows if (scale := row["noise_scale"])]
    x, y = [row["until"] for row, _ in measured], [scale for _, scale in measured]
    bounds = [(row["low"] or scale, row["high"] or scale) for row, scale in measured]
    style = get_series_style(0)
    axes.vlines(x, [low for low, _ in bounds], [high for _, high in bounds], color=style.color)
    axes.plot(x, y, color=style.color, marker=style.marker)
    if measured:
        axes.set_yscale("log")
        axes.yaxis.set_minor_formatter(lambda *_: "")
    axes.xaxis.set_major_formatter(lambda value, _: format_compact(value))
    axes.yaxis.set_major_formatter(lambda value, _: format_compact(value))
    axes.set(xlabel="training samples", ylabel="gradient noise scale (samples)")


def _count_column(name: str) -> Column:
    return Column(name, "number", 0, short=name)


def build_noise_table(rows: Sequence[NoiseScaleRow]) -> SortableTable:
    """Build the table of the gradient noise scale in each segment of training."""
    return SortableTable(
        caption=(
            "Gradient noise scale in samples. A missing value means that noise dominates the "
            "gradient estimate."
        ),
        columns=tuple(
            map(_count_column, ("up to sample", "noise scale", "95% CI low", "95% CI high"))
        ),
        rows=tuple((row["until"], row["noise_scale"], row["low"], row["high"]) for row in rows),
    )


def build_forecast_table(rows: Sequence[BatchSizeForecastRow], batch: int) -> SortableTable:
    """Build the table of the steps and samples that batch sizes need, relative to `batch`."""
    return SortableTable(
        caption=(
            "Steps and samples needed to reach the same loss, predicted from the noise scale (not "
            f"measured). Percentages are relative to batch size {batch:,}."
        ),
        columns=(
            _count_column("batch size"),
            Column("relative steps (%)", "percent", 0, short="predicted steps (%)"),
            Column("relative samples (%)", "percent", 0, short="predicted samples (%)"),
        ),
        rows=tuple((row["batch_size"], row["step_ratio"], row["sample_ratio"]) for row in rows),
    )


def build_branches_table(rows: Sequence[BatchSizeBranchRow]) -> SortableTable:
    """Build the table of test losses of the batch sizes branched from one checkpoint."""
    losses = [loss for row in rows if (loss := row["test_loss"]) is not None]
    return SortableTable(
        caption=(
            "Test loss after the same number of samples. The confidence interval is for the "
            "relative difference from the original batch size, paired by data order. A "
            "difference below 1% counts as no degradation. A missing loss means that "
            "training diverged."
        ),
        columns=(
            _count_column("batch size"),
            make_loss_column(losses, 4, short="test loss"),
            Column("difference, 95% CI low", "percent", 2, short="CI low (%)"),
            Column("difference, 95% CI high", "percent", 2, short="CI high (%)"),
            Column("verdict", short="verdict"),
            *(Column(key, "magnitude", 4) for key in rows[0].get("metrics", {})),
        ),
        rows=tuple(
            (
                row["batch_size"],
                row["test_loss"],
                *(row["difference"] or (None, None)),
                row["verdict"],
                *row.get("metrics", {}).values(),
            )
            for row in rows
        ),
    )
