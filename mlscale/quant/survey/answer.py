"""The answer of `mlscale quant survey`."""

from __future__ import annotations

from mlscale.core.report.answers import format_estimate, format_names, join_sentences
from mlscale.core.report.numbers import format_fixed, format_magnitude
from mlscale.core.report.summary import Document
from mlscale.core.statistics.signs import get_interval_sign
from mlscale.quant.survey.results import METRIC_LABELS, SurveyMetric, find_training_steps

TRENDS_BY_SIGN = {
    1: "It is significantly higher in larger models",
    -1: "It is significantly lower in larger models",
    0: "It has no significant correlation with model size",
}


def answer_survey(document: Document) -> str:
    """Say whether the int8 error, or else the largest activation, grows with model size."""
    tables = document["tables"]
    has_kl = any(row["kl"] is not None for row in tables["models"])
    metric: SurveyMetric = "kl" if has_kl else "max_activation"
    rows = sorted(
        (row for row in tables["models"] if row[metric] is not None), key=lambda row: row[metric]
    )
    if not rows:
        return "No model has finite activations to compare."
    unit = " nats" if has_kl else ""
    low, high = (
        f"{format_magnitude(row[metric])}{unit} for {row['model']}" for row in (rows[0], rows[-1])
    )
    values = f"ranges from {low} to {high}"
    if rows[0][metric] == rows[-1][metric]:
        names = format_names([row["model"] for row in rows])
        values = f"is {format_magnitude(rows[0][metric])}{unit} for {names}"
    if len({row["data"] for row in rows}) > 1:
        values += ", but the models ran on different data"
    trend = "There are too few different models to test a correlation with size"
    if steps := find_training_steps(rows):
        first, *_, last = (row for row in tables["models"] if row["model"] in steps)
        trend = (
            f"It is {format_magnitude(first[metric])}{unit} at the first checkpoint, and "
            f"{format_magnitude(last[metric])}{unit} at the last"
        )
    for row in tables["correlations"]:
        if row["metric"] == metric and (sign := get_interval_sign(row["ci95"])) is not None:
            correlation = format_estimate(row["mean"], row["ci95"], format_fixed)
            trend = f"{TRENDS_BY_SIGN[sign]}: the rank correlation is {correlation}"
    return join_sentences(f"The {METRIC_LABELS[metric]} {values}", trend)
