"""Results of `mlscale quant survey`: one row per model, and rank correlations with model size."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Literal, NotRequired, TypedDict, cast

from mlscale.core.report.numbers import format_mean_with_ci
from mlscale.core.runs.reporter import WarningNote
from mlscale.core.runs.results import Metric, Result
from mlscale.core.runs.run import Run
from mlscale.core.statistics.comparison import spearman_correlation
from mlscale.core.statistics.intervals import ConfidenceInterval
from mlscale.core.statistics.signs import get_interval_sign
from mlscale.quant.identification import parse_training_step
from mlscale.quant.survey.config import SurveyConfig

SurveyMetric = Literal["outlier_features", "max_activation", "kl"]
METRIC_LABELS: dict[SurveyMetric, str] = {
    "outlier_features": "outlier features",
    "max_activation": "largest activation",
    "kl": "W8A8 KL divergence",
}
METRIC_UNITS: dict[SurveyMetric, str] = {
    "outlier_features": "features",
    "max_activation": "magnitude",
    "kl": "nats per position",
}
MIN_MODELS_FOR_INTERVAL = 5
NORMAL_QUANTILE = 1.959964
"""The 97.5th percentile of the standard normal distribution."""
METRIC_DEFINITIONS = {
    "outlier_features": (
        "features with a magnitude of at least 6 in 25% of the linear-layer inputs that come from "
        "a normalization layer, and at 6% of positions"
    ),
    "max_activation": "largest magnitude in the input of any linear layer",
    "kl": "KL divergence of the W8A8 model from the unquantized model",
    "correlation": "Spearman rank correlation with the number of parameters, including embeddings",
    "confidence_interval": (
        "95% CI from the Fisher transformation, which treats the models as independent although "
        "models of one family share their training recipe"
    ),
}


class ModelRow(TypedDict):
    """A log record and a row of the `models` table. Metrics that do not apply are None.

    Generated tokens change with the seed and the model, so they have no `data_sha256`.
    """

    model: str
    family: str
    parameters: int
    data: str
    data_sha256: NotRequired[str | None]
    outlier_features: int | None
    max_activation: float
    kl: float | None
    kl_low: float | None
    kl_high: float | None
    perplexity_change: float | None
    warning: str


class SizeCorrelationRow(TypedDict):
    """A row of the `correlations` table: one metric's rank correlation with model size."""

    metric: SurveyMetric
    models: int
    mean: float
    ci95: ConfidenceInterval | None


def build_survey_result(config: SurveyConfig, run: Run) -> Result:
    """Build the result from the records of the configured models, ordered by size."""
    names = {ckpt.as_posix() for ckpt in config.ckpts}
    rows = [cast("ModelRow", record) for record in run.records if record.get("model") in names]
    order = [ckpt.as_posix() for ckpt in config.ckpts]
    rows.sort(key=lambda row: (row["parameters"], order.index(row["model"])))
    if steps := find_training_steps(rows):
        rows.sort(key=lambda row: steps.get(row["model"], math.inf))
    for row in rows:
        if row["warning"]:
            run.note(WarningNote(f"{row['model']}: {row['warning']}"))
        if row["kl"] is None:
            run.note(f"{row['model']} has no KL divergence, because it outputs no probabilities")
    data = sorted({row["data"] for row in rows})
    if len(data) > 1:
        run.note(WarningNote(f"the models ran on different data: {'; '.join(data)}"))
    correlations = [
        correlation for metric in METRIC_LABELS if (correlation := correlate_size(rows, metric))
    ]
    return Result(
        study=run.study,
        metrics={
            f"{row['model']}/{metric}": Metric(value, unit, config.num_sequences)
            for row in rows
            for metric, unit in METRIC_UNITS.items()
            if (value := row[metric]) is not None
        },
        protocol={
            "data": data,
            "data_sha256": _list_data_hashes(rows),
            "num_sequences": config.num_sequences,
            "seq_len": config.seq_len,
            **METRIC_DEFINITIONS,
        },
        tables={
            "models": rows,
            "correlations": correlations,
            "findings": {
                METRIC_LABELS[row["metric"]]: _describe_correlation(row) for row in correlations
            },
        },
    )


def _list_data_hashes(rows: Sequence[ModelRow]) -> list[str] | None:
    """Identify the data by its hashes, and generated tokens by name. None if a record has none."""
    if any("data_sha256" not in row for row in rows):
        return None
    return sorted({row["data_sha256"] or row["data"] for row in rows})


def have_one_size(rows: Sequence[ModelRow]) -> bool:
    """Return whether several models have one architecture and size, like a run's checkpoints."""
    return len(rows) > 1 and len({(row["family"], row["parameters"]) for row in rows}) == 1


def find_training_steps(rows: Sequence[ModelRow]) -> dict[str, int]:
    """Return the step of each model if all are checkpoints of one run, or else {}.

    The model in the directory that contains the checkpoints may be any of them, and has no step.
    """
    directories = {Path(row["model"]).parent for row in rows}
    rows = [row for row in rows if Path(row["model"]) not in directories]
    found = {row["model"]: parse_training_step(Path(row["model"])) for row in rows}
    steps = {name: step for name, step in found.items() if step is not None}
    return steps if len(set(steps.values())) == len(rows) and have_one_size(rows) else {}


def correlate_size(rows: Sequence[ModelRow], metric: SurveyMetric) -> SizeCorrelationRow | None:
    """Correlate a metric with the parameter count. None if either of them is constant."""
    points = [(row["parameters"], value) for row in rows if (value := row[metric]) is not None]
    rho = spearman_correlation(*zip(*points, strict=True)) if points else None
    if rho is None:
        return None
    ci95 = compute_spearman_interval(rho, len(points))
    return {"metric": metric, "models": len(points), "mean": rho, "ci95": ci95}


def compute_spearman_interval(rho: float, num_pairs: int) -> ConfidenceInterval | None:
    """Return the 95% CI of a Spearman correlation, or None if there are too few pairs.

    A perfect correlation is treated as one with two adjacent ranks swapped, because its own
    interval would have zero width.

    Source: Bonett and Wright 2000, "Sample size requirements for estimating Pearson, Kendall and
    Spearman correlations".
    """
    if num_pairs < MIN_MODELS_FOR_INTERVAL:
        return None
    max_rho = 1 - 12 / (num_pairs**3 - num_pairs)
    clipped = max(-max_rho, min(rho, max_rho))
    half_width = NORMAL_QUANTILE * math.sqrt((1 + clipped**2 / 2) / (num_pairs - 3))
    low, high = (math.tanh(math.atanh(clipped) + sign * half_width) for sign in (-1, 1))
    return min(low, rho), max(high, rho)


def _describe_correlation(row: SizeCorrelationRow) -> str:
    finding = {
        1: "higher in larger models",
        -1: "lower in larger models",
        0: "no significant correlation with size",
        None: "too few models to test a correlation with size",
    }[get_interval_sign(row["ci95"])]
    return f"{finding}; rank correlation {format_mean_with_ci(row)} over {row['models']} models"
