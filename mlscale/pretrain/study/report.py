"""HTML report of `mlscale pretrain study`: findings, task scores and learning curves."""

from __future__ import annotations

import functools
import itertools
from typing import TYPE_CHECKING, Any

from mlscale.core.report.blocks import Column, FigureBlock, KeyValueList, Section, SortableTable
from mlscale.core.report.figures import TEXT_COLOR, add_legend, get_series_style, render_figure
from mlscale.core.report.numbers import format_summary_interval, get_scaled_mean
from mlscale.core.sweeps.report import compute_forest_height_in, plot_forest, plot_mean_curve
from mlscale.pretrain.finetune.report import SCORE_DECIMALS
from mlscale.pretrain.training.config import VALIDATION_NLL_KEY

if TYPE_CHECKING:
    from collections.abc import Sequence

    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

    from mlscale.core.runs.results import Result
    from mlscale.core.runs.run import Run
    from mlscale.pretrain.study.rows import BoundaryFindingRow, GridCellScoresRow, PretrainingRow

MAX_X_TICKS = 6
MODEL_SHORT_LABELS = {"trained": "trained", "random-start": "random", "bag-of-words": "BoW"}
"""Short column header of each model in the task table."""
NLL_COMPARABILITY_NOTE = (
    "Use this metric to compare tokenizers, not word-boundary methods, because the prediction "
    "task differs: marker must also predict boundary markers; space-token, binary, word-index, "
    "subword-index and a standalone ▁ token reveal which masks start a word; and wwm was trained "
    "with whole word masking."
)
SEED_AND_EXAMPLE_CI_NOTE = (
    "Confidence intervals of differences include the variance over seeds and over evaluation "
    "examples."
)
SEED_ONLY_CI_NOTE = (
    "Differences that involve a run without per-example "
    "predictions are tested over seeds only and may not generalize to other examples."
)


def plot_difference_forest(figure: Figure, rows: Sequence[GridCellScoresRow], xlabel: str) -> None:
    """Plot each grid cell's score difference from `--boundary none`, per seed and with its CI.

    Every row must have a `to_none` value. Rows are colored by tokenizer.
    """
    axes = figure.subplots()
    tokenizers = dict.fromkeys(row["tokenizer"] for row in rows)
    styles = {name: get_series_style(index) for index, name in enumerate(tokenizers)}
    forest_rows = [
        (f"{row['tokenizer']}, {row['boundary']}", row["to_none"], styles[row["tokenizer"]])
        for row in rows
    ]
    plot_forest(axes, forest_rows, reference=0.0)
    axes.set_xlabel(xlabel)
    axes.locator_params(axis="x", nbins=MAX_X_TICKS)
    axes.set_ylim(0.5, len(rows) + 0.5)  # keep the last row off the axis line


def plot_learning_curves(figure: Figure, rows: Sequence[PretrainingRow]) -> None:
    """Plot the validation loss during pretraining, with one panel per tokenizer.

    `rows` come from `build_pretraining_rows`. They must share a model size and have curves.
    """
    tokenizers = list(dict.fromkeys(row["tokenizer"] for row in rows))
    boundaries = list(dict.fromkeys(row["boundary"] for row in rows))
    panels = figure.subplots(1, len(tokenizers), sharey=True, squeeze=False)[0]
    handles: dict[str, Any] = {}
    for axes, tokenizer in zip(panels, tokenizers, strict=True):
        for row in rows:
            if row["tokenizer"] == tokenizer:
                name = row["boundary"]
                handles[name] = _plot_curve(axes, row, boundaries.index(name))
        axes.set_title(tokenizer)
        axes.set_xlabel("training characters (millions)")
        axes.locator_params(axis="x", nbins=4)
    panels[0].set_ylabel("validation NLL (nats per character)")
    add_legend(figure, list(handles.values()))


def _plot_curve(axes: Axes, row: PretrainingRow, style_index: int) -> Any:
    color = TEXT_COLOR if row["boundary"] == "none" else get_series_style(style_index).color
    chars = [count / 1e6 for count in row["curve"]["chars"]]
    nll = row["curve"][VALIDATION_NLL_KEY]
    return plot_mean_curve(
        axes, style_index, row["boundary"], chars, nll, color=color, linewidth=1.2
    )


def write_report(run: Run, result: Result) -> None:
    """Plot the figures and write `report.html` to the run directory."""
    from mlscale.core.report.build import (  # not needed for terminal output
        build_report,
        write_html_report,
    )

    tables = result.tables
    findings = {f"{finding['task']}, {finding['scale']}": finding for finding in tables["answers"]}
    summary = {name: finding["answer"] for name, finding in findings.items()}
    sections = [Section("Findings", (KeyValueList(summary),))]
    for name, rows in itertools.groupby(
        tables["cells"], lambda row: f"{row['task']}, {row['scale']}"
    ):
        sections.append(_build_task_section(run, name, list(rows), findings[name]))
    for scale, rows in itertools.groupby(tables["pretraining"], lambda row: row["scale"]):
        sections.append(_build_pretraining_section(run, scale, list(rows)))
    sections.append(Section("Protocol", (KeyValueList.from_values(result.protocol),)))
    report = build_report(
        run, result, title="Do encoders need word boundaries?", sections=tuple(sections)
    )
    write_html_report(run, report)


