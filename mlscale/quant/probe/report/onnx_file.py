"""The answer, the terminal summary and the report sections for the layers of an ONNX file."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from mlscale.core.report.blocks import CodeSnippet, Column, Section, SortableTable
from mlscale.core.report.numbers import format_count, format_magnitude, format_percent
from mlscale.core.report.summary import StyledText, SummaryBlock, short_table
from mlscale.core.report.tables import Field, build_table
from mlscale.core.resources.allocations import format_bytes
from mlscale.core.system.safe_text import escape_control_chars
from mlscale.quant.formatting import sanitize_for_display
from mlscale.quant.probe.report.layers import NUM_MOST_SENSITIVE_LAYERS
from mlscale.quant.probe.report.schemes import ERROR_METRIC_LABELS, WORST_OUTPUT_CAPTION
from mlscale.quant.quantize.output_table import (
    PLAIN_INT8_LABEL,
    build_output_table,
    summarize_outputs,
)
from mlscale.quant.quantize.output_wording import describe_effects
from mlscale.quant.terminal import MIN_PREDICTIONS

COMMAND_CAPTION = "write the better model"
MAX_TABLE_WIDTH = 80


def ranks_onnx_layers(tables: Mapping[str, Any], protocol: Mapping[str, Any]) -> bool:
    """Return whether a result has the ranking of an ONNX file."""
    return "layers" in tables and protocol.get("checkpoint") == "onnx"


def answer_onnx_probe(tables: Mapping[str, Any], protocol: Mapping[str, Any]) -> tuple[str, str]:
    """Give the error of the export, its most sensitive layer, and the effect of `keep.json`."""
    plain, *others = tables["model"]
    output = protocol["output"]
    count = protocol["examples"]["model"]
    subjects = {"hidden states": "changes the outputs by", "scores": "changes the scores by"}
    first = (
        f"int8 {subjects.get(output, 'has a KL divergence of')} {_format_error(plain, output)} on "
        f"{format_count(count, 'example')}"
    )
    if "outputs" in plain:
        first = f"With int8 on {format_count(count, 'example')}, {describe_effects(plain)}"
    elif count < MIN_PREDICTIONS and plain["top1"] is not None:
        first += ", which are few"
    second = f"The most sensitive layer is {sanitize_for_display(tables['layers'][0]['name'], 160)}"
    second += _explain_omission(tables)
    for kept in others:
        layers = format_count(len(tables["advice"]["keep"]), "layer")
        effect = "does not lower the error"
        if kept["quantization_error"] < plain["quantization_error"]:
            extra = format_bytes(max(0, kept["bytes"] - plain["bytes"]))
            effect = f"lowers the error to {_format_error(kept, output)} and adds {extra}"
            if "outputs" in plain:  # the error is converted from that of the worst output
                gain = 1 - kept["quantization_error"] / plain["quantization_error"]
                effect = f"removes {format_percent(gain, 2)} of the error and adds {extra}"
        second += f"; keeping {layers} in float32 {effect}"
    return first, second


def _explain_omission(tables: Mapping[str, Any]) -> str:
    """Say why the most sensitive layer is not in `keep.json`, or return "" if it is."""
    top, *others = tables["layers"]
    budget = tables["advice"].get("budget_bytes")
    if top["keep"] or budget is None:
        return ""
    reason = "other layers remove more of the error for their size"
    if top["rank_score"] == 0:
        reason = "it causes no measurable error"
    elif all(row["keep"] for row in others):
        reason = "at least one layer stays in int8"
    elif top["extra_bytes"] > budget:
        reason = (
            f"it would add {format_bytes(top['extra_bytes'])}, and --keep-budget allows "
            f"{format_bytes(budget)}"
        )
    return f", which is not kept because {reason}"


def summarize_onnx_probe(
    tables: Mapping[str, Any], protocol: Mapping[str, Any]
) -> Iterator[SummaryBlock]:
    """Yield the exports, the most sensitive layers and the command that writes the model."""
    worst = tables["layers"][:NUM_MOST_SENSITIVE_LAYERS]
    for table in (_build_model_table(tables, protocol), _build_layer_table(worst, protocol)):
        yield from (replace(short_table(table), max_width=MAX_TABLE_WIDTH), table.caption, "")
    if blocks := list(summarize_outputs(tables["model"][0].get("outputs"), PLAIN_INT8_LABEL)):
        yield from (*blocks[1:], "")
    if command := protocol["quantize_command"]:
        yield f"{COMMAND_CAPTION}:"
        yield StyledText(escape_control_chars(command), wrap=False)


def build_onnx_sections(tables: Mapping[str, Any], protocol: Mapping[str, Any]) -> list[Section]:
    """Build the report sections on the exports and on all layers."""
    command = protocol["quantize_command"]
    snippet = CodeSnippet(caption=f"To {COMMAND_CAPTION}", text=command) if command else None
    return [
        Section("Exports", [_build_model_table(tables, protocol), snippet]),
        Section(
            "Outputs", [build_output_table(tables["model"][0].get("outputs"), PLAIN_INT8_LABEL)]
        ),
        Section("Layer sensitivity", [_build_layer_table(tables["layers"], protocol)]),
    ]


def _format_error(row: Mapping[str, Any], output: str) -> str:
    error = row["quantization_error"]
    if error is None:
        return "NaN"
    if output == "hidden states":
        return f"{format_percent(error**0.5, 2)} (RMS)"
    if output == "scores":
        return f"{format_magnitude(error**0.5, 2)} (RMS)"
    return f"{format_magnitude(error, 2)} nats"


def _make_error_field(protocol: Mapping[str, Any], key: str) -> Field:
    return Column(ERROR_METRIC_LABELS[protocol["output"]], "magnitude", 2, short="error"), key


def _build_model_table(tables: Mapping[str, Any], protocol: Mapping[str, Any]) -> SortableTable:
    fields: list[Field] = [
        (Column("export", short="export"), "scheme"),
        (Column("size (MB)", "magnitude", 3, short="MB"), lambda row: row["bytes"] / 1e6),
        _make_error_field(protocol, "quantization_error"),
        (Column("top-1 agreement", "percent", 1, short="top-1 (%)"), "top1"),
    ]
    examples = protocol["examples"]
    caption = (
        f"The error ({ERROR_METRIC_LABELS[protocol['output']]}) is measured on "
        f"{format_count(examples['model'], 'example')}, after calibration on "
        f"{examples['calibration']:,} more."
    )
    if len(tables["model"][0].get("outputs", ())) > 1:
        caption += WORST_OUTPUT_CAPTION
    return build_table(caption, tables["model"], fields, omit_empty_columns=True)


def _build_layer_table(
    rows: Sequence[Mapping[str, Any]], protocol: Mapping[str, Any]
) -> SortableTable:
    fields: list[Field] = [
        (Column("layer", "long", short="most sensitive layers"), "name"),
        (Column("scheme", short="scheme"), "scheme"),
        _make_error_field(protocol, "rank_score"),
        (Column("in keep.json", short="keep"), lambda row: "yes" if row["keep"] else ""),
        (Column("added by keeping (MB)", "magnitude", 3), lambda row: row["extra_bytes"] / 1e6),
    ]
    examples = format_count(protocol["examples"]["ranking"], "example")
    return build_table(f"Ranked by {protocol['ranking']}, on {examples}.", rows, fields)
