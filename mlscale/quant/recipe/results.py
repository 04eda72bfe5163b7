"""Aggregate the log records of a recipe sweep into result tables, pairing recipes by seed."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.comparison import (
    INTERVAL_METHOD,
    compute_paired_difference,
    index_by_seed,
    spearman_correlation,
    summarize_seeds,
)
from mlscale.core.environment import get_package_version
from mlscale.core.results import Metric, Result
from mlscale.quant.recipe.conditions import (
    RECIPE_FACTORS,
    RecipeCondition,
    get_control_condition,
    label_relative_to_control,
    make_ablation_axes,
    make_conditions,
    parse_condition,
)
from mlscale.quant.recipe.plan import count_parameters, sum_learning_rates
from mlscale.quant.recipe.quantities import (
    ACTIVATION_SITES,
    DISTRIBUTION_METRICS,
    METRIC_SPECS,
    OUTLIER_METRICS,
    PAPER_METRICS,
    PER_SITE_METRICS,
    QUANTIZATION_ERROR_METRICS,
    TRAINING_METRICS,
)
from mlscale.quant.recipe.verdict import summarize_findings

if TYPE_CHECKING:
    from collections.abc import Iterable

    from mlscale.core.comparison import MeanDifference
    from mlscale.core.data.source import DataSource
    from mlscale.core.results import RunStatus
    from mlscale.core.runs import Run
    from mlscale.quant.recipe.config import RecipeConfig
    from mlscale.quant.recipe.rows import ConditionRow, CorrelationRow, EffectRow


HEADLINE_METRICS = ("loss", "w8a8_change", "w8a8_kl", "w4_change", "w4_kl")
METRIC_DEFINITIONS = {
    "W8A8": "per-token int8 activations and per-channel int8 weights, fake-quantized in float32; "
    "only the linear layers inside the blocks",
    "W4": "per-channel 4-bit weights and float32 activations",
    "change": "relative change in validation loss compared with the unquantized float32 model",
    "KL": "mean of sum p log(p / q) per position in nats, where p is the unquantized float32 model",
    "weight decay": "decoupled; applied to matrices and embeddings, not to gains and biases",
    "clipping": "by global gradient norm",
    "dropout": "applied to embeddings, attention weights, and attention and MLP outputs",
    "number format": "dtype of weights, activations and gradients, with float32 master weights; "
    "float16 uses loss scaling",
    "measured at": "inputs of the linear layers in the float32 model, averaged over layers",
    "token std": "population standard deviation over features, mean over tokens",
    "kurtosis": "per token: E[(x - mean)^4] / std^4 over features, mean over tokens; Gaussian: 3",
    "crest": "max|x| / rms(x) per token, mean over tokens",
    "outlier features": "features that are large in 25% of the inputs to attention projections and "
    "first MLP layers, and at 6% of positions (mean fraction over sites); large means |x| >= 6.0, "
    "|x| >= 4.2, or x > the token's mean + 4 standard deviations",
    "massive": "block outputs with |x| > 100 and more than 1,000 times the median magnitude",
    "difference": "paired by seed, so both runs have the same initial weights and batches",
    "effects": "mean over all pairs of recipes that differ in only one factor, then over seeds",
    "correlation": "Spearman correlation across recipes for each seed, then the mean over seeds",
    "interval": f"{INTERVAL_METHOD}; not corrected for multiple comparisons",
}
"""Definitions of the metrics and factors, stored in the result's protocol."""


