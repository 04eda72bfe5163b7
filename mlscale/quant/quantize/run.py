"""`mlscale quant quantize`: quantize a checkpoint, evaluate it and export it."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

import torch

from mlscale.core.allocator import return_freed_memory
from mlscale.core.devices import describe_compute_setup
from mlscale.core.errors import UserError
from mlscale.quant.analysis.output_error import make_output_comparison
from mlscale.quant.analysis.prober import Prober, ProgressCounter
from mlscale.quant.analysis.sensitivity import select_gradient_inputs
from mlscale.quant.calibration.examples import to_truncated_batch
from mlscale.quant.calibration.load import load_calibration_data
from mlscale.quant.experts import build_experts_table
from mlscale.quant.loading.load import read_checkpoint
from mlscale.quant.quantize.degradation import compute_logit_error, find_severe_degradation
from mlscale.quant.quantize.export import export_model
from mlscale.quant.quantize.formats import (
    check_export_format,
    exclude_unloadable_experts,
    exclude_unsupported_layers,
    prepare_export,
    select_export_format,
)
from mlscale.quant.quantize.gguf import fake_quantize_gguf_weights
from mlscale.quant.quantize.keep import select_layers
from mlscale.quant.quantize.layers import CALIBRATED_SCHEMES, quantize_layers
from mlscale.quant.quantize.mixed_precision import allocate_bits, evaluate_fake_quantized
from mlscale.quant.quantize.replacement import find_irreplaceable_layers
from mlscale.quant.quantize.results import (
    QuantizationSummary,
    build_result,
    compute_model_bytes,
    measure_input_bytes,
)
from mlscale.quant.quantize.task import TaskEvaluator, read_eval_task
from mlscale.quant.quantize.transforms import ReferenceOutput, SkippedLayer, report_skipped_layers
from mlscale.quant.quantize.unfuse import (
    FusedExperts,
    report_experts,
    restore_kept_experts,
    track_uncalled_experts,
    unfuse_experts,
)
from mlscale.quant.runtime.compressed import COMPRESSED_TENSORS
from mlscale.quant.runtime.convert import round_unquantized_weights
from mlscale.quant.runtime.packing import describe_int8_backend

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.quant.analysis.forward import ForwardOutput
    from mlscale.quant.analysis.rows import OutputMetrics
    from mlscale.quant.calibration.examples import CalibrationBatch, CalibrationData
    from mlscale.quant.linears import Linear
    from mlscale.quant.loading.checkpoint import Checkpoint
    from mlscale.quant.quantize.config import QuantizeConfig

MAX_VERIFICATION_TOKENS = 256
NUM_VERIFICATION_STEPS = 2
"""Progress steps of the export verification, one per loader."""


def run(config: QuantizeConfig, run: Run) -> Result:
    """Quantize a checkpoint, compare it with the original, then save and verify the export.

    Raises:
        UserError: The checkpoint, calibration data, a layer name or a target is invalid, or no
            layer would be quantized.
        WorkFailed: The model's values are not finite, the disk is full, or verification fails.
    """
    # Load the checkpoint and the data
    checkpoint = read_checkpoint(config, run)
    if checkpoint.model is None:
        raise UserError(
            f"cannot quantize {config.ckpt} because its model could not be built: "
            f"{checkpoint.why_no_model}"
        )
    check_export_format(config, checkpoint, run)
    task = read_eval_task(config.task, checkpoint, config.length) if config.task else None
    eval_examples, calibration = _load_examples(config, checkpoint, run)
    progress = ProgressCounter(run)
    num_bytes_before = compute_model_bytes(checkpoint.model)
    num_input_bytes = measure_input_bytes(checkpoint)
    unfused = unfuse_experts(checkpoint.model)
    prober = Prober(
        checkpoint.model, calibration, batch_tokens=config.batch_tokens, on_progress=progress
    )
    reference = ReferenceOutput(prober)
    batches = list(eval_examples.batches(config.batch_tokens))
    # Without held-out examples, one calibration example still reveals severe degradation
    sample = eval_examples if batches else calibration.split(1)[0]
    sample_batches = batches or list(sample.batches(config.batch_tokens))

    # Evaluate, quantize and evaluate again
    reference_outputs = _compute_outputs(prober, sample_batches)
    task_evaluator = TaskEvaluator(task, prober.forward) if task else None
    summary = _quantize_model(
        config, prober, unfused, reference, progress, run, batches, reference_outputs
    )
    sample_row, logit_error = _compare_outputs(prober, sample_batches, reference_outputs)
    model_row = sample_row if batches else None
    task_row = task_evaluator.compare() if task_evaluator else None
    error = model_row["damage"] if model_row else None
    if error is not None and config.target_kl and error > config.target_kl:
        run.note(
            f"the quantized model's error, {error:.2g}, exceeds --target-kl {config.target_kl:g}"
        )
    degradation = find_severe_degradation(sample_row, logit_error, task_row)
    if degradation:
        run.note(f"severe degradation: {'; '.join(degradation)}")

    # Save the model, reload it as its consumers will, and compare
    del reference_outputs, reference
    return_freed_memory()
    inputs = to_truncated_batch(sample.inputs[0], MAX_VERIFICATION_TOKENS)
    verification = export_model(config, run, checkpoint, summary, inputs, progress)
    return build_result(
        run,
        config,
        checkpoint,
        summary,
        num_bytes_before=num_bytes_before,
        num_input_bytes=num_input_bytes,
        eval_examples=eval_examples,
        model_row=model_row,
        task_row=task_row,
        degradation=degradation,
        verification=verification,
    )


def _load_examples(
    config: QuantizeConfig, checkpoint: Checkpoint, run: Run
) -> tuple[CalibrationData, CalibrationData]:
    """Load the examples and split them into held-out evaluation data and calibration data."""
    num_sequences = config.sequences + config.check_sequences
    examples = load_calibration_data(
        dataclasses.replace(config, sequences=num_sequences), checkpoint, run.reporter
    )
    for note in examples.notes:
        run.note(note)
    eval_examples, calibration = examples.split(config.check_sequences)
    if calibration.inputs:
        return eval_examples, calibration
    if config.scheme in CALIBRATED_SCHEMES:
        run.note("the text is too short to hold out evaluation data, so calibration reuses it")
    return eval_examples, examples


def _quantize_model(
    config: QuantizeConfig,
    prober: Prober,
    unfused: dict[str, FusedExperts],
    reference: ReferenceOutput,
    progress: ProgressCounter,
    run: Run,
    batches: Sequence[CalibrationBatch],
    reference_outputs: Sequence[ForwardOutput],
) -> QuantizationSummary:
    """Select the layers, bit widths and export format, then quantize the model in place."""
    # Select the layers, their schemes and the export format
    layers, kept, skipped = _select_supported_layers(config, prober, reference, run)
    if config.has_target:
        progress.total += 2 * len(
            select_gradient_inputs(prober.examples)
        )  # backward passes for 4 and 8 bits
    device_note = describe_compute_setup("float32", run.device)
    run.reporter.note(f"{device_note}; int8 matmul: {describe_int8_backend()}")
    schemes: dict[str, str] = dict.fromkeys((linear.name for linear in layers), config.scheme)
    if config.has_target:
        schemes = allocate_bits(config, prober, layers, batches, reference_outputs, run)
        kept += [layer.name for layer in layers if layer.name not in schemes]
        layers = [layer for layer in layers if layer.name in schemes]
    restore_kept_experts(unfused, layers)
    export_format = select_export_format(config, prober, schemes, reference, run)
    if config.scheme == "smoothquant" and export_format == COMPRESSED_TENSORS:
        progress.total += prober.num_batches()
    export_plan = prepare_export(config, prober, layers, export_format, reference, run)
    if export_plan.scheme != config.scheme:
        schemes = dict.fromkeys(schemes, export_plan.scheme)
    unsmoothed, unreached = list(export_plan.skipped), list(export_plan.unreached)
    is_calibrated = bool({config.scheme, *schemes.values()} & set(CALIBRATED_SCHEMES))
    if is_calibrated:
        run.note(prober.examples.source.format_summary())

    rtn_baseline = _evaluate_rtn_baseline(prober, layers, schemes, batches, reference_outputs)

    # Quantize the layers, and round the remaining weights to 16 bits
    progress.total += len(layers) + NUM_VERIFICATION_STEPS
    if set(schemes.values()) & {"llm-int8", "smoothquant"}:
        progress.total += prober.num_batches()
    if export_plan.export_format == "gguf":
        round_unquantized_weights(prober.model)  # GGUF blocks are computed from the rounded weights
        replaced, excluded = fake_quantize_gguf_weights(layers, config.scheme)
        kept += excluded
    else:
        with track_uncalled_experts(layers) as uncalled:
            replaced, unscalable = quantize_layers(
                prober,
                layers,
                schemes,
                list(prober.examples.batches(config.batch_tokens)),
                alpha=config.alpha,
                run=run,
                on_progress=progress,
            )
        unreached += uncalled if set(schemes.values()) & set(CALIBRATED_SCHEMES) else ()
        unsmoothed += unscalable
        round_unquantized_weights(prober.model)
    report_skipped_layers(unsmoothed, run)
    experts = build_experts_table(
        (linear.expert for linear in layers),
        (prober.linears[name].expert for name in unreached) if is_calibrated else None,
        prober.coverage.routers,
    )
    report_experts(experts, prober.model, export_plan.export_format, run)
    return QuantizationSummary(
        export_format=export_plan.export_format,
        schemes=schemes,
        replaced=replaced,
        kept=kept,
        heads=prober.coverage.heads,
        calibration=prober.examples if is_calibrated else None,
        rtn_baseline=rtn_baseline,
        skipped=[*skipped, *unsmoothed],
        experts=experts,
    )


def _select_supported_layers(
    config: QuantizeConfig, prober: Prober, reference: ReferenceOutput, run: Run
) -> tuple[list[Linear], list[str], list[SkippedLayer]]:
    """Return the layers to quantize, the names of all others, and those that failed a check."""
    layers, kept, skipped = select_layers(
        prober, config.keep, find_irreplaceable_layers(prober, reference), run
    )
    report_skipped_layers(skipped, run)
    for exclude in (exclude_unsupported_layers, exclude_unloadable_experts):
        layers, excluded = exclude(config, prober.model, layers, run)
        kept += excluded
    return layers, kept, skipped


def _evaluate_rtn_baseline(
    prober: Prober,
    layers: Sequence[Linear],
    schemes: Mapping[str, str],
    batches: Sequence[CalibrationBatch],
    reference_outputs: Sequence[ForwardOutput],
) -> OutputMetrics | None:
    """Return the metrics of round-to-nearest as a baseline for GPTQ; None without GPTQ."""
    if "gptq" not in schemes.values() or not batches:
        return None
    comparison = make_output_comparison(prober.kind)
    evaluate_fake_quantized(prober, layers, schemes, batches, reference_outputs, comparison)
    return comparison.row()


@torch.inference_mode()
def _compute_outputs(prober: Prober, batches: Sequence[CalibrationBatch]) -> list[ForwardOutput]:
    """Run the model on the evaluation batches and return its outputs."""
    return [prober.forward(batch.inputs) for batch in batches]


@torch.inference_mode()
def _compare_outputs(
    prober: Prober, batches: Sequence[CalibrationBatch], reference_outputs: Sequence[ForwardOutput]
) -> tuple[OutputMetrics, float | None]:
    """Return the metrics of the quantized model, and the logit error of its first example."""
    comparison = make_output_comparison(prober.kind)
    logit_error = None
    for index, (batch, before) in enumerate(zip(batches, reference_outputs, strict=True)):
        after = prober.lazy_logits_forward(batch.inputs)
        comparison.add(batch, before, after)
        if index == 0:
            logit_error = compute_logit_error(after, before)
    return comparison.row(), logit_error
