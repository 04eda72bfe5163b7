"""Report sections for a weights-only analysis."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from mlscale.core.report.blocks import Column, Section, SortableTable
from mlscale.core.report.numbers import format_magnitude
from mlscale.quant.probe.report.columns import (
    ColumnSpec,
    build_table,
    cell_getter,
    float_column,
    integer_column,
    sqnr_column,
)
from mlscale.quant.probe.report.maps import (
    SQNR_COLOR_SCALE,
    HeatmapValues,
    collect_sqnr_values,
    make_suffix_stripper,
    natural_sort_key,
    render_heatmap,
)
from mlscale.quant.probe.report.schemes import (
    build_sqnr_distribution_section,
    describe_schemes,
    format_db,
    format_sqnr_by_scheme,
    list_measured_schemes,
)

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.runs import Run
    from mlscale.quant.analysis.rows import GainRow, WeightRow

WEIGHT_SQNR_KEY: Final = "weight_sqnr_db"
RANKING_SCHEME = "w8"
NUM_TOP_LAYERS = 10


def build_weight_sections(run: Run, tables: Mapping[str, Any]) -> list[Section]:
    """Build the sections of a weights-only probe report."""
    rows, gains = _sort_and_shorten(tables["weights"]), tables.get("gains") or []
    full_table = _build_weights_table(
        rows, f"All {len(rows)} weight matrices. A dash means no error."
    )
    report_sections = [
        _build_heatmap_section(run, rows),
        Section("Lowest-SQNR layers", (build_lowest_sqnr_table(tables["weights"]),)),
        *build_sqnr_distribution_section(run, rows, key=WEIGHT_SQNR_KEY, floor_db=None),
        Section(
            "All weights",
            (describe_schemes(list_measured_schemes(rows, WEIGHT_SQNR_KEY)), full_table),
        ),
    ]
    return (
        [*report_sections, Section("Normalization gains", (_build_gains_table(gains),))]
        if gains
        else report_sections
    )


def build_lowest_sqnr_table(rows: Sequence[WeightRow]) -> SortableTable:
    """Build the table of the ten weights with the lowest int8 SQNR."""
    return _build_weights_table(_sort_and_shorten(rows)[:NUM_TOP_LAYERS], "Ranked by w8 SQNR.")


def _sort_and_shorten(rows: Sequence[WeightRow]) -> list[WeightRow]:
    """Sort weight rows by ascending SQNR and strip the ".weight" suffix from their names."""
    strip_suffix = make_suffix_stripper([row["name"] for row in rows], ".weight")
    return [row | {"name": strip_suffix(row["name"])} for row in sorted(rows, key=_sqnr_sort_key)]


def _sqnr_sort_key(row: WeightRow) -> float:
    value = row[WEIGHT_SQNR_KEY].get(RANKING_SCHEME)
    return float("inf") if value is None else float(value)


def _build_heatmap_section(run: Run, rows: Sequence[WeightRow]) -> Section:
    details = {row["name"]: _format_tooltip(row) for row in rows}
    blocks = []
    for scheme in [
        name
        for name in (RANKING_SCHEME, "w4-group")
        if name in list_measured_schemes(rows, WEIGHT_SQNR_KEY)
    ]:
        values = HeatmapValues(
            collect_sqnr_values(rows, WEIGHT_SQNR_KEY, scheme), SQNR_COLOR_SCALE, format_db, details
        )
        caption = f"Weight SQNR under {scheme}, in dB. Darker cells have more quantization error."
        file_name = f"{scheme.replace('-', '_')}_map"
        blocks.append(
            render_heatmap(
                run, file_name, sorted(details, key=natural_sort_key), values, caption=caption
            )
        )
    return Section("Weight SQNR by layer", tuple(blocks))


def _format_tooltip(row: WeightRow) -> str:
    return "\n".join(
        (
            row["name"],
            f"weight SQNR, dB: {format_sqnr_by_scheme(row, WEIGHT_SQNR_KEY)}",
            f"spectral norm {format_magnitude(row['spectral_norm'])}, max |w| "
            f"{format_magnitude(row['max_abs'])}; {row['features_out']} by {row['features_in']}",
        )
    )


def _build_weights_table(rows: Sequence[WeightRow], caption: str) -> SortableTable:
    specs: list[ColumnSpec] = [
        (Column("layer", short="lowest-SQNR layers"), cell_getter("name")),
        *(
            sqnr_column(scheme, WEIGHT_SQNR_KEY, short=scheme)
            for scheme in list_measured_schemes(rows, WEIGHT_SQNR_KEY)
        ),
        float_column("spectral norm", "spectral_norm", short="spectral norm"),
        float_column("max |w|", "max_abs"),
        integer_column("input features", "features_in"),
        integer_column("output features", "features_out"),
    ]
    return build_table(f"{caption} Weight SQNR by scheme, in dB.", rows, specs)


def _build_gains_table(rows: Sequence[GainRow]) -> SortableTable:
    return build_table(
        "Standard deviation of each normalization layer's gains.",
        rows,
        [
            (Column("normalization layer"), cell_getter("name")),
            float_column("gain std", "gain_std"),
            integer_column("features", "features"),
        ],
    )
