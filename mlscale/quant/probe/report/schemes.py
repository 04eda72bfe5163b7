"""Report sections on quantization schemes: descriptions, end-to-end error and layer SQNR."""

from __future__ import annotations

import functools
import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from mlscale.core.report.blocks import (
    Cell,
    Column,
    KeyValueList,
    MetricCard,
    Section,
    SortableTable,
)
from mlscale.core.report.figures import build_figure_block
from mlscale.core.report.numbers import (
    format_fixed,
    format_interval,
    format_magnitude,
    format_percent,
)
from mlscale.core.report.tables import Field, Row, build_table
from mlscale.core.runs.results import Metric
from mlscale.core.runs.run import Run
from mlscale.quant.analysis.rows import LayerRow, SchemeErrorRow
from mlscale.quant.probe.report.figures import (
    get_scheme_figure_height,
    plot_end_to_end_error,
    plot_sqnr_by_scheme,
    select_metric_panels,
)
from mlscale.quant.schemes.declarations import PRIMARY_SCHEME, REMEDIES, REMEDY_SCHEMES, SCHEMES

MIN_WHOLE_MODEL_FRACTION = 0.99
"""Below this coverage, a figure or a verdict names the part of the model to which it applies."""
REMEDY_DESCRIPTIONS = {
    "none": f"quantize the layer with plain {PRIMARY_SCHEME}",
    **{name: REMEDIES[name].advice for name in REMEDY_SCHEMES},
    "keep": "keep the layer in 16-bit precision",
}
SQNR_STATISTICS: dict[str, Callable[[Sequence[float]], float]] = {
    "min": min,
    "median": statistics.median,
    "mean": statistics.fmean,
    "max": max,
}
ERROR_METRIC_LABELS = {
    "words": "KL, nats per position",
    "classes": "KL, nats",
    "scores": "mean squared error of scores",
    "hidden states": "relative squared error of hidden states",
    "labels": "squared fraction of changed values",
}
WORST_OUTPUT_CAPTION = (
    " The error is that of the worst output, converted to the metric of the main one."
)


def list_measured_schemes(rows: Sequence[Mapping[str, Any]], key: str = "sqnr_db") -> list[str]:
    """Return the schemes that appear in the rows, in order of first appearance."""
    return list(dict.fromkeys(scheme for row in rows for scheme in row[key]))


def describe_schemes(schemes: Sequence[str]) -> KeyValueList:
    """Return a report block that describes each quantization scheme."""
    return KeyValueList({name: SCHEMES[name].description for name in schemes if name in SCHEMES})


def format_db(value: float | None) -> str:
    """Format a decibel value with one decimal and no unit."""
    return format_fixed(value, 1)


def make_sqnr_field(scheme: str, key: str, description: str = "", short: str = "") -> Field:
    """Return the table field for the SQNR of one scheme, read from `row[key][scheme]`."""
    return Column(f"{scheme}, dB", "number", 1, description, short), (key, scheme)


def has_predicted_ranking(protocol: Mapping[str, Any]) -> bool:
    """Return whether layers are ranked by predicted error rather than by SQNR."""
    return bool(protocol.get("ranking") == protocol.get("ranking_predicted"))


def format_sqnr_by_scheme(row: Mapping[str, Any], key: str = "sqnr_db") -> str:
    """Format a layer's SQNR under every scheme on one line."""
    return ", ".join(f"{name} {format_db(value)}" for name, value in row[key].items())


def format_layer_tooltip(row: LayerRow, *, num_rows: int, protocol: Mapping[str, Any]) -> str:
    """Format a layer's statistics as a multiline heatmap tooltip."""
    lines = [str(row["name"])]
    if row["sqnr_db"]:
        lines.append(f"SQNR, dB: {format_sqnr_by_scheme(row)}")
        lines.append(
            f"crest factor {format_magnitude(row['crest'])} (predicts "
            f"{format_db(row['predicted_a8_db'])} dB under a8), "
            f"kurtosis {format_magnitude(row['kurtosis'])}, max |x| "
            f"{format_magnitude(row['max_abs'])}"
        )
    else:
        lines.append("not called on the calibration data")
    predicted = (
        f", predicted error {format_magnitude(row['rank_score'])}"
        if has_predicted_ranking(protocol)
        else ""
    )
    advice = "keep in 16-bit precision" if row["keep"] else f"remedy: {row['remedy']}"
    lines.append(f"rank {row['rank']} of {num_rows}{predicted}; {advice}")
    if row["fed_by"]:
        lines.append(f"input from {row['fed_by']}")
    return "\n".join(lines)


