"""The wording of a task's result, which the answer, the terminal and the report share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mlscale.core.report.answers import (
    Difference,
    format_estimate,
    format_points,
    format_signed,
    format_signed_percent,
)
from mlscale.core.report.numbers import format_count, format_fixed, format_magnitude, format_percent
from mlscale.quant.quantize.tasks.metrics import MetricStyle, list_styled_rows
from mlscale.quant.terminal import MIN_PREDICTIONS

EXAMPLE_NOUNS = {"images": "image", "speech": "recording", "chat": "conversation"}


def format_value(row: Mapping[str, Any], style: MetricStyle, key: str) -> str:
    """Format the metric "before" or "after" quantization."""
    if row[key] is None:
        return "not finite"
    if row["measured"] == "cosine similarity" and style.higher_is_better:
        return format_fixed(row[key], 5)
    return format_percent(row[key]) if style.change == "points" else format_magnitude(row[key], 4)


def format_change(row: Mapping[str, Any], style: MetricStyle) -> str:
    """Format the change of a metric with its confidence interval."""
    if row["change"] is None:
        return "an amount that is not finite"
    if style.change == "points":
        return format_estimate(row["change"], row["ci95"], format_points, " points")
    show = format_signed_percent if style.change == "relative" else format_signed
    return format_estimate(row["change"], row["ci95"], show)


def describe_sample(table: Mapping[str, Any], row: Mapping[str, Any]) -> str:
    """Count the examples behind a metric, e.g. "200 task images"; "" for a single number."""
    if row["texts"] is None:
        return ""
    return format_count(row["texts"], f"task {EXAMPLE_NOUNS.get(table['kind'], 'example')}")


def describe_metric(table: Mapping[str, Any], row: Mapping[str, Any]) -> str:
    """Name a metric, with what it covers."""
    if table["kind"] == "chat" and row["measured"] == "perplexity":
        return "perplexity of the answers"
    if table["kind"] == "speech" and not table["source"]["usage"]["has_transcripts"]:
        return "word error rate against the original's transcripts"
    return str(row["measured"])


def describe_task(table: Mapping[str, Any]) -> str:
    """Say in one sentence how the main metric changes, and whether the examples can show that."""
    row, style = list_styled_rows(table)[0]
    before, after = (format_value(row, style, key) for key in ("before", "after"))
    sample = describe_sample(table, row)
    subject = f"On {sample}, the" if sample else "The task"
    if table["kind"] == "function":  # its name can be any word, such as "boxes"
        subject += " metric"
    text = (
        f"{subject} {describe_metric(table, row)} changes by {format_change(row, style)}, from "
        f"{before} to {after}"
    )
    if Difference("", row["change"], row["ci95"]).sign == 0:
        text += ", which is not significant"
    if table["kind"] == "function" and not sample:
        text += "; for a confidence interval, return one value per example"
    if sample and row["texts"] < MIN_PREDICTIONS:
        text += "; these are too few examples to rely on"
    return text