def build_result(
    run: Run,
    config: RecipeConfig,
    *,
    source: DataSource,
    epochs: float,
    status: RunStatus,
) -> Result:
    """Build the result of a recipe sweep and write its report.

    Args:
        run: Provides the log records and receives the report.
        config: Sweep config.
        source: Provenance of the training text.
        epochs: Number of epochs per training run.
        status: "failed" if some training runs are missing.
    """
    rows = build_condition_rows(collect_training_runs(run.records, config), config)
    effect_rows, correlation_rows = compute_factor_effects(rows), compute_error_correlations(rows)
    protocol: dict[str, Any] = {
        "parameters": count_parameters(config),
        "conditions": len(make_conditions(config)),
        "control": get_control_condition(config).label,
        "seeds": config.seeds,
        "tokens_per_training": config.tokens,
        "passes": round(epochs, 3),
        "sum_of_learning_rates": round(sum_learning_rates(config), 4),
        "model": "Transformers GPT-2 with GELU and an untied LM head",
        "transformers": get_package_version("transformers"),
        "data": source.to_json(),
        **METRIC_DEFINITIONS,
    }
    metrics = {
        f"{row['label']}/{name}": Metric(
            row[name]["mean"], METRIC_SPECS[name].unit, len(row["seeds"]), row[name]["ci95"]
        )
        for row in rows
        for name in HEADLINE_METRICS
        if row[name] is not None
    }
    result = Result(
        study=run.study,
        metrics=metrics,
        protocol=protocol,
        tables={
            "conditions": rows,
            "effects": effect_rows,
            "correlations": correlation_rows,
            "verdict": summarize_findings(rows, effect_rows, correlation_rows),
        },
        status=status,
    )
    if config.report and run.path is not None and rows:
        from mlscale.quant.recipe.report import write_report

        write_report(run, result)
    return result


FINAL_RECORD_METRICS = (
    *(name for name in METRIC_SPECS if name not in TRAINING_METRICS),
    *(f"{name}/{site}" for name in PER_SITE_METRICS for site in ACTIVATION_SITES.values()),
)
"""Metrics in the final log record of a training run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingRun:
    """The log records and outcome of one training run.

    Args:
        condition: Training recipe.
        seed: Random seed.
        outcome: "trained", "diverged" or "unfinished".
        divergence_reason: Reason for divergence, or "".
        curve: Periodic log records in step order.
        final_record: Final record with the evaluation metrics.
    """

    condition: RecipeCondition
    seed: int
    outcome: str
    divergence_reason: str
    curve: Sequence[Mapping[str, Any]]
    final_record: Mapping[str, Any]

    def get_metrics(self) -> dict[str, float | None]:
        """Return the run's evaluation metrics and its training statistics."""
        num_steps = sum(record["steps"] for record in self.curve)
        with_norms = [record for record in self.curve if record["grad_norm"] is not None]
        num_counted_steps = sum(record["steps"] - record["skipped"] for record in with_norms)
        norm_sum = sum(
            record["grad_norm"] * (record["steps"] - record["skipped"]) for record in with_norms
        )
        return {
            **{name: self.final_record.get(name) for name in FINAL_RECORD_METRICS},
            "clipped": sum(record["large"] for record in self.curve) / max(1, num_steps),
            "grad_norm": norm_sum / num_counted_steps if num_counted_steps else None,
            "skipped": float(sum(record["skipped"] for record in self.curve)),
        }


def collect_training_runs(
    records: Iterable[Mapping[str, Any]], config: RecipeConfig
) -> list[TrainingRun]:
    """Group a sweep's log records into training runs, ordered by condition and seed."""
    curves: dict[tuple[RecipeCondition, int], dict[int, Mapping[str, Any]]] = {}
    final_records: dict[tuple[RecipeCondition, int], Mapping[str, Any]] = {}
    for record in records:
        key = parse_condition(record), int(record["seed"])
        curve = curves.setdefault(key, {})
        if "outcome" in record:
            final_records[key] = record
        else:
            curve[record["step"]] = record
    order = {condition: index for index, condition in enumerate(make_conditions(config))}
    runs = [
        TrainingRun(
            condition=condition,
            seed=seed,
            outcome=final_records.get((condition, seed), {}).get("outcome", "unfinished"),
            divergence_reason=final_records.get((condition, seed), {}).get("why", ""),
            curve=[curve[step] for step in sorted(curve)],
            final_record=final_records.get((condition, seed), {}),
        )
        for (condition, seed), curve in curves.items()
        if condition in order
    ]
    return sorted(runs, key=lambda training_run: (order[training_run.condition], training_run.seed))


