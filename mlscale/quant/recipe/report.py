"""The HTML report of a recipe sweep."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING

from mlscale.core.report.blocks import (
    Cell,
    Column,
    FigureBlock,
    KeyValueList,
    MetricCard,
    Section,
    SortableTable,
)
from mlscale.core.report.figures import render_figure
from mlscale.core.report.numbers import (
    format_count,
    format_interval,
    format_summary_interval,
    get_scaled_mean,
)
from mlscale.core.sweeps.report import compute_forest_height_in
from mlscale.quant.recipe.conditions import format_factor_level
from mlscale.quant.recipe.figures import plot_kl_by_recipe, plot_kl_predictors, plot_training_losses
from mlscale.quant.recipe.quantities import (
    ACTIVATION_SITES,
    DISTRIBUTION_METRICS,
    HEADLINE_METRICS,
    LOSS_METRICS,
    METRIC_SPECS,
    OUTLIER_METRICS,
    PAPER_METRICS,
    PER_SITE_METRICS,
    TRAINING_METRICS,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.core.runs.results import Result
    from mlscale.core.runs.run import Run
    from mlscale.core.statistics.comparison import SeedSummary
    from mlscale.quant.recipe.rows import ConditionRow, CorrelationRow, EffectRow


SHORT_TITLES = {
    "loss": "loss",
    "w8a8_change": "W8A8, %",
    "w8a8_kl": "W8A8 KL",
    "w4_change": "W4, %",
    "w4_kl": "W4 KL",
}
DETAIL_TABLE_METRICS = {
    "Quantization error": ("loss_format", "format_change", "w8a8_top1", "w4_top1"),
    "Metrics of Ahmadian et al.": tuple(PAPER_METRICS),
    "Activation and weight statistics": tuple(DISTRIBUTION_METRICS),
    "Outliers and training statistics": (*OUTLIER_METRICS, *TRAINING_METRICS),
}
EFFECT_METRICS = (*HEADLINE_METRICS, "crest", "kurtosis", "sqnr_db")


def write_report(run: Run, result: Result) -> None:
    """Plot the figures and write `report.html` to the run directory."""
    from mlscale.core.report.build import build_report, write_html_report  # imports the templates

    tables = result.tables
    rows: Sequence[ConditionRow] = tables["conditions"]
    trained = [row for row in rows if row["seeds"]]
    sections = [_build_figures_section(run, trained)] if trained else []
    if tables["verdict"]:
        findings = tables["verdict"]
        sections.append(Section("Findings", (KeyValueList(findings),)))
    if trained:
        sections.append(
            Section(
                "Results by recipe",
                (build_conditions_table(rows), *_build_detail_tables(trained)),
                export_name="conditions",
            )
        )
    if tables["effects"]:
        sections.append(
            Section(
                "Effect of each factor",
                (_build_effects_table(tables["effects"]),),
                export_name="what_each_factor_does",
            )
        )
    if tables["correlations"]:
        correlations = _build_correlations_table(tables["correlations"])
        sections.append(
            Section(
                "Correlation with quantization error",
                (correlations,),
                export_name="error_correlations",
            )
        )
    if trained:
        sections.append(
            Section(
                "Activation statistics by site",
                (_build_sites_table(trained),),
                export_name="by_site",
            )
        )
    sections.append(Section("Protocol", (KeyValueList.from_values(result.protocol),)))
    report = build_report(
        run,
        result,
        title="Effect of the training recipe on quantization error",
        cards=_build_control_cards(trained),
        sections=tuple(sections),
    )
    write_html_report(run, report)


def _build_control_cards(rows: Sequence[ConditionRow]) -> tuple[MetricCard, ...]:
    base = next((row for row in rows if row["is_control"]), None)
    if base is None:
        return ()
    return tuple(
        MetricCard(
            name=f"control: {METRIC_SPECS[name].title.partition(',')[0]}",
            value=METRIC_SPECS[name].format(base[name]["mean"]),
            interval=format_interval(base[name]["ci95"], METRIC_SPECS[name].format),
            n=format_count(len(base["seeds"]), "seed"),
            unit=_get_display_unit(name),
            lower_is_better=True,
        )
        for name in HEADLINE_METRICS
        if base[name] is not None
    )


def _build_figures_section(run: Run, rows: Sequence[ConditionRow]) -> Section:
    blocks = [
        FigureBlock(
            svg=render_figure(
                run,
                "kl_by_recipe",
                functools.partial(plot_kl_by_recipe, rows=rows),
                height_in=compute_forest_height_in(len(rows)),
            ),
            caption=(
                "KL divergence from the unquantized model. Large markers are means with 95% "
                "confidence intervals, and small markers are individual seeds. Each recipe is "
                "labeled by how it differs from the control (black marker, dotted line)."
            ),
            alt="KL divergence after W8A8 and W4 quantization for each recipe",
        ),
        FigureBlock(
            svg=render_figure(
                run,
                "kl_vs_predictors",
                functools.partial(plot_kl_predictors, rows=rows),
                height_in=6.4,
            ),
            caption=(
                "W8A8 KL divergence against four activation and weight statistics. Each marker "
                "style is one recipe; large markers are means, and small markers are individual "
                "seeds."
            ),
            alt=(
                "W8A8 KL divergence against SQNR, activation crest factor, kurtosis and weight "
                "crest factor"
            ),
        ),
    ]
    with_curves = [row for row in rows if row["curve"] is not None]
    if with_curves:
        blocks.append(
            FigureBlock(
                svg=render_figure(
                    run,
                    "training_loss_by_recipe",
                    functools.partial(plot_training_losses, rows=with_curves),
                    height_in=4.6,
                ),
                caption="Training loss with dropout enabled, averaged over seeds.",
                alt="Training loss over steps",
            )
        )
    return Section("Quantization error by recipe", tuple(blocks))


def build_conditions_table(rows: Sequence[ConditionRow]) -> SortableTable:
    """Build the main table: validation loss and quantization error for each recipe."""
    columns = [
        Column("recipe"),
        Column("weight decay", short="decay"),
        Column("clipping", short="clip"),
        Column("dropout", short="drop"),
        Column("dtype", short="dtype"),
        Column("seeds", "number", 0),
        Column("diverged", "number", 0, short="div."),
    ]
    for name in HEADLINE_METRICS:
        columns += [_make_metric_column(name, SHORT_TITLES[name]), Column("95% CI")]
        if name != "loss":
            columns += [
                Column("vs. control", "number", METRIC_SPECS[name].digits, help="paired by seed"),
                Column("95% CI of difference"),
            ]
    return SortableTable(
        caption="Means over seeds. The validation loss is that of the unquantized float32 model.",
        columns=tuple(columns),
        rows=tuple(_build_condition_cells(row) for row in rows),
    )


def _build_condition_cells(row: ConditionRow) -> tuple[Cell, ...]:
    decay, clip, dropout = (
        f"{row[name]:g}" for name in ("weight_decay", "max_grad_norm", "dropout")
    )
    cells: list[Cell] = [
        _get_recipe_label(row),
        decay,
        clip if row["max_grad_norm"] else None,
        dropout,
        row["dtype"],
        len(row["seeds"]),
        len(row["diverged"]),
    ]
    for name in HEADLINE_METRICS:
        cells += _format_mean_and_ci(row[name], name)
        if name != "loss":
            cells += _format_mean_and_ci(row["difference"].get(name), name)
    return tuple(cells)


def _build_detail_tables(rows: Sequence[ConditionRow]) -> list[SortableTable]:
    return [
        SortableTable(
            caption=f"{title}: means over seeds.",
            columns=(Column("recipe"), *(_make_metric_column(name) for name in names)),
            rows=tuple(
                (
                    _get_recipe_label(row),
                    *(get_scaled_mean(row[name], METRIC_SPECS[name].factor) for name in names),
                )
                for row in rows
            ),
        )
        for title, names in DETAIL_TABLE_METRICS.items()
    ]


def _build_effects_table(rows: Sequence[EffectRow]) -> SortableTable:
    columns = [Column("level"), Column("reference"), Column("pairs", "number", 0)]
    for name in EFFECT_METRICS:
        columns += [_make_metric_column(name), Column("95% CI")]
    columns += [Column("max |activation|, ratio", "number", 2), Column("95% CI")]
    return SortableTable(
        caption=(
            "Change relative to the reference level, averaged over all pairs of recipes that "
            "differ only in this factor."
        ),
        columns=tuple(columns),
        rows=tuple(_build_effect_cells(row) for row in rows),
    )


def _build_effect_cells(row: EffectRow) -> tuple[Cell, ...]:
    cells: list[Cell] = [
        format_factor_level(row["factor"], row["level"]),
        format_factor_level(row["factor"], row["reference"]),
        row["pairs"],
    ]
    for name in EFFECT_METRICS:
        cells += _format_mean_and_ci(row[name], name)
    ratio = row.get("max_abs_ratio")
    return (*cells, get_scaled_mean(ratio), format_summary_interval(ratio))


def _build_correlations_table(rows: Sequence[CorrelationRow]) -> SortableTable:
    return SortableTable(
        caption="Spearman correlation with KL divergence across recipes, averaged over seeds.",
        columns=(
            Column("metric"),
            Column("error metric"),
            Column("correlation", "number", 2),
            Column("95% CI"),
            Column("recipes", "number", 0),
            Column("seeds", "number", 0),
        ),
        rows=tuple(
            (
                METRIC_SPECS[row["metric"]].title.partition(",")[0],
                METRIC_SPECS[row["error_metric"]].title.partition(",")[0],
                row["mean"],
                format_summary_interval(row),
                row["conditions"],
                len(row["seeds"]),
            )
            for row in rows
        ),
    )


def _build_sites_table(rows: Sequence[ConditionRow]) -> SortableTable:
    return SortableTable(
        caption="Input statistics of each linear layer in a block, averaged over blocks and seeds.",
        columns=(
            Column("recipe"),
            Column("site"),
            *(_make_metric_column(name) for name in PER_SITE_METRICS),
        ),
        rows=tuple(
            (
                _get_recipe_label(row),
                site,
                *(
                    get_scaled_mean(row[f"{name}/{site}"], METRIC_SPECS[name].factor)
                    for name in PER_SITE_METRICS
                ),
            )
            for row in rows
            for site in ACTIVATION_SITES.values()
        ),
    )


def _make_metric_column(name: str, short: str = "") -> Column:
    quantity = METRIC_SPECS[name]
    return Column(quantity.title, "number", quantity.digits, quantity.unit, short)


def _get_recipe_label(row: ConditionRow) -> str:
    return f"{row['label']} (control)" if row["is_control"] else str(row["label"])


def _format_mean_and_ci(summary: SeedSummary | None, name: str) -> tuple[float | None, str]:
    spec = METRIC_SPECS[name]
    return get_scaled_mean(summary, spec.factor), format_summary_interval(
        summary, spec.digits, spec.factor
    )


def _get_display_unit(name: str) -> str:
    return "nats per token" if name in LOSS_METRICS else METRIC_SPECS[name].title.partition(", ")[2]
