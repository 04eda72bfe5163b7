"""HTML report of `mlscale pretrain finetune`: scores, baselines and per-class results."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.report.blocks import Column, KeyValueList, Section, SortableTable
from mlscale.core.report.heat_map import HeatMap, HeatMapCell
from mlscale.core.report.numbers import format_fixed, format_summary_interval

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.runs.results import Result
    from mlscale.core.runs.run import Run
    from mlscale.pretrain.finetune.results import BaselineComparisonRow, ClassMetricsRow

SCORE_DECIMALS = 3


def write_report(run: Run, result: Result) -> None:
    """Write `report.html` to the run directory."""
    from mlscale.core.report.build import (  # not needed for terminal output
        build_report,
        write_html_report,
    )

    tables = result.tables
    blocks: list[SortableTable | KeyValueList] = [
        build_scores_table(tables, result.protocol["headline"])
    ]
    if tables["differences"]:
        blocks = [
            KeyValueList({"finding": tables["verdict"]}),
            *blocks,
            build_baselines_table(tables["differences"]),
        ]
    sections = [Section("Scores", tuple(blocks))]
    if tables["classes"]:
        sections.append(
            Section(
                "Per-class metrics",
                (build_classes_table(tables["classes"]),),
                export_name="by_class",
            )
        )
    if tables["confusion"]:
        maps = tuple(
            _build_confusion_heat_map(model, tables["confusion"]["labels"], counts)
            for model, counts in tables["confusion"]["counts"].items()
        )
        sections.append(Section("Confusion matrix", maps))
    title = f"Fine-tuning on {result.protocol['task']}"
    write_html_report(run, build_report(run, result, title=title, sections=tuple(sections)))


def build_scores_table(tables: Mapping[str, Any], primary_metric: str) -> SortableTable:
    """Build the table of each model's metrics, with a confidence interval for the primary one."""
    rows = [row for row in tables["models"] if row["scores"]]
    names = [name for name in rows[0]["scores"] if name != primary_metric] if rows else []
    return SortableTable(
        caption=f"Means over seeds, evaluated on {tables['measured_texts']:,} examples.",
        columns=(
            Column("model", short="model"),
            Column("seeds", "number", 0),
            _score_column(primary_metric),
            Column("95% CI", short="95% CI"),
            *map(_score_column, names),
        ),
        rows=tuple(
            (
                row["model"],
                len(row["seeds"]),
                row["scores"][primary_metric]["mean"],
                format_summary_interval(row["scores"][primary_metric], SCORE_DECIMALS),
                *(row["scores"][name]["mean"] for name in names),
            )
            for row in rows
        ),
    )


def _score_column(name: str) -> Column:
    title = name.replace("_", " ")
    return Column(title, "number", SCORE_DECIMALS, short=title)


def build_baselines_table(rows: Sequence[BaselineComparisonRow]) -> SortableTable:
    """Build the table of the pretrained model's improvement over each baseline."""
    has_p = all(row.get("p_texts") is not None for row in rows)
    return SortableTable(
        caption="Improvement of the pretrained model, with CIs over seeds"
        + (" and examples; p is from a permutation test." if has_p else "."),
        columns=(
            Column("baseline", short="baseline"),
            Column("improvement", "number", SCORE_DECIMALS, short="improvement"),
            Column("95% CI", short="95% CI"),
            Column(
                "p",
                "magnitude",
                2,
                help="permutation test over examples",
                short="p" if has_p else "",
            ),
        ),
        rows=tuple(
            (
                row["baseline"],
                row["mean"],
                format_summary_interval(row, SCORE_DECIMALS),
                row.get("p_texts"),
            )
            for row in rows
        ),
    )


def build_classes_table(rows: Sequence[ClassMetricsRow]) -> SortableTable:
    """Build the table of per-class precision, recall, F1 and support."""
    titles = ("precision", "recall", "F1")
    return SortableTable(
        caption="Means over seeds. Support is the number of true instances of a class.",
        columns=(
            Column("class", short="class"),
            Column("model"),
            *(Column(title, "number", SCORE_DECIMALS, short=title) for title in titles),
            Column("support", "number", 0, short="support"),
        ),
        rows=tuple(
            (
                row["label"] or "span",
                row["model"],
                row["precision"],
                row["recall"],
                row["f1"],
                row["support"],
            )
            for row in rows
        ),
    )


def _build_confusion_heat_map(model: str, labels: list[str], counts: list[list[float]]) -> HeatMap:
    """Build a confusion matrix heat map, with rows for true classes and row-normalized colors."""

    def cell(true: int, predicted: int) -> HeatMapCell:
        count = counts[true][predicted]
        row_total = sum(counts[true])
        fraction = count / row_total if row_total else None
        text = format_fixed(count, 0 if count == round(count) else 1)
        percent = "" if fraction is None else f"\n{100 * fraction:.0f}% of {labels[true]}"
        return HeatMapCell(
            text, fraction, f"{labels[true]} predicted as {labels[predicted]}: {text}{percent}"
        )

    indices = range(len(labels))
    return HeatMap(
        caption=(
            f"{model}: number of examples by true class (rows) and predicted class (columns), "
            "averaged over seeds."
        ),
        corner="true class",
        columns=tuple(labels),
        rows=tuple(
            (labels[row], tuple(cell(row, column) for column in indices)) for row in indices
        ),
        scale=((0.0, "0%"), (0.5, "50%"), (1.0, "100%")),
        scale_title="fraction of the true class",
    )
