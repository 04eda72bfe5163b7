"""Terminal summaries of `mlscale quant probe`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from mlscale.core.report.numbers import (
    format_compact,
    format_count,
    format_magnitude,
    format_percent,
)
from mlscale.core.report.summary import (
    Document,
    StyledText,
    SummaryBlock,
    short_table,
    to_plain_text,
)
from mlscale.core.system.safe_text import escape_control_chars
from mlscale.quant.formatting import format_name_list
from mlscale.quant.probe.report.layers import build_sensitive_layers_table
from mlscale.quant.probe.report.onnx_file import ranks_onnx_layers, summarize_onnx_probe
from mlscale.quant.probe.report.recommendation import (
    build_recommendation_table,
    describe_export_command,
    describe_recommendation,
)
from mlscale.quant.probe.report.schemes import build_end_to_end_table, describe_excluded_weights
from mlscale.quant.probe.report.weights import (
    FACTORY_CAPTION,
    NOT_MEASURED_STATEMENT,
    build_lowest_sqnr_table,
)
from mlscale.quant.quantize.output_table import PLAIN_INT8_LABEL, summarize_outputs
from mlscale.quant.terminal import (
    MAX_LISTED_NAMES,
    TOKEN_KIND_PREFIXES,
    describe_examples,
    summarize_experts,
    summarize_identification,
)

MAX_LAYER_TABLE_WIDTH = 80
UNNAMED_DATA_KINDS = ("random", "sampled", "tones", "batches")
"""Kinds of data whose description already states their source."""


def summarize_probe(document: Document) -> Iterator[SummaryBlock]:
    """Summarize a probe result: coverage, quantization error, sensitive layers and remedies."""
    tables = document["tables"]
    if ranks_onnx_layers(tables, document["protocol"]):
        yield from summarize_onnx_probe(tables, document["protocol"])
    elif "layers" in tables:
        yield from _summarize_coverage(document)
        yield from _summarize_end_to_end_error(document)
        yield from _summarize_sensitive_layers(document)
        yield from _summarize_outliers(tables)
        yield from _summarize_advice(document)
        if "recommendation" in tables:
            yield from _summarize_recommendation(tables, document["protocol"])
    elif "weights" in tables:
        yield from _summarize_weights(document)


def _summarize_coverage(document: Document) -> Iterator[SummaryBlock]:
    coverage = document["tables"]["coverage"]
    protocol = document["protocol"]
    weights = coverage["covered_weights"] + coverage["missed_weights"]
    excluded = ", ".join(
        f"{reason} {format_compact(size)}" for reason, size in coverage["excluded"].items()
    )
    layers = format_count(coverage["linears"], "linear layer")
    yield (
        f"{protocol['model']}: {layers}, {to_plain_text(format_percent(coverage['share']))} of "
        f"{format_compact(weights)} matmul weights covered"
    )
    if excluded:
        yield f"{describe_excluded_weights(document['tables'])}: {excluded}"
    yield from summarize_identification(protocol)
    tokens = protocol["tokens"]
    calibration_data = describe_examples(
        tokens["kind"], tokens["num_tokens"], tokens["num_sequences"]
    )
    if tokens["kind"] == "batches":
        calibration_data = (
            f"{format_count(tokens['num_sequences'], 'example')} from --model-factory"
        )
    if tokens["kind"] in TOKEN_KIND_PREFIXES:
        calibration_data += (
            f" in {format_count(tokens['num_sequences'], 'sequence')} of {tokens['seq_len']}"
        )
    if tokens["kind"] not in UNNAMED_DATA_KINDS:
        calibration_data += f": {protocol['text']['name']}"
    yield calibration_data
    yield from summarize_experts(coverage.get("experts"))
    yield ""


def _summarize_end_to_end_error(document: Document) -> Iterator[SummaryBlock]:
    table = build_end_to_end_table(document["tables"])
    yield short_table(table)
    yield to_plain_text(table.caption)
    yield ""


def _summarize_sensitive_layers(document: Document) -> Iterator[SummaryBlock]:
    tables = document["tables"]
    protocol = document["protocol"]
    table = build_sensitive_layers_table(tables["layers"], protocol)
    yield replace(short_table(table), max_width=MAX_LAYER_TABLE_WIDTH)
    yield f"ranked by {protocol['ranking']}"
    if warning := protocol.get("ranking_warning"):
        yield StyledText(f"WARNING: {warning}", "bold red")
    yield "dB: output SQNR (- if lossless); error: with only that layer quantized"
    additivity = tables["additivity"]
    if additivity:
        yield (
            f"measured error: {_format_number(additivity['sum_over_layers'])} summed over layers, "
            f"{_format_number(additivity['together'])} with all layers quantized"
        )
        yield f"rank correlation with the ranking: {_format_number(additivity['rank_correlation'])}"
    yield ""


def _summarize_outliers(tables: dict[str, Any]) -> Iterator[SummaryBlock]:
    rows = [row for row in tables["outliers"] if row["sites"]]
    if not rows:
        yield "outlier features: not measured (no linear layer follows a normalization layer)"
    for row in rows:
        features = [str(outlier["feature"]) for outlier in row["pooled"]]
        rule = f"x > {row['rule']}" if row["rule"].startswith("mean") else f"|x| >= {row['rule']}"
        yield (
            f"outlier features, {rule}: {len(features)}"
            + (f" ({format_name_list(features, MAX_LISTED_NAMES)})" if features else "")
        )
    massive = tables["massive"]
    if massive:
        largest = max(massive, key=lambda row: abs(row["value"]))
        features = list(dict.fromkeys(str(row["feature"]) for row in massive))
        sites = len({row["site"] for row in massive})
        noun = "features" if len(features) > 1 else "feature"
        yield (
            f"massive activations: {noun} "
            f"{format_name_list(features, MAX_LISTED_NAMES)} "
            f"in {format_count(sites, 'block')}, up to {abs(largest['value']):,.0f} "
            f"({largest['times_median']:,.0f}x median)"
        )
    else:
        yield "massive activations: none"
    yield ""


def _summarize_advice(document: Document) -> Iterator[SummaryBlock]:
    advice = document["tables"]["advice"]
    threshold_db = document["config"]["min_sqnr_db"]
    counts = ", ".join(f"{name} {count}" for name, count in sorted(advice["remedies"].items()))
    if threshold_db is not None:
        yield f"remedies to reach {threshold_db:g} dB SQNR: {counts}"
    keep = advice["keep"]
    if advice["target"] is not None:
        verb = "brings" if advice["is_below"] else "does not bring"
        yield (
            f"keeping {format_count(len(keep), 'layer')} in 16-bit {verb} the error below "
            f"{advice['target']:g}: "
            f"measured {_format_number(advice['quantization_error'])}"
        )
    elif keep and "recommendation" not in document["tables"]:  # otherwise, that table names them
        yield f"keep in 16-bit precision: {format_name_list(keep, MAX_LISTED_NAMES)}"
    if document["artifacts"]:
        yield "bitsandbytes, torchao and llm-compressor settings: advice/ in the run directory"


def _summarize_recommendation(
    tables: dict[str, Any], protocol: dict[str, Any]
) -> Iterator[SummaryBlock]:
    styles = {"recommendation": "bold", "WARNING": "bold red"}
    yield ""
    for label, text in describe_recommendation(tables, protocol).items():
        yield StyledText(to_plain_text(f"{label}: {text}"), styles.get(label, ""))
    table = build_recommendation_table(tables["recommendation"], protocol)
    yield from ("", short_table(table), table.caption)
    yield from summarize_outputs(tables["recommendation"].get("outputs"), PLAIN_INT8_LABEL)
    yield from summarize_export_commands(tables, protocol)


def summarize_export_commands(
    tables: dict[str, Any], protocol: dict[str, Any]
) -> Iterator[SummaryBlock]:
    """Yield the commands that write the probed models."""
    for name, command in protocol.get("scheme_commands", {}).items():
        yield from ("", f"write the model as {name}:")
        yield StyledText(escape_control_chars(command), wrap=False)
    if command := protocol["quantize_command"]:
        yield from ("", f"{describe_export_command(tables['recommendation'])}:")
        yield StyledText(escape_control_chars(command), wrap=False)


def _summarize_weights(document: Document) -> Iterator[SummaryBlock]:
    rows = document["tables"]["weights"]
    total = sum(row["features_in"] * row["features_out"] for row in rows)
    layers = format_count(len(rows), "linear layer")
    yield StyledText(NOT_MEASURED_STATEMENT, "bold")
    yield f"weights only: {layers}, {format_compact(total)} weights"
    yield document["protocol"]["weights_only"]
    yield ""
    yield replace(short_table(build_lowest_sqnr_table(rows)), max_width=MAX_LAYER_TABLE_WIDTH)
    yield "weight SQNR in dB (- if lossless); activations were not measured"
    if template := document["protocol"].get("factory_template"):
        yield from ("", f"{FACTORY_CAPTION}:", "")
        yield from (StyledText(line, wrap=False) for line in template.splitlines())


def _format_number(value: float | None) -> str:
    return to_plain_text(format_magnitude(value, 2))