CONDITION_METRICS = tuple(dict.fromkeys((*METRIC_SPECS, *FINAL_RECORD_METRICS)))
COMPARED_METRICS = (
    "loss",
    *QUANTIZATION_ERROR_METRICS,
    *PAPER_METRICS,
    *DISTRIBUTION_METRICS,
    *OUTLIER_METRICS,
)
"""Metrics that are compared with the control, and between the levels of each factor."""
PREDICTOR_METRICS = ("loss", *PAPER_METRICS, *DISTRIBUTION_METRICS)
"""Metrics whose rank correlation with quantization error is computed."""
KL_METRICS = ("w8a8_kl", "w4_kl")
MIN_CONDITIONS_FOR_CORRELATION = 4
"""With fewer conditions, rank correlations are mostly chance."""


def build_condition_rows(runs: Sequence[TrainingRun], config: RecipeConfig) -> list[ConditionRow]:
    """Return one row per condition, with means, confidence intervals and the training loss curve.

    Diverged and unfinished runs are listed, but excluded from the means.
    """
    ablation_axes = make_ablation_axes(config)
    rows = []
    for condition in dict.fromkeys(run.condition for run in runs):
        condition_runs = [run for run in runs if run.condition == condition]
        trained = [run for run in condition_runs if run.outcome == "trained"]
        measured = [run.get_metrics() for run in trained]
        rows.append(
            {
                **condition.to_dict(),
                "label": condition.label,
                "beside": label_relative_to_control(condition, get_control_condition(config)),
                "is_control": condition == get_control_condition(config),
                "axes": [name for name, members in ablation_axes.items() if condition in members],
                "seeds": [run.seed for run in trained],
                "diverged": [run.seed for run in condition_runs if run.outcome == "diverged"],
                "why": [
                    run.divergence_reason for run in condition_runs if run.outcome == "diverged"
                ],
                "unfinished": [run.seed for run in condition_runs if run.outcome == "unfinished"],
                **{
                    name: summarize_seeds([metrics[name] for metrics in measured])
                    for name in CONDITION_METRICS
                },
                "curve": _average_loss_curves(trained),
            }
        )
    control_row = next((row for row in rows if row["is_control"]), None)
    for row in rows:
        row["difference"] = (
            {name: _compute_paired_difference(row, control_row, name) for name in COMPARED_METRICS}
            if control_row is not None and row is not control_row
            else {}
        )
    return rows


def _compute_paired_difference(
    row: ConditionRow, base: ConditionRow, metric: str
) -> MeanDifference | None:
    """Return a metric's difference between two conditions, paired by seed."""
    return compute_paired_difference(
        _get_values_by_seed(row, metric), _get_values_by_seed(base, metric)
    )


def _get_values_by_seed(row: ConditionRow, metric: str) -> dict[int, float]:
    return index_by_seed(row["seeds"], row[metric])


def compute_factor_effects(rows: Sequence[ConditionRow]) -> list[EffectRow]:
    """Compute the effect of each factor level relative to the control's level.

    For each seed, the difference is averaged over all pairs of conditions that differ only in that
    factor. The result is the mean over seeds.

    Returns:
        Rows with `factor`, `level`, `reference` (the control's level), `pairs`, and a paired
        difference for each metric.
    """
    base = next((parse_condition(row) for row in rows if row["is_control"]), None)
    if base is None:
        return []
    effect_rows = []
    for factor in RECIPE_FACTORS:
        reference = getattr(base, factor)
        for value in dict.fromkeys(row[factor] for row in rows):
            pairs = _find_matched_pairs(rows, factor, value, reference)
            if value != reference and pairs:
                effect_rows.append(
                    {
                        "factor": factor,
                        "level": value,
                        "reference": reference,
                        "pairs": len(pairs),
                        **{
                            name: _average_paired_differences(pairs, name)
                            for name in COMPARED_METRICS
                        },
                    }
                )
    return effect_rows


