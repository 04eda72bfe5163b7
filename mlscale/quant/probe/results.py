"""Build the result tables, metrics and protocol of `mlscale quant probe`."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any, cast

from mlscale.core.report.numbers import format_count
from mlscale.core.runs.results import Metric
from mlscale.core.streaming.tensor import materialize
from mlscale.quant.analysis.calibration import CalibrationStats
from mlscale.quant.analysis.inputs import (
    LARGEST_ROWS_SAMPLE_FRACTION,
    MAX_INPUT_SAMPLE_ROWS,
    InputStatistics,
    InputStatisticsPass,
)
from mlscale.quant.analysis.outputs import MAX_OUTPUT_SAMPLE_ROWS, OutputSqnrPass
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.rows import (
    CoverageTable,
    LayerRow,
    OutlierFeatureRow,
    OutlierRuleRow,
    UnmeasuredWeightsRow,
    WeightStatsRow,
)
from mlscale.quant.analysis.sensitivity import (
    GRADIENT_RANKING_DESCRIPTION,
    GRADIENT_TOKEN_BUDGET,
    MAX_GRADIENT_SEQ_LEN,
    select_gradient_inputs,
)
from mlscale.quant.calibration.examples import (
    DECODER_INPUT_IDS_KEY,
    CalibrationData,
    estimate_num_tokens,
)
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.metrics.outputs import none_if_lossless
from mlscale.quant.metrics.spectral import spectral_norm
from mlscale.quant.metrics.values import (
    KURTOSIS_DEFINITION,
    MASSIVE_ACTIVATION_MEDIAN_RATIO,
    MASSIVE_ACTIVATION_THRESHOLD,
    OUTLIER_MIN_POSITION_FRACTION,
    OUTLIER_MIN_SITE_FRACTION,
    OUTLIER_POOLING_DESCRIPTION,
    gain_std,
)
from mlscale.quant.probe.advice import choose_remedy
from mlscale.quant.probe.weights import SPECTRAL_NORM_TOLERANCE
from mlscale.quant.quantize.results import build_error_metrics, name_worst_output
from mlscale.quant.schemes.declarations import BITSANDBYTES, DEFAULT_GROUP_SIZE, PRIMARY_SCHEME
from mlscale.quant.schemes.llm_int8 import OUTLIER_THRESHOLD
from mlscale.quant.schemes.smoothquant import DEFAULT_SMOOTHQUANT_ALPHA
from mlscale.quant.structure.experts import ExpertsTable, build_experts_table
from mlscale.quant.structure.linears import LayerCoverage, LinearRef, is_expert

NUM_HEATMAP_SITES = 3


def build_layer_rows(
    prober: Prober,
    calibration: CalibrationStats,
    outputs: OutputSqnrPass,
    scores: Mapping[str, float],
    *,
    min_sqnr_db: float | None,
    weights: Sequence[WeightStatsRow] = (),
) -> list[LayerRow]:
    """Build the `layers` table: one row per linear layer, in model order.

    Args:
        prober: Prober of the model.
        calibration: Input statistics from the first pass.
        outputs: Output SQNR from the second pass.
        scores: Sensitivity score of each layer; higher is more sensitive.
        min_sqnr_db: SQNR threshold below which a layer needs a remedy, if there is one.
        weights: The `weights` table, whose spectral norms are reused.
    """
    weight_rows = {row["name"]: row for row in weights}
    ranks = {name: rank for rank, name in enumerate(rank_layers(scores), start=1)}
    rows = []
    for name, linear in prober.linears.items():
        input_stats = calibration.inputs.by_name[name]
        sqnr_db = outputs.by_name[name].db()
        bitsandbytes_db = sqnr_db.pop(BITSANDBYTES.name, None)
        norm = prober.wiring.fed_by[name]
        gains_I = prober.wiring.gains.get(norm)
        row: LayerRow = {
            "name": name,
            "kind": linear.kind,
            "rows_in": input_stats.num_rows,
            "rows_sampled": outputs.by_name[name].num_sampled,
            "features_in": linear.weight.shape[1],
            "features_out": linear.weight.shape[0],
            "calls": _count_calls(linear, input_stats, prober.wiring.calls[name]),
            "fed_by": norm,
            "sqnr_db": sqnr_db,
            "bitsandbytes_db": bitsandbytes_db,
            **input_stats.row(),
            "gain_std": None if gains_I is None else gain_std(gains_I),
            "spectral_norm": _get_spectral_norm(linear, weight_rows),
            "rank_score": scores[name],
            "rank": ranks[name],
            "kl": None,
            "remedy": choose_remedy(sqnr_db, min_sqnr_db) if sqnr_db else None,
            "keep": False,
        }
        rows.append(row)
    return rows


def _count_calls(linear: LinearRef, inputs: InputStatistics, num_traced_calls: int) -> int:
    """Return a layer's calls per forward pass; for an expert, whether calibration reached it.

    The short trace misses most experts. Llama 4 passes zeros to the experts that it did not select.
    """
    if not is_expert(linear):
        return num_traced_calls
    return max(1, num_traced_calls) if inputs.maxima_I.any() else 0


def _get_spectral_norm(linear: LinearRef, weight_rows: Mapping[str, WeightStatsRow]) -> float:
    row = weight_rows.get(f"{linear.name}.weight")
    if row is not None and (row["features_out"], row["features_in"]) == linear.weight.shape:
        return row["spectral_norm"]
    return spectral_norm(materialize(linear.weight), tolerance=SPECTRAL_NORM_TOLERANCE)


def rank_layers(scores: Mapping[str, float]) -> list[str]:
    """Sort layer names by descending sensitivity score, with NaN scores first."""
    return sorted(scores, key=lambda name: -math.inf if math.isnan(scores[name]) else -scores[name])


def build_outlier_rows(inputs: InputStatisticsPass) -> list[OutlierRuleRow]:
    """Build the `outliers` table: each rule's outlier features, pooled and per site."""
    return [
        {
            "rule": rule,
            "sites": len(inputs.sites),
            "pooled": [cast("OutlierFeatureRow", asdict(feature)) for feature in counts.pooled()],
            "any_site": [
                cast("OutlierFeatureRow", asdict(feature)) for feature in counts.any_site()
            ],
        }
        for rule, counts in inputs.outliers.items()
    ]


