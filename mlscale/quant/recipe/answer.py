"""The answers of `mlscale quant recipe` and of its plan."""

from __future__ import annotations

from collections.abc import Sequence

from mlscale.core.report.answers import (
    Difference,
    describe_differences,
    describe_exclusions,
    format_mean,
    format_signed_percent,
    get_metric_values,
    join_sentences,
)
from mlscale.core.report.numbers import format_compact, format_count, format_magnitude
from mlscale.core.report.summary import Document
from mlscale.core.statistics.signs import get_interval_sign
from mlscale.quant.recipe.conditions import format_factor_level
from mlscale.quant.recipe.rows import ConditionRow


def answer_recipe(document: Document) -> str:
    """Say how much int8 raises the loss, and which training settings change its error."""
    tables = document["tables"]
    rows = tables["conditions"]
    trained = [row for row in rows if row["seeds"]]
    if not trained:
        return "Every training run diverged, so no recipe was evaluated."
    exclusions = describe_exclusions(
        row["short_label"] for row in rows if row["diverged"] or row["unfinished"]
    )
    differences = [
        Difference.from_summary(format_factor_level(row["factor"], row["level"]), row["w8a8_kl"])
        for row in tables["effects"]
        if row["w8a8_kl"]
    ]
    effects = describe_differences(
        "W8A8 KL divergence", "the control's settings", differences, unit=" nats"
    )
    is_confounded = any(
        (row["metric"], row["error_metric"]) == ("loss", "w8a8_kl")
        and get_interval_sign(row["ci95"]) == -1
        for row in tables["correlations"]
    )
    if effects and is_confounded:
        effects += "; it is also lower in models that trained worse"
    return join_sentences(_describe_loss_changes(trained) + exclusions, effects)


def _describe_loss_changes(rows: Sequence[ConditionRow]) -> str:
    changes = [row["w8a8_change"] for row in rows if row["w8a8_change"]]
    recipes = format_count(len(rows), "recipe")
    if len(changes) < len(rows):
        return (
            f"W8A8 quantization gives a non-finite loss in {len(rows) - len(changes)} of {recipes}"
        )
    worst = format_mean(max(changes, key=lambda change: change["mean"]), format_signed_percent)
    text = f"W8A8 quantization changes the validation loss by {worst}"
    return text if len(rows) == 1 else f"{text} in the worst of {recipes}"


def answer_plan(document: Document) -> str:
    """Give the size and the estimated cost of the sweep."""
    values = get_metric_values(document)
    return join_sentences(
        f"The sweep trains {format_count(values['trainings'], 'model')} with "
        f"{format_compact(values['parameters'])} parameters, which takes about "
        f"{format_magnitude(values['device_days'], 2)} device-days "
        f"{document['protocol']['device_days']}"
    )
