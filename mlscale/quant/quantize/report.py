"""The HTML report of `mlscale quant quantize`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mlscale.core.report.blocks import Column, KeyValueList, Section, SortableTable
from mlscale.core.report.page import write_page
from mlscale.core.report.tables import Field, build_table
from mlscale.core.resources.allocations import format_bytes
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.quant.formatting import format_name_list
from mlscale.quant.quantize.choice_wording import summarize_scheme_choice
from mlscale.quant.quantize.gguf.report import build_gguf_sections
from mlscale.quant.quantize.output_table import build_output_table
from mlscale.quant.quantize.tasks import wording
from mlscale.quant.quantize.tasks.metrics import list_styled_rows
from mlscale.quant.quantize.terminal import (
    describe_output_error,
    summarize_export,
    summarize_float_layers,
    summarize_speed,
)
from mlscale.quant.terminal import describe_compared_examples


def write_report(run: Run, result: Result) -> None:
    """Write `report.html` with the task's metrics, the size, the error, the loaders and layers."""
    tables = result.tables
    findings = enumerate(tables["severe_degradation"] or (), 1)
    facts = KeyValueList({f"Finding {number}": text for number, text in findings})
    sections = [Section("Severe degradation", [facts])]
    if tables["task"]:
        sections.append(Section("Task", [_build_task_table(tables["task"])], keep_empty=True))
    if tables["gguf"] is not None:
        sections += build_gguf_sections(run, result)
    else:
        sections.append(Section("Model", [KeyValueList(_describe_model(result))]))
        outputs = (tables["model"] or {}).get("outputs")
        sections.append(Section("Outputs", [build_output_table(outputs)]))
        sections.append(Section("Layers", [_build_layer_table(tables)], keep_empty=True))
    subject = "GGUF quantization" if result.protocol["format"] == "gguf" else "Quantization"
    write_page(run, result, f"{subject} of {result.protocol['model']}", sections)


def _build_task_table(table: Mapping[str, Any]) -> SortableTable:
    rows = [
        {
            "metric": wording.describe_metric(table, row),
            "original": wording.format_value(row, style, "before"),
            "quantized": wording.format_value(row, style, "after"),
            "change": wording.format_change(row, style),
            "examples": "" if row["texts"] is None else f"{row['texts']:,}",
        }
        for row, style in list_styled_rows(table)
    ]
    names = ("metric", "original", "quantized", "change", "examples")
    caption = f"Both models on {table['source']['name']}. Intervals are paired by example."
    return build_table(caption, rows, [(Column(name), name) for name in names])


def _describe_model(result: Result) -> dict[str, str]:
    tables = result.tables
    protocol = result.protocol
    size, original = (
        format_bytes(int(result.metrics[name].value or 0))
        for name in ("output_bytes", "original_bytes")
    )
    facts = {
        "Size": f"{size}, from {original}",
        "Scheme and format": f"{protocol['scheme']}, {protocol['format']}",
        "Bits per weight": f"{result.metrics['bits_per_weight'].value:.2f}",
    }
    if tables["scheme_choice"] and (
        lines := list(summarize_scheme_choice(tables["scheme_choice"]))
    ):
        facts["Choice of scheme"] = "; ".join(lines)
    if tables["onnx"]:
        facts["Float32 weights"] = "; ".join(summarize_float_layers(tables["onnx"])) or "no layer"
    elif kept := [*tables["kept"], *tables["heads"]]:
        facts["Kept in 16 bits"] = format_name_list(kept, 20)
    if tables["model"] is not None:
        examples = describe_compared_examples(protocol["compared_on"])
        facts[f"Error on {examples}"] = describe_output_error(tables["model"])
    if tables["task"] and tables["task"]["output_error"]:
        facts["Error on the task's examples"] = describe_output_error(
            tables["task"]["output_error"]
        )
    if tables["speed"]:
        heading, *lines = summarize_speed(tables["speed"])
        facts["Speed"] = f"{heading} {'; '.join(line.strip() for line in lines)}"
    facts["Export"] = "; ".join(summarize_export(protocol, tables)).replace(":; ", ":")
    return facts


def _build_layer_table(tables: Mapping[str, Any]) -> SortableTable:
    fields: list[Field] = [
        (Column("layer", "long"), "name"),
        (Column("scheme"), lambda row: row["scheme"] or ""),
        (Column("inputs", "number", 0), "features_in"),
        (Column("outputs", "number", 0), "features_out"),
        (Column("size (MB)", "magnitude", 3), lambda row: row["num_bytes"] / 1e6),
        (Column("weight SQNR (dB)", "number", 1), "weight_sqnr_db"),
    ]
    caption = "The quantized layers, starting with the lowest weight SQNR."
    return build_table(caption, tables["layers"], fields)
