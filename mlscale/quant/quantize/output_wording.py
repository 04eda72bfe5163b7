"""Describe how a model's outputs change, for the probe, the export and `quant diff`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mlscale.core.report.answers import format_estimate, format_names, format_signed_percent
from mlscale.core.report.numbers import format_fixed, format_magnitude, format_percent
from mlscale.quant.formatting import format_name_list, sanitize_for_display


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