def select_heatmap_rows(
    rows: Sequence[LayerRow], groups: Sequence[Collection[str]], scheme: str, num_sequences: int
) -> list[LayerRow]:
    """Select the lowest-SQNR layers for activation heatmaps, at most one per shared input.

    Args:
        rows: Rows of the `layers` table.
        groups: Groups of layers that share an input.
        scheme: Scheme whose SQNR orders the layers.
        num_sequences: Number of calibration sequences. Layers that see one token per sequence, such
            as poolers, have no positions to plot and are skipped.
    """
    group_of = {name: index for index, group in enumerate(groups) for name in group}
    worst: dict[int, LayerRow] = {}
    measured = [row for row in rows if row["sqnr_db"].get(scheme) is not None]
    measured = [row for row in measured if row["rows_in"] > num_sequences]
    for row in sorted(measured, key=lambda row: row["sqnr_db"][scheme]):
        worst.setdefault(group_of[row["name"]], row)
    return list(worst.values())[:NUM_HEATMAP_SITES]


class ProbeCoverageTable(CoverageTable):
    """The `coverage` table with its `experts` entry, which is None for a dense model."""

    experts: ExpertsTable | None


def build_coverage_table(
    coverage: LayerCoverage, rows: Sequence[LayerRow], unused: Mapping[str, int]
) -> ProbeCoverageTable:
    """Build the `coverage` table: the fraction of weights analyzed, and the excluded weights.

    Args:
        coverage: The model's layers.
        rows: The `layers` table.
        unused: The sizes of the checkpoint's matrices that are not part of the model.
    """
    excluded: dict[str, int] = {}
    for exclusion in coverage.excluded:
        excluded[exclusion.reason] = excluded.get(exclusion.reason, 0) + exclusion.num_weights
    unseen = [row for row in rows if not row["calls"]]
    experts = {linear.name: linear.expert for linear in coverage.linears}
    unseen_weights = sum(row["features_in"] * row["features_out"] for row in unseen)
    not_measured: list[UnmeasuredWeightsRow] = [
        {
            "reason": reason,
            "weights": sum(weight.num_weights for weight in weights),
            "names": [weight.name for weight in weights],
        }
        for reason, weights in coverage.group_unsupported().items()
    ]
    if names := [row["name"] for row in unseen]:
        reason = "layers that the data did not reach, or whose weight is transformed before use"
        not_measured.append({"reason": reason, "weights": unseen_weights, "names": names})
    unused_weights = sum(unused.values())
    if unused:
        reason = "tensors of the checkpoint that the model does not use, such as another head"
        not_measured.append({"reason": reason, "weights": unused_weights, "names": list(unused)})
    missed_weights = coverage.unsupported_weights + unused_weights
    # Which experts a token reaches is a matter of chance, and they have their own report.
    unreached = (row for row in unseen if experts[row["name"]] is None)
    measured = coverage.covered_weights - sum(
        x["features_in"] * x["features_out"] for x in unreached
    )
    return {
        "linears": len(coverage.linears),
        "covered_weights": coverage.covered_weights,
        "missed_weights": missed_weights,
        "share": measured / (coverage.covered_weights + missed_weights),
        "excluded": excluded,
        "unseen": names,
        "unseen_weights": unseen_weights,
        "not_measured": not_measured,
        "unused": list(unused),
        "unused_weights": unused_weights,
        "experts": build_experts_table(
            experts.values(), (experts[row["name"]] for row in unseen), coverage.routers
        ),
    }