METRIC_CARDS: dict[str, tuple[str, Callable[[float | None], str], str]] = {
    "kl": ("KL divergence", format_magnitude, "nats per position"),
    "top1": ("top-1 agreement", format_percent, "of positions"),
    "perplexity_change": ("perplexity change", format_percent, ""),
    "score_error": ("score RMSE", format_magnitude, ""),
    "hidden_sqnr": ("hidden-state SQNR", format_db, "dB"),
    "mean_sqnr": ("mean layer SQNR", format_db, "dB"),
    "worst_sqnr": ("lowest layer SQNR", format_db, "dB"),
    "coverage": ("weights covered", format_percent, ""),
    "worst_weight_sqnr": ("lowest weight SQNR, w8", format_db, "dB"),
}
ERROR_METRICS = ("kl", "perplexity_change", "score_error")
PER_LAYER_METRICS = ("mean_sqnr", "worst_sqnr", "worst_weight_sqnr")


def build_metric_cards(metrics: Mapping[str, Metric], scheme: str) -> tuple[MetricCard, ...]:
    """Build the headline metric cards of the probe report."""
    return tuple(
        _build_metric_card(name, metrics[name], scheme) for name in METRIC_CARDS if name in metrics
    )


def _build_metric_card(name: str, metric: Metric, scheme: str) -> MetricCard:
    title, format_value, unit = METRIC_CARDS[name]
    omit_scheme = name in ("coverage", "worst_weight_sqnr")
    sample_unit = "layers" if name in PER_LAYER_METRICS else "examples"
    return MetricCard(
        name=title if omit_scheme or not scheme else f"{title}, {scheme}",
        value=format_value(metric.value),
        interval=format_interval(metric.ci95, format_value),
        n="" if name == "coverage" else f"{metric.n} {sample_unit}",
        unit=unit,
        lower_is_better=name in ERROR_METRICS,
    )


def build_end_to_end_section(
    run: Run, tables: Mapping[str, Any], schemes: Sequence[str]
) -> list[Section]:
    """Build the section on each scheme's end-to-end quantization error."""
    rows: Sequence[SchemeErrorRow] = tables.get("model") or []
    if not rows:
        return []
    figure = None
    if select_metric_panels(rows):
        caption = "Error under each scheme, relative to the unquantized model."
        if any(row["kl_ci95"] for row in rows):
            caption += " Lines show 95% t-intervals over sequences."
        figure = build_figure_block(
            run,
            "end_to_end_error_by_scheme",
            functools.partial(plot_end_to_end_error, rows=rows),
            caption=caption,
            alt="Quantization error by scheme",
            height_in=get_scheme_figure_height(len(rows)),
        )
    blocks = (figure, build_end_to_end_table(tables), describe_schemes(schemes))
    return [Section("End-to-end quantization error", blocks, "the_whole_model")]


def describe_excluded_weights(tables: Mapping[str, Any]) -> str:
    """Return the label of the weights outside the measured layers, which an export may round."""
    are_rounded = (tables.get("recommendation") or {}).get("weight_only")
    return "not measured per layer" if are_rounded else "not quantized"


def _describe_simulated_part(tables: Mapping[str, Any]) -> str:
    coverage = tables["coverage"]["share"]
    caption = "End-to-end error with all linear layers quantized."
    if coverage < MIN_WHOLE_MODEL_FRACTION:
        caption = (
            "End-to-end error with only the measured layers quantized: "
            f"{format_percent(coverage)} of the matmul weights."
        )
    if "recommendation" in tables and not tables["recommendation"]["compares_schemes"]:
        caption += " The export treats some layers differently; the recommendation has its error."
    return caption


