"""Summarize the result tables of a recipe sweep in sentences.

A difference is reported as "higher" or "lower" only if its 95% confidence interval excludes zero.
"""

from __future__ import annotations

from collections.abc import Sequence

from mlscale.core.report.numbers import format_count, format_fixed, format_mean_with_ci
from mlscale.core.statistics.comparison import (
    BIASED_DIFFERENCE,
    MeanDifference,
    SeedSummary,
    Verdict,
    explain_missing_interval,
)
from mlscale.core.statistics.signs import get_interval_sign
from mlscale.quant.recipe.conditions import FACTOR_NAMES, format_factor_level
from mlscale.quant.recipe.quantities import METRIC_SPECS, OUTLIER_METRICS
from mlscale.quant.recipe.rows import ConditionRow, CorrelationRow, EffectRow

DEGRADATION_THRESHOLD = 0.01
"""Relative increase in validation loss that counts as degradation."""
SCHEME_LABELS = {"w8a8": "W8A8", "w4": "W4"}
"""Name of each scheme in the summary, and its key in the stored "verdict" table."""
DIRECTION_BY_SIGN = {1: "higher", -1: "lower", 0: "no significant difference"}


def summarize_findings(
    rows: Sequence[ConditionRow],
    effect_rows: Sequence[EffectRow],
    correlation_rows: Sequence[CorrelationRow],
) -> dict[str, str]:
    """Summarize the sweep's result tables in one or two sentences per topic."""
    trained = [row for row in rows if row["seeds"]]
    findings: dict[str, str] = {}
    if trained:
        for scheme, name in SCHEME_LABELS.items():
            findings[name] = _describe_degradation(trained, scheme, name)
        for factor, title in FACTOR_NAMES.items():
            findings[title] = " ".join(
                _describe_effect(row) for row in effect_rows if row["factor"] == factor
            )
        findings["largest activation"] = _describe_outlier_effects(effect_rows)
        findings["outliers"] = _describe_outliers(trained)
        findings["predictors"] = _describe_best_predictors(correlation_rows)
        findings["loss"] = _describe_loss_confound(correlation_rows)
    findings["diverged"] = _describe_diverged_runs(rows)
    return {topic: sentence for topic, sentence in findings.items() if sentence}


def format_estimate(summary: SeedSummary, metric: str, unit: str = "") -> str:
    """Format a metric's mean and confidence interval with the metric's precision."""
    return format_mean_with_ci(summary, METRIC_SPECS[metric].format, unit)


def _describe_degradation(rows: Sequence[ConditionRow], scheme: str, name: str) -> str:
    metric = f"{scheme}_change"
    measured = [row for row in rows if row[metric] is not None]
    if not measured:
        return f"{name} produced non-finite losses."
    worst = max(measured, key=lambda row: float(row[metric]["mean"]))
    best = min(measured, key=lambda row: float(row[metric]["mean"]))
    largest = f"{format_estimate(worst[metric], metric, '%')} ({worst['label']})"
    if worst[metric]["mean"] < DEGRADATION_THRESHOLD:
        num_inconclusive = sum(not _is_below_threshold(row[metric]) for row in rows)
        if num_inconclusive:
            return (
                f"Inconclusive: {name} raised the mean validation loss by at most {largest}, but a "
                f"rise of {100 * DEGRADATION_THRESHOLD:g}% is not ruled out in {num_inconclusive} "
                "of "
                f"{format_count(len(rows), 'condition')}."
            )
        return (
            f"Too small to show degradation: {name} raised the validation loss by at most "
            f"{largest}, less than {100 * DEGRADATION_THRESHOLD:g}%."
        )
    degraded = [row for row in measured if row[metric]["mean"] >= DEGRADATION_THRESHOLD]
    return (
        f"{name} raised the mean validation loss by {100 * DEGRADATION_THRESHOLD:g}% or more in "
        f"{len(degraded)} of {len(measured)} conditions. Largest increase: {largest}. Smallest: "
        f"{format_estimate(best[metric], metric, '%')} ({best['label']})."
    )


def _is_below_threshold(change: SeedSummary | None) -> bool:
    """Return whether the whole interval of a loss increase is below `DEGRADATION_THRESHOLD`."""
    return bool(change and change["ci95"] and change["ci95"][1] < DEGRADATION_THRESHOLD)


def _describe_direction(effect: MeanDifference, no_effect: float = 0.0) -> str:
    """Describe a difference, or with `no_effect` at 1, a ratio."""
    if effect.get("is_biased"):
        return BIASED_DIFFERENCE
    sign = get_interval_sign(effect["ci95"] and [bound - no_effect for bound in effect["ci95"]])
    if sign is not None:
        return DIRECTION_BY_SIGN[sign]
    reason = explain_missing_interval([value - no_effect for value in effect["values"]])
    return f"{reason} for a confidence interval" if reason == Verdict.TOO_FEW_SEEDS else reason


