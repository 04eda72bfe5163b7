"""Rank the layers of a model by their sensitivity to int8 quantization."""

from __future__ import annotations

import math
from typing import NamedTuple

from mlscale.core.errors import UserError
from mlscale.core.runs.reporter import InfoNote
from mlscale.core.runs.run import Run
from mlscale.quant.analysis.calibration import CalibrationStats
from mlscale.quant.analysis.gradients import backpropagate_errors
from mlscale.quant.analysis.measurement import accumulate_error
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.analysis.output_error import LabelComparison
from mlscale.quant.analysis.outputs import OutputSqnrPass
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.sensitivity import GRADIENT_RANKING_DESCRIPTION, select_gradient_inputs
from mlscale.quant.calibration.examples import describe_sequences
from mlscale.quant.custom.batches import UserBatches
from mlscale.quant.quantize.evaluation import ReferenceOutputs
from mlscale.quant.schemes.declarations import BITSANDBYTES, PRIMARY_SCHEME
from mlscale.quant.schemes.llm_int8 import find_outlier_features

SQNR_RANKING_DESCRIPTION = "output SQNR under w8a8"
MEASURED_RANKING_DESCRIPTION = "the output error with only that layer quantized"
RANKED_SCHEMES = (PRIMARY_SCHEME, BITSANDBYTES.name)


class Ranking(NamedTuple):
    """The sensitivity of each layer.

    Attributes:
        description: The method.
        scores: Higher is more sensitive.
        errors: Additive errors by scheme and layer, for spending a size budget.
    """

    description: str
    scores: dict[str, float]
    errors: dict[str, dict[str, float]]


def rank_by_gradients(
    prober: Prober, calibration: CalibrationStats, run: Run, seed: int, batch_bytes: int
) -> Ranking | None:
    """Rank the layers by predicted error, or return None if the model has no gradients."""
    outliers = {
        name: find_outlier_features(stats.maxima_I[None])
        for name, stats in calibration.inputs.by_name.items()
    }
    try:
        estimator = backpropagate_errors(
            prober,
            PRIMARY_SCHEME,
            outliers,
            seed=seed,
            batch_bytes=batch_bytes,
            weights=calibration.weights,
        )
    except (RuntimeError, UserError) as error:
        run.note(
            f"gradients are unavailable, so layers are ranked by {SQNR_RANKING_DESCRIPTION}: "
            f"{error}"
        )
        return None
    errors = {
        name: estimator.compute_scores(bitsandbytes=name != PRIMARY_SCHEME)
        for name in RANKED_SCHEMES
    }
    inputs = select_gradient_inputs(prober.examples)
    if not isinstance(prober.examples, UserBatches):
        run.note(InfoNote(f"the ranking uses {describe_sequences(inputs)}"))
    return Ranking(GRADIENT_RANKING_DESCRIPTION, errors[PRIMARY_SCHEME], errors)


def needs_measured_ranking(probed: ModelComparison) -> bool:
    """Return whether integer outputs matter, since no gradient passes through them."""
    labels = (x for x in probed.others.values() if isinstance(x, LabelComparison))
    return isinstance(probed.main, LabelComparison) or any(x.quantization_error for x in labels)


def rank_by_measurement(prober: Prober, calibration: CalibrationStats) -> Ranking:
    """Rank the layers by the end-to-end error of quantizing each on its own."""
    batches = prober.list_batches()
    references = ReferenceOutputs(prober, batches)
    scores = {}
    for name in prober.linears:
        prober.report_status(f"measuring {name}")
        kept = prober.linears.keys() - {name}
        handler = calibration.make_quantizing_handler(PRIMARY_SCHEME, kept)
        comparison = ModelComparison(prober.kind)
        accumulate_error(prober, comparison, batches, references, handler)
        scores[name] = comparison.quantization_error
    return Ranking(MEASURED_RANKING_DESCRIPTION, scores, dict.fromkeys(RANKED_SCHEMES, scores))


def rank_by_sqnr(outputs: OutputSqnrPass) -> Ranking:
    """Rank the layers by the noise in their own outputs."""
    sqnr = {name: stats.db() for name, stats in outputs.by_name.items()}
    scores = {name: -db.get(PRIMARY_SCHEME, math.inf) for name, db in sqnr.items()}
    errors = {
        scheme: {name: 10 ** (-db.get(scheme, math.inf) / 10) for name, db in sqnr.items()}
        for scheme in RANKED_SCHEMES
    }
    return Ranking(SQNR_RANKING_DESCRIPTION, scores, errors)