def _build_task_section(
    run: Run, name: str, rows: Sequence[GridCellScoresRow], finding: BoundaryFindingRow
) -> Section:
    caption = SEED_AND_EXAMPLE_CI_NOTE if finding["over_texts"] else SEED_ONLY_CI_NOTE
    return Section(
        name,
        (
            *_build_forest_figure(run, name, rows, finding["answer"]),
            build_cells_table(rows, caption),
        ),
    )


def build_cells_table(rows: Sequence[GridCellScoresRow], caption: str = "") -> SortableTable:
    """Build the table of each grid cell's task score and its difference from `--boundary none`."""
    return SortableTable(
        caption=f"{rows[0]['score'].replace('_', ' ')}, means over seeds. {caption}",
        columns=(
            Column("tokenizer", short="tokenizer"),
            Column("boundary", short="boundary"),
            Column("seeds", "number", 0),
            *(
                Column(model, "number", SCORE_DECIMALS, short=short)
                for model, short in MODEL_SHORT_LABELS.items()
            ),
            Column("95% CI (trained)"),
            Column("difference from none", "number", SCORE_DECIMALS, short="vs. none"),
            Column("95% CI (difference)", short="95% CI"),
        ),
        rows=tuple(
            (
                row["tokenizer"],
                row["boundary"],
                len(row["seeds"]),
                get_scaled_mean(row["trained"]),
                get_scaled_mean(row["random-start"]),
                get_scaled_mean(row["bag-of-words"]),
                format_summary_interval(row["trained"], SCORE_DECIMALS),
                get_scaled_mean(row["to_none"]),
                format_summary_interval(row["to_none"], SCORE_DECIMALS),
            )
            for row in rows
        ),
    )


def _build_pretraining_section(run: Run, scale: str, rows: Sequence[PretrainingRow]) -> Section:
    table = SortableTable(
        caption=(
            "Validation negative log-likelihood (NLL) of masked whole words, in nats per "
            f"character. Lower is better. {NLL_COMPARABILITY_NOTE}"
        ),
        columns=(
            Column("tokenizer"),
            Column("boundary"),
            Column("seeds", "number", 0),
            Column("diverged", "number", 0),
            Column("tokens", "magnitude", 3),
            Column("NLL per character", "number", SCORE_DECIMALS),
            Column("95% CI (NLL)"),
            Column("difference from none", "number", SCORE_DECIMALS),
            Column("95% CI (difference)"),
        ),
        rows=tuple(
            (
                row["tokenizer"],
                row["boundary"],
                len(row["seeds"]),
                len(row["diverged"]),
                row["tokens"],
                get_scaled_mean(row[VALIDATION_NLL_KEY]),
                format_summary_interval(row[VALIDATION_NLL_KEY], SCORE_DECIMALS),
                get_scaled_mean(row["to_none"]),
                format_summary_interval(row["to_none"], SCORE_DECIMALS),
            )
            for row in rows
        ),
    )
    trained = [row for row in rows if row["curve"]["chars"]]
    curves = []
    if trained:
        svg = render_figure(
            run,
            f"learning_curves_{scale}",
            functools.partial(plot_learning_curves, rows=trained),
            height_in=3.8,
        )
        curves.append(
            FigureBlock(
                svg=svg,
                caption=(
                    "Validation loss on masked whole words, averaged over seeds. The prediction "
                    "task differs between word-boundary methods; see the table below."
                ),
                alt="Pretraining learning curves of all word-boundary methods",
            )
        )
    return Section(
        f"Pretraining, {scale}",
        (*curves, table),
        export_name=f"pre_training_{scale}".replace("-", "_"),
    )


def _build_forest_figure(
    run: Run, name: str, rows: Sequence[GridCellScoresRow], finding: str
) -> tuple[FigureBlock, ...]:
    """Return the forest plot of the score differences from `--boundary none`, if there are any."""
    compared = [row for row in rows if row["to_none"]]
    if not compared:
        return ()
    xlabel = f"{rows[0]['score'].replace('_', ' ')} difference from none"
    slug = "".join(c if c.isalnum() else "-" for c in name.lower())
    svg = render_figure(
        run,
        f"difference_from_no_boundaries_{slug}",
        functools.partial(plot_difference_forest, rows=compared, xlabel=xlabel),
        height_in=compute_forest_height_in(len(compared)),
    )
    return (
        FigureBlock(
            svg=svg,
            caption=(
                "Score differences from encoders without word boundaries. Large markers show "
                "means with 95% confidence intervals, and small markers show seeds. Finding: "
                f"{finding}."
            ),
            alt=f"{name}: differences from none",
        ),
    )