def _describe_effect(row: EffectRow) -> str:
    """Describe how one factor level changes the validation loss and the KL divergences."""
    parts = []
    for scheme, name in SCHEME_LABELS.items():
        metric = f"{scheme}_kl"
        effect = row[metric]
        if effect is not None:
            direction = _describe_direction(effect)
            parts.append(f"{name} {direction}, {format_estimate(effect, metric)}")
    if not parts:
        return ""
    pairs = format_count(row["pairs"], "pair")
    comparison = _format_comparison(row)
    loss = (
        f"change in validation loss {format_estimate(row['loss'], 'loss')}; " if row["loss"] else ""
    )
    text = f"{comparison} ({pairs}): {loss}change in KL divergence (1e-3 nats): {'; '.join(parts)}."
    return text[:1].upper() + text[1:] if text.split(" ", 1)[0].isalpha() else text


def _format_comparison(row: EffectRow) -> str:
    return (
        f"{format_factor_level(row['factor'], row['level'])} vs. "
        f"{format_factor_level(row['factor'], row['reference'])}"
    )


def _describe_outlier_effects(effect_rows: Sequence[EffectRow]) -> str:
    """Describe how each factor level changes the largest activation, whatever the int8 error."""
    parts = []
    for row in effect_rows:
        if (ratio := row.get("max_abs_ratio")) is not None:
            direction = _describe_direction(ratio, no_effect=1.0)
            parts.append(f"{_format_comparison(row)}: {direction}, {format_mean_with_ci(ratio)}")
    return f"Ratio of the largest activations for {'; '.join(parts)}." if parts else ""


def _describe_outliers(rows: Sequence[ConditionRow]) -> str:
    parts = []
    for name in ("features_6", "features_4_2", "features_4_sigma", "massive"):
        measured = [row for row in rows if row[name] is not None]
        largest = max(measured, key=lambda row: float(row[name]["mean"]), default=None)
        title = OUTLIER_LABELS[name]
        if largest is None or largest[name]["mean"] == 0:
            parts.append(f"{title}: none in any condition")
        else:
            mean = format_fixed(largest[name]["mean"], OUTLIER_METRICS[name].digits)
            parts.append(f"{title}: up to {mean} per model ({largest['label']})")
    return "; ".join(parts) + "."


OUTLIER_LABELS = {
    "features_6": "Outlier features at threshold 6.0",
    "features_4_2": "at threshold 4.2",
    "features_4_sigma": "more than 4 standard deviations above the mean",
    "massive": "massive activations",
}


def _describe_best_predictors(correlation_rows: Sequence[CorrelationRow]) -> str:
    parts = []
    for scheme, name in SCHEME_LABELS.items():
        kl_metric = f"{scheme}_kl"
        candidates = [
            row
            for row in correlation_rows
            if row["error_metric"] == kl_metric and row["metric"] != "loss"
        ]
        if candidates:
            best = max(candidates, key=lambda row: abs(float(row["mean"])))
            title = METRIC_SPECS[best["metric"]].title.partition(",")[0]
            parts.append(f"for {name}, {title} {format_mean_with_ci(best)}")
    if not parts:
        return ""
    return (
        f"Metric with the strongest rank correlation with KL divergence: {'; '.join(parts)}. "
        "Selecting the largest of several correlations overestimates it."
    )


def _describe_loss_confound(correlation_rows: Sequence[CorrelationRow]) -> str:
    """Warn if quantization error correlates with validation loss, which confounds the effects."""
    parts = [
        f"for {SCHEME_LABELS[row['error_metric'].removesuffix('_kl')]} {format_mean_with_ci(row)}"
        for row in correlation_rows
        if row["metric"] == "loss" and get_interval_sign(row["ci95"]) == -1
    ]
    if not parts:
        return ""
    return (
        "Models with a higher validation loss had a lower KL divergence (rank correlation "
        f"{'; '.join(parts)}), so a recipe's effect on quantization error is confounded with how "
        "well it trains."
    )


def _describe_diverged_runs(rows: Sequence[ConditionRow]) -> str:
    parts = []
    for row in rows:
        if row["diverged"]:
            num_seeds = len(row["diverged"]) + len(row["seeds"]) + len(row["unfinished"])
            parts.append(f"{row['label']} in {len(row['diverged'])} of {num_seeds} seeds")
    if not parts:
        return ""
    return (
        f"Training diverged: {'; '.join(parts)}. The means exclude these runs, which favors those "
        "conditions."
    )
