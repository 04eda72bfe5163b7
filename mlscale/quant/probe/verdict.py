"""Decide whether plain int8 is good enough, or withhold the verdict.

A low KL divergence or relative error suffices only for a language model. Other outputs must also
keep their differences between examples and their decisions, on enough examples that differ.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from pathlib import Path

from torch import nn

from mlscale.core.errors import UserError
from mlscale.core.report.numbers import format_count
from mlscale.core.runs.run import Run
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.analysis.output_error import LabelComparison
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.rows import MAX_CHANGED_DECISIONS, VerdictRow
from mlscale.quant.analysis.variation import OutputVariation
from mlscale.quant.calibration.examples import CalibrationData
from mlscale.quant.calibration.load import load_calibration_data
from mlscale.quant.custom.batches import UserBatches
from mlscale.quant.evidence import (
    find_weak_evidence,
    get_data_flag,
    is_default_data,
    predicts_per_token,
)
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.terminal import MIN_PREDICTIONS

MAX_VARIATION_ERROR = 0.05
"""RMSE relative to the standard deviation between examples. It lowers R^2 by up to 0.0025. At
twice as much, nearest-neighbor retrieval with small embeddings loses two points of accuracy."""
MIN_COSINE_SIMILARITY = 0.999


def judge_plain_int8(
    config: ProbeConfig,
    checkpoint: Checkpoint,
    prober: Prober,
    probed: ModelComparison,
    measure: Callable[[CalibrationData], ModelComparison],
) -> VerdictRow:
    """Judge a plain int8 model whose scalar error is acceptable.

    Plain int8 depends on no calibration, so all examples count, not only the held-out ones.

    Args:
        config: Probe config.
        checkpoint: Supplies the preprocessing of further examples.
        prober: Holds the model and the calibration data.
        probed: The end-to-end error of w8a8 on the calibration data.
        measure: Compares the plain int8 export with the original on some examples.
    """
    examples = prober.examples
    variation = probed.variation.summarize()
    if variation is None or _is_language_model(prober, variation):
        count = examples.num_positions if variation is None else variation.num_rows
        if count >= MIN_PREDICTIONS:
            return {"status": "good enough", "reason": None}
        reason = f"it was measured on only {format_count(count, 'token')}"
        return _withhold(reason, config, checkpoint, examples)

    if not predicts_per_token(examples, variation) and not is_default_data(config):
        examples = _load_enough_examples(config, checkpoint, examples)
    comparison = measure(examples)
    variation = comparison.variation.summarize() or variation
    weakness = find_weak_evidence(config, examples, variation)
    # A KL target replaces the default limits. Relative to the outputs' energy, one hides errors.
    has_own_limit = config.target_kl is not None and prober.kind != "hidden states"
    harm = "" if has_own_limit else _find_any_harm(comparison)
    if harm and not (weakness and variation.hardly_varies):
        return {"status": "not good enough", "reason": harm}
    if weakness:
        return _withhold(weakness, config, checkpoint, examples)
    return {"status": "good enough", "reason": None}


def note_few_predictions(
    config: ProbeConfig, examples: CalibrationData, probed: ModelComparison, run: Run
) -> None:
    """Note if the metrics rest on a few of the user's examples, with one prediction each."""
    variation = probed.variation.summarize()
    if variation is None or predicts_per_token(examples, variation):
        return
    may_have_more = examples.num_examples == config.num_sequences and examples.kind != "batches"
    if may_have_more and not is_default_data(config) and config.num_sequences < MIN_PREDICTIONS:
        count = format_count(config.num_sequences, "example")
        run.note(
            f"the metrics and any quality gate use only {count}; for precise values, pass e.g. "
            "--num-sequences 256 --sampling spread"
        )


def _is_language_model(prober: Prober, variation: OutputVariation) -> bool:
    """Return whether a custom module, such as nanoGPT, predicts a distribution over its tokens."""
    if not (variation.is_distribution and predicts_per_token(prober.examples, variation)):
        return False
    tables = (module for module in prober.model.modules() if isinstance(module, nn.Embedding))
    is_custom = prober.examples.kind == "batches"
    return is_custom and any(table.num_embeddings == variation.width for table in tables)


def _load_enough_examples(
    config: ProbeConfig, checkpoint: Checkpoint, examples: CalibrationData
) -> CalibrationData:
    """Take examples from all over the user's data, which is often sorted by class."""
    if isinstance(examples, UserBatches) and examples.num_examples < MIN_PREDICTIONS:
        return examples.with_reserve()
    if config.model_factory or config.text == "-" or Path(config.text).is_fifo():
        return examples
    count = max(config.num_sequences, MIN_PREDICTIONS)
    try:
        return load_calibration_data(
            dataclasses.replace(config, num_sequences=count, sampling="spread"), checkpoint
        )
    except UserError:  # e.g. an invalid record after the requested ones
        return examples


def _find_any_harm(comparison: ModelComparison) -> str:
    """Describe the first output whose error matters. The scalar error covers integer outputs."""
    parts = {"": comparison.main, **comparison.others}
    for name, part in parts.items():
        variation = part.variation.summarize()
        if variation is None or isinstance(part, LabelComparison):
            continue
        if harm := _find_harm(variation, part.row()["hidden_cosine"]):
            if not name:
                return harm
            if not variation.hardly_varies:  # unlike e.g. the learned variance of a policy
                return f"for {name}, {harm}"
    return ""


def _find_harm(variation: OutputVariation, cosine: float | None) -> str:
    """Describe the error that matters for this kind of output, or return "" if it is small."""
    if variation.error is not None and not variation.error <= MAX_VARIATION_ERROR:
        return (
            f"its error is {variation.error:.0%} of the outputs' standard deviation between "
            "examples"
        )
    # A single change is always tolerated, because any error can flip a tie.
    if variation.num_changed > max(1, MAX_CHANGED_DECISIONS * variation.num_decisions):
        return f"it changes {variation.num_changed:,} of {variation.num_decisions:,} decisions"
    if variation.is_embedding and cosine is not None and not cosine >= MIN_COSINE_SIMILARITY:
        return f"the embeddings' mean cosine similarity to the original ones is {cosine:.4f}"
    return ""


def _withhold(
    reason: str, config: ProbeConfig, checkpoint: Checkpoint, examples: CalibrationData
) -> VerdictRow:
    wanted = f"at least {MIN_PREDICTIONS} typical inputs"
    if not config.model_factory:
        hint = f"pass {wanted} with {get_data_flag(examples)}"
    elif checkpoint.module is None:
        hint = f"pass batches with {wanted} to probe_model"
    else:
        hint = f"let --model-factory return {wanted}"
    return {"status": "withheld", "reason": f"{reason}; {hint}"}