def compute_probe_metrics(tables: dict[str, Any], num_sequences: int) -> dict[str, Metric]:
    """Compute the headline metrics: end-to-end error, mean and minimum layer SQNR, coverage."""
    metrics = {}
    for row in tables["model"]:
        if row["scheme"] == PRIMARY_SCHEME:
            metrics = build_output_metrics(row, num_sequences)
    ratios = [
        row["sqnr_db"][PRIMARY_SCHEME]
        for row in tables["layers"]
        if PRIMARY_SCHEME in row["sqnr_db"]
    ]
    inexact = [ratio for ratio in ratios if none_if_lossless(ratio) is not None]
    if inexact:
        metrics["mean_sqnr"] = Metric(sum(inexact) / len(inexact), "dB", len(inexact))
        metrics["worst_sqnr"] = Metric(min(inexact), "dB", len(ratios))
    metrics["coverage"] = Metric(tables["coverage"]["share"], "fraction of matmul weights", 1)
    if experts := tables["coverage"].get("experts"):
        metrics["unreached_experts"] = Metric(
            len(experts["unreached"]), "experts", experts["num_experts"]
        )
    return metrics


def build_output_metrics(row: Mapping[str, Any], num_sequences: int) -> dict[str, Metric]:
    """Convert a row of the `model` table to metrics."""
    metrics = build_error_metrics(row, num_sequences)
    metrics.pop("box_error", None)
    if "kl" in metrics:
        metrics["kl"] = replace(metrics["kl"], ci95=row["kl_ci95"])
    if row["perplexity_change"] is not None:
        change = row["perplexity_change"]
        metrics["perplexity_change"] = Metric(
            change["value"], "relative", num_sequences, change["ci95"]
        )
    if "hidden_sqnr_db" in metrics:
        unit = name_worst_output("", row, "hidden_cosine")
        metrics["hidden_cosine"] = Metric(row["hidden_cosine"], unit, num_sequences)
        metrics["hidden_sqnr"] = metrics.pop("hidden_sqnr_db")
    return metrics


