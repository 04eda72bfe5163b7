"""Describe how a model's outputs change, for the probe, the export and `quant diff`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from mlscale.core.report.answers import format_estimate, format_names, format_signed_percent
from mlscale.core.report.blocks import Column, SortableTable
from mlscale.core.report.numbers import format_fixed, format_magnitude, format_percent
from mlscale.core.report.summary import SummaryBlock, short_table
from mlscale.core.report.tables import Field, build_table
from mlscale.quant.formatting import format_name_list, sanitize_for_display

PLAIN_INT8_LABEL = "The error of plain int8"
MAX_PRINTED_OUTPUTS = 8
MAX_TABLE_WIDTH = 80


def describe_effects(row: Mapping[str, Any]) -> str:
    """Return a clause on the change in the outputs, or in the worst one of several."""
    outputs = row.get("outputs")
    if not outputs:
        text = format_names(_list_effects(row, "the outputs have"))
        is_equal = row["quantization_error"] == 0
        return text or ("no output changes" if is_equal else "the outputs have no finite SQNR")
    worst = outputs[0]
    name = sanitize_for_display(worst["name"], 160)
    subject = f"the {'worst ' if len(outputs) > 1 else ''}output is {name}"
    effects = format_names(_list_effects(worst, "it has")) or "it is NaN or infinite"
    text = f"{subject}: {effects}" if worst["quantization_error"] != 0 else "no output changes"
    if names := row.get("reshaped_outputs"):
        text += f", but the shape of {format_name_list(names)} changes"
    return text


def _list_effects(row: Mapping[str, Any], subject: str) -> list[str]:
    effects = []
    if row["top1"] is not None:
        changed = "none" if row["top1"] == 1 else format_percent(1 - row["top1"], 2)
        noun = "its values" if row.get("kind") == "labels" else "the top predictions"
        effects.append(f"{changed} of {noun} change")
    perplexity = row["perplexity_change"]
    if perplexity and perplexity["value"] is not None:
        change = format_estimate(perplexity["value"], perplexity["ci95"], format_signed_percent)
        effects.append(f"the perplexity changes by {change}")
    if row["box_error"] is not None:
        effects.append(f"the box error is {format_percent(row['box_error'], 2)} of the image size")
    if row["score_error"] is not None:
        effects.append(f"the scores have an RMSE of {format_magnitude(row['score_error'], 2)}")
    if row["hidden_sqnr_db"] is not None:
        sqnr = format_fixed(row["hidden_sqnr_db"], 1)
        effects.append(f"{subject} a signal-to-noise ratio (SQNR) of {sqnr} dB")
    if row["kl"] is not None and row["top1"] is None:
        effects.append("no object is detected")
    return effects


def build_output_table(
    outputs: Sequence[Mapping[str, Any]] | None, label: str = "The error"
) -> SortableTable | None:
    """Build the table of the error of each output, or return None if there is only one."""
    if not outputs or len(outputs) == 1:
        return None
    fields: list[Field] = [
        (Column("output", "long", short="output"), "name"),
        (
            Column("changed predictions or values, %", "percent", 1, short="changed, %"),
            lambda row: None if row["top1"] is None else 1 - row["top1"],
        ),
        (Column("KL, nats", "magnitude", 2, short="KL, nats"), "kl"),
        (Column("SQNR, dB", "number", 1, short="SQNR, dB"), "hidden_sqnr_db"),
        (Column("score RMSE", "magnitude", 2, short="RMSE"), "score_error"),
        (
            Column("RMSE, % of the standard deviation", "percent", 1, short="RMSE, % of std"),
            "variation_error",
        ),
    ]
    caption = f"{label} by output, starting with the worst."
    return build_table(caption, outputs, fields, omit_empty_columns=True)


def summarize_outputs(
    outputs: Sequence[Mapping[str, Any]] | None, label: str = "The error"
) -> Iterator[SummaryBlock]:
    """Yield the table of the worst outputs, if there are several."""
    if outputs and (table := build_output_table(outputs[:MAX_PRINTED_OUTPUTS], label)):
        yield from ("", replace(short_table(table), max_width=MAX_TABLE_WIDTH), table.caption)
        if len(outputs) > MAX_PRINTED_OUTPUTS:
            yield f"--json has all {len(outputs):,} rows."