def _find_matched_pairs(
    rows: Sequence[ConditionRow], factor: str, value: Any, reference: Any
) -> list[tuple[ConditionRow, ConditionRow]]:
    """Pair each trained condition at a factor level with its counterpart at the reference level."""
    trained: Mapping[RecipeCondition, ConditionRow] = {
        parse_condition(row): row for row in rows if row["seeds"]
    }
    pairs = []
    for condition, row in trained.items():
        reference_row = trained.get(dataclasses.replace(condition, **{factor: reference}))
        if getattr(condition, factor) == value and reference_row is not None:
            pairs.append((row, reference_row))
    return pairs


def _average_paired_differences(
    pairs: Sequence[tuple[ConditionRow, ConditionRow]], metric: str
) -> MeanDifference | None:
    differences = [
        _compute_paired_difference(row, reference_row, metric) for row, reference_row in pairs
    ]
    per_pair = [index_by_seed(diff["seeds"], diff) for diff in differences if diff]
    if len(per_pair) < len(pairs):
        return None
    seeds = [seed for seed in per_pair[0] if all(seed in values for values in per_pair)]
    summary = summarize_seeds(
        [float(np.mean([values[seed] for values in per_pair])) for seed in seeds]
    )
    return None if summary is None else {"seeds": seeds, **summary}


def compute_error_correlations(rows: Sequence[ConditionRow]) -> list[CorrelationRow]:
    """Correlate each metric with KL divergence across conditions (Spearman), averaged over seeds.

    Only seeds that completed in every trained condition are used.
    """
    trained = [row for row in rows if row["seeds"]]
    if len(trained) < MIN_CONDITIONS_FOR_CORRELATION:
        return []
    common_seeds = [
        seed for seed in trained[0]["seeds"] if all(seed in row["seeds"] for row in trained)
    ]
    correlation_rows: list[CorrelationRow] = []
    for kl_metric in KL_METRICS:
        for name in PREDICTOR_METRICS:
            if any(row[name] is None or row[kl_metric] is None for row in trained):
                continue
            rho_by_seed = {
                seed: spearman_correlation(
                    [_get_values_by_seed(row, name)[seed] for row in trained],
                    [_get_values_by_seed(row, kl_metric)[seed] for row in trained],
                )
                for seed in common_seeds
            }
            defined = {seed: rho for seed, rho in rho_by_seed.items() if rho is not None}
            rho = summarize_seeds(list(defined.values()))
            if rho is not None:
                correlation_rows.append(
                    {
                        "measure": name,
                        "damage": kl_metric,
                        "conditions": len(trained),
                        "seeds": list(defined),
                        "values": rho["values"],
                        "mean": rho["mean"],
                        "ci95": _clip_correlation_interval(rho["ci95"]),
                    }
                )
    return correlation_rows


def _clip_correlation_interval(ci95: tuple[float, float] | None) -> tuple[float, float] | None:
    """Clip a confidence interval to [-1, 1]."""
    return None if ci95 is None else (max(ci95[0], -1.0), min(ci95[1], 1.0))


def _average_loss_curves(runs: Sequence[TrainingRun]) -> dict[str, list[float]] | None:
    """Return the training loss curve averaged over runs, or None if any loss is missing."""
    if not runs:
        return None
    shortest = min(runs, key=lambda run: len(run.curve)).curve
    losses = [[record["train_loss"] for record in run.curve] for run in runs]
    points = [values[: len(shortest)] for values in losses]
    if any(value is None for values in points for value in values):
        return None
    return {
        "step": [record["step"] for record in shortest],
        "train_loss": np.mean(points, axis=0).tolist(),
    }
