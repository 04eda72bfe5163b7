"""Detect quantized models that are far worse than the original.

Shape letters: N positions; V vocabulary entries.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from torch import Tensor

from mlscale.quant.analysis.forward import ForwardOutput
from mlscale.quant.equivalence import MASKED_LOGIT_MAGNITUDE, relative_error
from mlscale.quant.formatting import sanitize_for_display
from mlscale.quant.quantize.rows import TaskTable
from mlscale.quant.quantize.tasks.metrics import list_styled_rows

SEVERE_KL_THRESHOLD = 0.3
"""Nats per position. If the original model is calibrated, perplexity rises by 35% at this KL."""
SEVERE_PERPLEXITY_INCREASE = 0.35
SEVERE_RELATIVE_ERROR = 0.5
"""Error of logits, hidden states or scores as a fraction of their spread (6 dB)."""
SEVERE_CHANGED_VALUES = 0.1
"""The fraction of an integer or boolean output."""
SEVERE_CHANGED_PREDICTIONS = 0.2
"""The fraction of a classifier's top classes, if `variation_error` is above the next value."""
MIN_HARMFUL_VARIATION = 0.2
VARIATION_PHRASE = "of the outputs' standard deviation between examples"
MAX_LOGIT_ERROR_POSITIONS = 256


def compute_logit_error(actual: ForwardOutput, expected: ForwardOutput) -> float | None:
    """Return the relative error of one example's centered LM logits, or None if there are none.

    Unlike KL divergence, this also detects a broken model whose predictions are nearly uniform.
    """
    if expected.kind != "words":
        return None
    logits = (
        replace(output, values=output.values[:1, :MAX_LOGIT_ERROR_POSITIONS]).get_example(0)
        for output in (actual, expected)
    )
    return relative_error(*map(_center_logits, logits))


def _center_logits(logits_NV: Tensor) -> Tensor:
    masked_NV = logits_NV <= -MASKED_LOGIT_MAGNITUDE
    mean_N1 = logits_NV.masked_fill(masked_NV, float("nan")).nanmean(dim=1, keepdim=True)
    return (logits_NV - mean_N1).masked_fill_(masked_NV, 0)


def find_severe_degradation(row: Mapping[str, Any], logit_error: float | None) -> list[str]:
    """Return one phrase for each metric that indicates severe degradation.

    Args:
        row: Comparison of the quantized model with the original.
        logit_error: Result of `compute_logit_error`.
    """
    findings: list[str] = []
    for output in row.get("outputs") or [row]:
        phrases = [text for severity, text in _iter_errors(output, logit_error) if severity >= 1]
        if len(phrases) > 1 and phrases[-1].endswith(VARIATION_PHRASE):
            phrases.pop()  # it adds nothing to the others
        prefix = f"{sanitize_for_display(output['name'], 160)}: " if "name" in output else ""
        findings += (prefix + text for text in phrases)
    return findings


def measure_severity(row: Mapping[str, Any]) -> float:
    """Return the amplitude of the worst error, as a multiple of that of a severe one."""
    outputs = row.get("outputs") or [row]
    values = [severity for output in outputs for severity, _ in _iter_errors(output, None)]
    return math.inf if any(map(math.isnan, values)) else max(values, default=0.0)


def _iter_errors(row: Mapping[str, Any], logit_error: float | None) -> Iterator[tuple[float, str]]:
    """Yield the severity and the description of each metric of one output."""
    if row.get("kind") == "labels":
        severity = row["quantization_error"] ** 0.5 / SEVERE_CHANGED_VALUES
        yield severity, f"{1 - row['top1']:.0%} of the values change"
        return
    if row["kl"] is not None:
        severity = (row["kl"] / SEVERE_KL_THRESHOLD) ** 0.5
        yield severity, f"KL divergence is {row['kl']:.2g} nats per position"
    if (increase := (row["perplexity_change"] or {}).get("value")) is not None:
        yield increase / SEVERE_PERPLEXITY_INCREASE, f"perplexity rises by {increase:.0%}"
    if logit_error is not None:
        yield logit_error / SEVERE_RELATIVE_ERROR, f"logits have {logit_error:.0%} relative error"
    if row["hidden_sqnr_db"] is not None:
        error = row["quantization_error"] ** 0.5
        yield error / SEVERE_RELATIVE_ERROR, f"hidden states have {error:.0%} relative error"
    if row["score_spread"]:
        fraction = row["score_error"] / row["score_spread"]
        text = f"the score error is {fraction:.0%} of the scores' standard deviation"
        yield fraction / SEVERE_RELATIVE_ERROR, text
    if (variation := row.get("variation_error")) is None:  # e.g. a language model
        return
    if row["top1"] is not None:
        # A tie can flip at any error, which matters if there are only a few predictions.
        changed = 1 - row["top1"]
        severity = min(changed / SEVERE_CHANGED_PREDICTIONS, variation / MIN_HARMFUL_VARIATION)
        yield severity, f"{changed:.0%} of the top predictions change"
    yield variation / SEVERE_RELATIVE_ERROR, f"the error is {variation:.0%} {VARIATION_PHRASE}"


def find_task_degradation(task: TaskTable) -> list[str]:
    """Return one phrase for each built-in task metric that indicates severe degradation."""
    findings = []
    for row, style in list_styled_rows(task):
        worsening = -row["change"] if style.higher_is_better else row["change"]
        if style.severe_change is None or worsening < style.severe_change:
            continue
        amounts = {
            "points": f"{100 * worsening:.0f} points",
            "relative": f"{worsening:.0%}",
            "absolute": f"{worsening:.2f}",
        }
        verb = "drops" if style.higher_is_better else "rises"
        findings.append(f"task {row['measured']} {verb} by {amounts[style.change]}")
    return findings