def build_end_to_end_table(tables: Mapping[str, Any]) -> SortableTable:
    """Build the table of end-to-end error by scheme, omitting metrics without values."""
    rows: Sequence[SchemeErrorRow] = tables["model"]
    baseline_perplexity = next(
        (row["unquantized_perplexity"] for row in rows if row["unquantized_perplexity"]), None
    )
    caption = _describe_simulated_part(tables)
    if baseline_perplexity is not None:
        caption += (
            f" Perplexity of the unquantized model: {format_magnitude(baseline_perplexity, 4)}."
        )
    if len(rows[0].get("outputs", ())) > 1:
        caption += " Each metric is that of its worst output."
    spread = rows[0].get("score_spread")
    if spread is not None:
        caption += f" Standard deviation of the unquantized scores: {format_magnitude(spread)}."
    return build_table(caption, rows, _END_TO_END_FIELDS, omit_empty_columns=True)


def _format_perplexity_change_ci(row: SchemeErrorRow) -> Cell:
    change = row["perplexity_change"]
    return None if change is None else format_interval(change["ci95"], format_percent, 100)


_END_TO_END_FIELDS: list[Field] = [
    (Column("scheme", short="scheme"), "scheme"),
    (Column("KL, nats per position", "magnitude", 3, short="KL, nats"), "kl"),
    (Column("KL, 95% CI"), lambda row: format_interval(row["kl_ci95"], format_magnitude)),
    (Column("top-1 agreement, %", "percent", 1, "fraction of positions", "top-1, %"), "top1"),
    (Column("perplexity", "magnitude", 4), "perplexity"),
    (
        Column("perplexity change, %", "percent", 2, "paired by token", "perplexity change, %"),
        ("perplexity_change", "value"),
    ),
    (Column("perplexity change, 95% CI", short="95% CI"), _format_perplexity_change_ci),
    (Column("score RMSE", "magnitude", 3, short="score RMSE"), "score_error"),
    (Column("bounding-box error, %", "percent", 2, "mean, relative to image size"), "box_error"),
    (Column("hidden-state SQNR, dB", "number", 1, short="hidden SQNR, dB"), "hidden_sqnr_db"),
    (Column("hidden-state cosine similarity", "number", 4, short="cosine"), "hidden_cosine"),
    (
        Column(
            "RMSE, % of the standard deviation",
            "percent",
            1,
            "relative to the outputs' variation between examples",
            "RMSE, % of std",
        ),
        "variation_error",
    ),
]


def build_sqnr_distribution_section(
    run: Run, rows: Sequence[Mapping[str, Any]], *, key: str, min_sqnr_db: float | None
) -> list[Section]:
    """Build the section on the distribution of layer SQNR under each scheme."""
    schemes = list_measured_schemes(rows, key)
    if not schemes:
        return []
    caption = (
        "SQNR of each layer under each scheme. Each point is a layer, and ticks mark the medians."
    )
    if min_sqnr_db is not None:
        caption += f" Layers below the dashed line ({min_sqnr_db:g} dB) need a remedy."
    figure = build_figure_block(
        run,
        "layer_sqnr_by_scheme",
        functools.partial(
            plot_sqnr_by_scheme, rows=rows, schemes=schemes, key=key, min_sqnr_db=min_sqnr_db
        ),
        caption=caption,
        alt="Layer SQNR by scheme",
        height_in=get_scheme_figure_height(len(schemes)),
    )
    fields: list[Field] = [
        (Column("scheme"), "scheme"),
        *((Column(name, "number", 1), name) for name in SQNR_STATISTICS),
        (Column("layers", "number", 0), "num_layers"),
    ]
    summaries = [_summarize_scheme(rows, scheme, key) for scheme in schemes]
    table = build_table("SQNR statistics across layers, in dB.", summaries, fields)
    return [Section("SQNR by scheme", [figure, table], "schemes")]


def _summarize_scheme(rows: Sequence[Row], scheme: str, key: str) -> Row:
    values = [value for row in rows if (value := row[key].get(scheme)) is not None]
    summary = {name: compute(values) for name, compute in SQNR_STATISTICS.items()} if values else {}
    return {"scheme": scheme, "num_layers": len(values), **summary}
