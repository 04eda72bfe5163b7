"""Report sections on activations: heatmaps, outlier features and massive activations."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

from mlscale.core.report.blocks import Column, FigureBlock, KeyValueList, Section, SortableTable
from mlscale.core.report.figures import render_figure
from mlscale.quant.probe.report.columns import (
    build_table,
    make_cell_getter,
    make_float_column,
    make_integer_column,
)
from mlscale.quant.probe.report.figures import (
    get_activation_figure_height,
    plot_activation_heatmaps,
    plot_residual_maxima,
)

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.runs.run import Run
    from mlscale.quant.analysis.rows import (
        ActivationHeatmapRow,
        LayerRow,
        MassiveActivationRow,
        OutlierRuleRow,
        ResidualMaximumRow,
    )

NO_OUTLIERS_LABEL = "no outlier features"


def build_activations_section(run: Run, sites: Sequence[ActivationHeatmapRow]) -> list[Section]:
    """Build the section with input activation heatmaps of the lowest-SQNR layers."""
    shown = [site for site in sites if site["values"] and site["values"][0]]
    if not shown:
        return []
    svg = render_figure(
        run,
        "activation_heatmaps",
        functools.partial(plot_activation_heatmaps, sites=shown),
        height_in=get_activation_figure_height(len(shown)),
    )
    caption = (
        "Input magnitudes of the layers with the lowest SQNR on the first sequence. Layers that "
        "share an input appear once, and each cell shows its maximum. A dark column is an "
        "outlier feature; a dark row is an outlier token."
    )
    return [
        Section(
            "Input activations of the lowest-SQNR layers",
            (FigureBlock(svg=svg, caption=caption, alt="Magnitudes by position and feature"),),
        )
    ]


def build_outliers_section(
    rows: Sequence[OutlierRuleRow], layers: Sequence[LayerRow], protocol: Mapping[str, Any]
) -> Section:
    """Build the section on each rule's outlier features and the layers that have them."""
    facts = {f"rule {_format_rule(row)}": _summarize_outliers(row) for row in rows}
    blocks: list[KeyValueList | SortableTable] = [KeyValueList(facts)] if facts else []
    if any(row["any_site"] for row in rows):
        blocks.append(_build_features_table(rows, protocol))
    sites = [row for row in layers if row["num_outlier_features"]]
    if sites:
        blocks.append(_build_outlier_layers_table(sites))
    return Section("Outlier features", tuple(blocks))


def _format_rule(row: OutlierRuleRow) -> str:
    rule = str(row["rule"])
    return f"x > {rule}" if rule.startswith("mean") else f"|x| ≥ {rule}"


def _summarize_outliers(row: OutlierRuleRow) -> str:
    features = ", ".join(str(entry["feature"]) for entry in row["pooled"])
    num_pooled = len(row["pooled"])
    summary = (
        f"{num_pooled} across {row['sites']} sites: feature {features}"
        if num_pooled
        else NO_OUTLIERS_LABEL
    )
    others = len(row["any_site"]) - num_pooled
    return summary + (f"; {others} more at individual sites" if others > 0 else "")


def _build_features_table(
    rows: Sequence[OutlierRuleRow], protocol: Mapping[str, Any]
) -> SortableTable:
    cells = []
    for row in rows:
        pooled = {entry["feature"]: entry["fraction_of_positions"] for entry in row["pooled"]}
        cells += [
            (
                f"{entry['feature']}",
                _format_rule(row),
                entry["feature"] in pooled,
                entry["fraction_of_sites"],
                pooled.get(entry["feature"]),
                entry["max_fraction"],
            )
            for entry in row["any_site"]
        ]
    return SortableTable(
        caption=(
            "Features that meet a rule at one or more sites. Those that also meet it on average "
            f"across sites qualify as outlier features. Rule: {protocol.get('outlier_rule', '')}."
        ),
        columns=(
            Column("feature"),
            Column("threshold"),
            Column("qualifies", "yes_no"),
            Column("sites, %", "percent", 1, help="with any position above the threshold"),
            Column("positions, %", "percent", 1, help="above the threshold, averaged over sites"),
            Column("max positions, %", "percent", 1, help="above the threshold at any one site"),
        ),
        rows=tuple(cells),
    )


def _build_outlier_layers_table(rows: Sequence[LayerRow]) -> SortableTable:
    rows = sorted(rows, key=lambda row: -(row["num_outlier_features"] or 0))
    return build_table(
        "Layers with an input feature whose magnitude reaches 6.0 in at least 6% of the sampled "
        "positions.",
        rows,
        [
            (Column("layer"), make_cell_getter("name")),
            make_integer_column("features", "num_outlier_features"),
            make_float_column("max |x|", "max_abs"),
            (Column("input from", "long"), make_cell_getter("fed_by")),
        ],
    )


def build_massive_activations_section(
    run: Run,
    rows: Sequence[MassiveActivationRow],
    residual: Sequence[ResidualMaximumRow],
    protocol: Mapping[str, Any],
) -> list[Section]:
    """Build the section on massive activations and the maximum activation of each block."""
    rule = protocol.get("massive_rule", "")
    blocks: list[Any] = []
    if rows:
        blocks.append(_build_massive_table(rows, rule))
    else:
        blocks.append(KeyValueList({"massive activations": f"none ({rule})"}))
    measured = [row for row in residual if row["max_abs"] is not None]
    if len(measured) > 1:
        svg = render_figure(
            run,
            "max_activation_by_block",
            functools.partial(plot_residual_maxima, rows=measured),
            height_in=2.8,
        )
        blocks.append(
            FigureBlock(
                svg=svg,
                caption="Maximum absolute activation in the output of each block.",
                alt="Maximum activation by block",
            )
        )
    return [Section("Massive activations", tuple(blocks))] if rows or measured else []


def _build_massive_table(rows: Sequence[MassiveActivationRow], rule: str) -> SortableTable:
    return build_table(
        f"Massive activations: {rule}.",
        rows,
        [
            (Column("block"), make_cell_getter("site")),
            make_integer_column("feature", "feature"),
            make_float_column("largest value", "value"),
            make_float_column("ratio to median", "times_median", "median |x| of the block output"),
            make_integer_column("tokens", "hits", "with a massive value"),
            make_integer_column("sequences", "sequences"),
            (
                Column("positions", help="first occurrences"),
                lambda row: ", ".join(map(str, row["positions"])),
            ),
        ],
    )
