"""From what a probe's passes found to its result: tables, and what their numbers mean."""

from __future__ import annotations

import math
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from mlscale.core.report.numbers import counted
from mlscale.core.results import Metric
from mlscale.quant.analysis.damage import POSITIONS, PREDICTED, TOKENS, parts_of
from mlscale.quant.analysis.inputs import LARGEST_SHARE
from mlscale.quant.analysis.inputs import MOST_ROWS as MOST_INPUT_ROWS
from mlscale.quant.analysis.outputs import BITSANDBYTES
from mlscale.quant.analysis.outputs import MOST_ROWS as MOST_OUTPUT_ROWS
from mlscale.quant.analysis.prober import JUDGED
from mlscale.quant.calibration.examples import ANSWER, size_of
from mlscale.quant.metrics.outputs import unless_exact
from mlscale.quant.metrics.values import (
    EACH_ROW,
    POOLING,
    SHARE_OF_POSITIONS,
    SHARE_OF_SITES,
    SMALLEST,
    TIMES_MEDIAN,
    gain_std,
    spectral_norm,
)
from mlscale.quant.probe.advice import remedy
from mlscale.quant.probe.weights import SPECTRAL_TOLERANCE
from mlscale.quant.schemes.llm_int8 import THRESHOLD
from mlscale.quant.schemes.plain import GROUP
from mlscale.quant.schemes.smoothquant import ALPHA

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from mlscale.quant.analysis.inputs import InputPass
    from mlscale.quant.analysis.outputs import OutputPass
    from mlscale.quant.analysis.prober import Calibration, Prober
    from mlscale.quant.calibration.examples import Examples
    from mlscale.quant.linears import Coverage
    from mlscale.quant.loading.checkpoint import Checkpoint


Row = dict[str, Any]
WORST_SITES = 3


def layer_rows(
    prober: Prober,
    calibration: Calibration,
    outputs: OutputPass,
    scores: Mapping[str, float],
    *,
    floor_db: float,
) -> list[Row]:
    """Return a row for each matrix, in the order of the model.

    Args:
        prober: Of the model.
        calibration: Of the first pass.
        outputs: Of the second.
        scores: By name, what matrices are ranked by; the largest is the worst.
        floor_db: Ratio below which a matrix needs a remedy.
    """
    ranks = {name: place for place, name in enumerate(ranked(scores), start=1)}
    rows = []
    for name, linear in prober.linears.items():
        found, sqnr_db = calibration.inputs.by_name[name], outputs.by_name[name].db()
        bitsandbytes_db = sqnr_db.pop(BITSANDBYTES, None)
        norm = prober.wiring.fed_by[name]
        gains_I = prober.wiring.gains.get(norm)
        row = {
            "name": name,
            "kind": linear.kind,
            "rows_in": found.num_rows,
            "rows_sampled": outputs.by_name[name].num_sampled,
            "features_in": linear.weight.shape[1],
            "features_out": linear.weight.shape[0],
            "calls": prober.wiring.calls[name],
            "fed_by": norm,
            "sqnr_db": sqnr_db,
            "bitsandbytes_db": bitsandbytes_db,
            **found.row(),
            "gain_std": None if gains_I is None else gain_std(gains_I),
            "spectral_norm": spectral_norm(linear.weight, tolerance=SPECTRAL_TOLERANCE),
            "rank_score": scores[name],
            "rank": ranks[name],
            "kl": None,
            "remedy": remedy(sqnr_db, floor_db) if sqnr_db else None,
            "keep": False,
        }
        rows.append(row)
    return rows


def ranked(scores: Mapping[str, float]) -> list[str]:
    """Return names by their scores, the largest first; those without a number are the worst."""
    return sorted(scores, key=lambda name: -math.inf if math.isnan(scores[name]) else -scores[name])


def outlier_rows(inputs: InputPass) -> list[Row]:
    """Return what each rule finds at the sites, pooled in both ways."""
    return [
        {
            "rule": rule,
            "sites": len(inputs.sites),
            "pooled": [asdict(one) for one in found.pooled()],
            "any_site": [asdict(one) for one in found.any_site()],
        }
        for rule, found in inputs.outliers.items()
    ]


def site_rows(
    rows: Sequence[Row], groups: Sequence[Collection[str]], scheme: str, num_sequences: int
) -> list[Row]:
    """Return the rows of the worst matrices, one of those that are fed the same.

    Args:
        rows: Of all matrices.
        groups: Names of matrices that are fed the same.
        scheme: By whose ratio they are the worst.
        num_sequences: How many were run; what is fed one token of each, as poolers are, has no
            positions to show.
    """
    group_of = {name: index for index, group in enumerate(groups) for name in group}
    worst: dict[int, Row] = {}
    measured = [row for row in rows if row["sqnr_db"].get(scheme) is not None]
    measured = [row for row in measured if row["rows_in"] > num_sequences]
    for row in sorted(measured, key=lambda row: row["sqnr_db"][scheme]):
        worst.setdefault(group_of[row["name"]], row)
    return list(worst.values())[:WORST_SITES]


