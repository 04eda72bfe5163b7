"""What the worst matrices are fed: maps of magnitudes, outlier features, massive activations."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

from mlscale.core.figures import draw
from mlscale.core.report.blocks import Column, Facts, FigureBlock, Section, SortableTable
from mlscale.quant.probe.report.columns import Row, count, get, number, table_of
from mlscale.quant.probe.report.figures import paint_residual, paint_sites, sites_height_in

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.runs import Run

NO_OUTLIERS = "none qualifies"


def activations(run: Run, sites: Sequence[Row]) -> list[Section]:
    """Return maps of what the worst matrices are fed."""
    shown = [site for site in sites if site["values"] and site["values"][0]]
    if not shown:
        return []
    svg = draw(
        run,
        "activations",
        functools.partial(paint_sites, sites=shown),
        height_in=sites_height_in(len(shown)),
    )
    caption = (
        "Magnitudes of the inputs of the matrices with the lowest SQNR, one of those that are fed "
        "the same, over the first sequence. A cell shows its largest value. A dark column is an "
        "outlier feature, a dark row a token."
    )
    return [
        Section(
            "What the worst matrices are fed",
            (FigureBlock(svg=svg, caption=caption, alt="Magnitudes by position and feature"),),
        )
    ]


def outliers(rows: Sequence[Row], layers: Sequence[Row], protocol: Mapping[str, Any]) -> Section:
    """Return the outlier features by each rule, and the sites that have some."""
    facts = {f"rule {_rule(row)}": _found(row) for row in rows}
    blocks: list[Facts | SortableTable] = [Facts(facts)] if facts else []
    if any(row["any_site"] for row in rows):
        blocks.append(_features(rows, protocol))
    sites = [row for row in layers if row["num_outlier_features"]]
    if sites:
        blocks.append(_sites(sites))
    return Section("Outlier features", tuple(blocks))


def _rule(row: Row) -> str:
    rule = str(row["rule"])
    return f"x > {rule}" if rule.startswith("mean") else f"|x| ≥ {rule}"


def _found(row: Row) -> str:
    features = ", ".join(str(one["feature"]) for one in row["pooled"])
    count = len(row["pooled"])
    found = f"{count} over {row['sites']} sites: feature {features}" if count else NO_OUTLIERS
    others = len(row["any_site"]) - count
    return found + (f"; {others} more if one site were enough" if others > 0 else "")


def _features(rows: Sequence[Row], protocol: Mapping[str, Any]) -> SortableTable:
    cells = []
    for row in rows:
        pooled = {one["feature"]: one["share_of_positions"] for one in row["pooled"]}
        cells += [
            (
                f"{one['feature']}",
                _rule(row),
                one["feature"] in pooled,
                one["share_of_sites"],
                pooled.get(one["feature"]),
                one["largest_share"],
            )
            for one in row["any_site"]
        ]
    return SortableTable(
        caption="Features that a rule finds at its largest site; those that qualify by the mean "
        f"over sites are outlier features. Rule: {protocol.get('outlier_rule', '')}.",
        columns=(
            Column("feature"),
            Column("threshold"),
            Column("qualifies", "yes_no"),
            Column("sites, %", "percent", 1, help="where any position passes the threshold"),
            Column("positions, %", "percent", 1, help="that pass it, mean over sites"),
            Column("at the largest site, %", "percent", 1, help="positions that pass it there"),
        ),
        rows=tuple(cells),
    )


def _sites(rows: Sequence[Row]) -> SortableTable:
    return table_of(
        "Matrices whose own inputs reach 6.0 in a feature at 6 % of positions or more, of those "
        "looked at.",
        sorted(rows, key=lambda row: -row["num_outlier_features"]),
        [
            (Column("matrix"), get("name")),
            count("features", "num_outlier_features"),
            number("max |x|", "max_abs"),
            (Column("fed by", "long"), get("fed_by")),
        ],
    )


def massive(
    run: Run, rows: Sequence[Row], residual: Sequence[Row], protocol: Mapping[str, Any]
) -> list[Section]:
    """Return the massive activations, and how large the outputs of layers get."""
    rule = protocol.get("massive_rule", "")
    blocks: list[Any] = []
    if rows:
        blocks.append(_massive_table(rows, rule))
    else:
        blocks.append(Facts({"massive activations": f"none ({rule})"}))
    known = [row for row in residual if row["max_abs"] is not None]
    if len(known) > 1:
        svg = draw(run, "residual", functools.partial(paint_residual, rows=known), height_in=2.8)
        blocks.append(
            FigureBlock(
                svg=svg,
                caption="The largest magnitude in the output of each layer.",
                alt="Largest magnitude by layer",
            )
        )
    return [Section("Massive activations", tuple(blocks))] if rows or known else []


def _massive_table(rows: Sequence[Row], rule: str) -> SortableTable:
    return table_of(
        f"Values in the outputs of layers, {rule}.",
        rows,
        [
            (Column("layer"), get("site")),
            count("feature", "feature"),
            number("largest value", "value"),
            number("medians", "times_median", "of the layer's magnitudes"),
            count("hits", "hits", "tokens where it is massive"),
            count("sequences", "sequences"),
            (
                Column("positions", help="the first of them"),
                lambda row: ", ".join(map(str, row["positions"])),
            ),
        ],
    )