def build_probe_protocol(
    checkpoint: Checkpoint,
    examples: CalibrationData,
    prober: Prober,
    *,
    ranking: str,
    schemes: Sequence[str],
) -> dict[str, Any]:
    """Build the result's protocol: the measurement conditions and metric definitions."""
    ranked_on = (
        f"the first {MAX_GRADIENT_SEQ_LEN} positions of each sequence, up to "
        f"{GRADIENT_TOKEN_BUDGET} tokens in total"
    )
    if examples.kind == "batches":
        num_ranked = len(select_gradient_inputs(prober.examples))
        ranked_on = f"the first {format_count(num_ranked, 'batch', 'batches')}"
    return {
        "checkpoint": checkpoint.kind,
        "family": checkpoint.family,
        "model": type(checkpoint.model).__name__,
        "weights": checkpoint.weights_note or "as stored in the checkpoint",
        "weights_only": None,
        "identification": asdict(checkpoint.identification),
        "ignores_custom_code": checkpoint.ignores_custom_code,
        "output": prober.kind,
        "text": examples.source.to_json(),
        "tokens": {
            "kind": examples.kind,
            "num_sequences": examples.num_examples,
            "seq_len": max(1, *map(estimate_num_tokens, examples.inputs)),
            "num_tokens": examples.num_positions,
            "masked": bool(examples.targets)
            and examples.kind != "images"
            and DECODER_INPUT_IDS_KEY not in examples.inputs[0],
        },
        "schemes": list(schemes),
        "headline_scheme": PRIMARY_SCHEME,
        "ranking": ranking,
        "ranking_warning": _get_ranking_warning(checkpoint, examples),
        "ranking_predicted": GRADIENT_RANKING_DESCRIPTION,
        "ranked_on": f"{ranked_on}, w8a8 errors",
        "sqnr": "10 log10(sum y^2 / sum (y - y')^2) of outputs without bias",
        "sqnr_rows": (
            f"at most {MAX_OUTPUT_SAMPLE_ROWS} rows per call: {LARGEST_ROWS_SAMPLE_FRACTION:.0%} "
            "are the "
            "largest rows, "
            "and the rest are a weighted random sample"
        ),
        "input_rows": (
            f"means over at most {MAX_INPUT_SAMPLE_ROWS} sampled rows per call; maxima over all "
            "rows"
        ),
        "kurtosis": KURTOSIS_DEFINITION,
        "outlier_rule": (
            f"at least {OUTLIER_MIN_SITE_FRACTION:.0%} of sites and "
            f"{OUTLIER_MIN_POSITION_FRACTION:.0%} of positions, "
            f"{OUTLIER_POOLING_DESCRIPTION}; a site is a distinct linear-layer input that comes "
            "from a normalization "
            "layer"
        ),
        "massive_rule": (
            f"block outputs with a magnitude above {MASSIVE_ACTIVATION_THRESHOLD:g} and above "
            f"{MASSIVE_ACTIVATION_MEDIAN_RATIO:g} times "
            "the median"
        ),
        "llm_int8_threshold": OUTLIER_THRESHOLD,
        "smoothquant_alpha": DEFAULT_SMOOTHQUANT_ALPHA,
        "w4_group": DEFAULT_GROUP_SIZE,
    }


def _get_ranking_warning(checkpoint: Checkpoint, examples: CalibrationData) -> str | None:
    """Return why the ranking of layers should not be relied on, or None."""
    reasons = []
    if examples.kind == "random":
        reasons.append("the model ran on random tokens")
    if checkpoint.identification.heads_method == "assumed":
        reasons.append("the number of attention heads is a guess")
    return f"the ranking is unreliable: {' and '.join(reasons)}" if reasons else None