def coverage_table(coverage: Coverage, rows: Sequence[Row]) -> dict[str, Any]:
    """Return what share of a model its matrices are, and what was left out."""
    left: dict[str, int] = {}
    for one in coverage.left_out:
        left[one.why] = left.get(one.why, 0) + one.num_weights
    unseen = [row for row in rows if not row["calls"]]
    return {
        "linears": len(coverage.linears),
        "covered_weights": coverage.covered_weights,
        "missed_weights": coverage.missed_weights,
        "share": coverage.share,
        "left_out": left,
        "unseen": [row["name"] for row in unseen],
        "unseen_weights": sum(row["features_in"] * row["features_out"] for row in unseen),
    }


def metrics_of(tables: dict[str, Any], num_sequences: int) -> dict[str, Metric]:
    """Return the headline numbers: the whole model's, and the mean and worst matrix's."""
    metrics = {}
    for row in tables["model"]:
        if row["scheme"] != JUDGED:
            continue
        if row["kl"] is not None:
            metrics["kl"] = Metric(row["kl"], "nats a position", num_sequences, row["kl_ci95"])
            metrics["top1"] = Metric(row["top1"], "share of positions", num_sequences)
        if row["perplexity_change"] is not None:
            change = row["perplexity_change"]
            metrics["perplexity_change"] = Metric(
                change["value"], "relative", num_sequences, change["ci95"]
            )
        if row["score_error"] is not None:
            unit = "root mean square, in units of the score"
            metrics["score_error"] = Metric(row["score_error"], unit, num_sequences)
        if row["hidden_sqnr_db"] is not None:
            metrics["hidden_sqnr"] = Metric(row["hidden_sqnr_db"], "dB", num_sequences)
    ratios = [row["sqnr_db"][JUDGED] for row in tables["layers"] if JUDGED in row["sqnr_db"]]
    inexact = [ratio for ratio in ratios if unless_exact(ratio) is not None]
    if inexact:
        metrics["mean_sqnr"] = Metric(sum(inexact) / len(inexact), "dB", len(inexact))
        metrics["worst_sqnr"] = Metric(min(inexact), "dB", len(ratios))
    metrics["coverage"] = Metric(tables["coverage"]["share"], "share of matrix weights", 1)
    return metrics


def protocol_of(
    checkpoint: Checkpoint,
    examples: Examples,
    prober: Prober,
    *,
    ranking: str,
    schemes: Sequence[str],
) -> dict[str, Any]:
    """Return the conditions and conventions that a probe's numbers hold under."""
    ranked_on = f"the first {POSITIONS} positions of sequences until {TOKENS} are run"
    if examples.kind == "batches":
        ranked_on = f"the first {counted(len(parts_of(examples)), 'batch', 'batches')}"
    return {
        "checkpoint": checkpoint.kind,
        "family": checkpoint.family,
        "model": type(checkpoint.model).__name__,
        "weights": checkpoint.weights_note or "as they are in the file",
        "weights_only": None,
        "identification": asdict(checkpoint.identification),
        "output": prober.kind,
        "text": examples.source.to_json(),
        "tokens": {
            "kind": examples.kind,
            "sequences": examples.num_examples,
            "length": max(1, *map(size_of, examples.inputs)),
            "num_tokens": examples.num_positions,
            "masked": bool(examples.targets) and ANSWER not in examples.inputs[0],
        },
        "schemes": list(schemes),
        "judged": JUDGED,
        "ranking": ranking,
        "ranking_warning": _get_ranking_warning(checkpoint, examples),
        "ranking_predicted": PREDICTED,
        "ranked_on": f"{ranked_on}, w8a8 errors",
        "sqnr": "10 log10(sum y^2 / sum (y - y')^2) of outputs without bias",
        "sqnr_rows": (
            f"at most {MOST_OUTPUT_ROWS} a call: the largest {LARGEST_SHARE:.0%} of them as they "
            "are, the others drawn and weighted"
        ),
        "input_rows": f"means over at most {MOST_INPUT_ROWS} drawn rows a call; maxima over all",
        "kurtosis": EACH_ROW,
        "outlier_rule": (
            f"{SHARE_OF_SITES:.0%} of sites and {SHARE_OF_POSITIONS:.0%} of positions, {POOLING}; "
            "sites: inputs of layers that a norm feeds, one of those fed the same"
        ),
        "massive_rule": (
            f"beyond {SMALLEST:g} and {TIMES_MEDIAN:g} medians, in the outputs of layers"
        ),
        "llm_int8_threshold": THRESHOLD,
        "smoothquant_alpha": ALPHA,
        "w4_group": GROUP,
    }


def _get_ranking_warning(checkpoint: Checkpoint, examples: Examples) -> str | None:
    """Return why the ranking of layers should not be relied on, or None."""
    reasons = []
    if examples.kind == "random":
        reasons.append("the model ran on random tokens")
    if checkpoint.identification.heads_method == "assumed":
        reasons.append("the number of attention heads is a guess")
    return f"the ranking is unreliable: {' and '.join(reasons)}" if reasons else None
