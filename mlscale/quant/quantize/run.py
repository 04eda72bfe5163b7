"""`mlscale quant quantize`: quantize a checkpoint, evaluate it and export it."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

import torch

from mlscale.core.allocator import return_freed_memory
from mlscale.core.errors import UserError
from mlscale.quant.analysis.output_error import make_output_comparison
from mlscale.quant.analysis.prober import Prober, ProgressCounter
from mlscale.quant.calibration.examples import to_truncated_batch
from mlscale.quant.calibration.load import load_calibration_data
from mlscale.quant.loading.load import read_checkpoint
from mlscale.quant.quantize.blocks import BlockStore, fingerprint_inputs
from mlscale.quant.quantize.degradation import compute_logit_error, find_severe_degradation
from mlscale.quant.quantize.export import export_model
from mlscale.quant.quantize.formats import (
    check_export_format,
)
from mlscale.quant.quantize.gguf import check_gguf_installed
from mlscale.quant.quantize.layers import CALIBRATED_SCHEMES
from mlscale.quant.quantize.plan import apply_plan, plan_quantization
from mlscale.quant.quantize.resources import check_disk_space, describe_workload
from mlscale.quant.quantize.results import (
    build_result,
    compute_model_bytes,
    measure_input_bytes,
)
from mlscale.quant.quantize.task import TaskEvaluator
from mlscale.quant.quantize.task_tables import read_eval_task
from mlscale.quant.quantize.unfuse import (
    unfuse_experts,
)
from mlscale.quant.streaming.placement import Placement, move_model

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import nn

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.quant.analysis.forward import ForwardOutput
    from mlscale.quant.analysis.rows import OutputMetrics
    from mlscale.quant.calibration.examples import CalibrationBatch, CalibrationData
    from mlscale.quant.loading.checkpoint import Checkpoint
    from mlscale.quant.quantize.config import QuantizeConfig

MAX_VERIFICATION_TOKENS = 256


def run(config: QuantizeConfig, run: Run) -> Result:
    """Quantize a checkpoint, compare it with the original, then save and verify the export.

    Raises:
        UserError: The checkpoint, calibration data, a layer name or a target is invalid, or no
            layer would be quantized.
        WorkFailed: The model's values are not finite, the disk is full, or verification fails.
    """
    with Placement(config, run) as placement:
        return _quantize_checkpoint(config, run, placement)


def _quantize_checkpoint(config: QuantizeConfig, run: Run, placement: Placement) -> Result:
    # Load the checkpoint and the data
    checkpoint, model = _load_model(config, run, placement)
    task = read_eval_task(config.task, checkpoint, config.length) if config.task else None
    for note in task.examples.notes if task else ():
        run.note(note)
    placement.load_if_fits(model, describe_workload(config, task))
    eval_examples, calibration = _load_examples(config, checkpoint, run)
    workload = describe_workload(config, task, (eval_examples, calibration))
    placement.move_to_device(model, workload)
    store = _open_block_store(config, checkpoint, calibration, run, is_lazy=placement.is_streaming)
    progress = ProgressCounter(run)
    num_bytes_before = compute_model_bytes(model)
    num_input_bytes = measure_input_bytes(checkpoint)
    unfused = unfuse_experts(model)
    prober = Prober(
        model,
        calibration,
        batch_tokens=config.batch_tokens,
        on_progress=progress,
        dtype=config.dtype,
        scratch_dir=run.path,
    )
    batches = list(eval_examples.batches(config.batch_tokens))
    # Without held-out examples, one calibration example still reveals severe degradation
    sample = eval_examples if batches else calibration.split(1)[0]
    sample_batches = batches or list(sample.batches(config.batch_tokens))

    # Evaluate, quantize and evaluate again
    with progress.track_blocks(prober.model, prober.wiring.blocks):
        reference_outputs = _compute_outputs(prober, sample_batches)
        task_evaluator = TaskEvaluator(task, prober.forward) if task else None
        plan = plan_quantization(config, prober, unfused, progress, run, batches, reference_outputs)
    summary = apply_plan(config, prober, plan, progress, run, store)
    with progress.track_blocks(prober.model, prober.wiring.blocks):
        sample_row, logit_error = _compare_outputs(prober, sample_batches, reference_outputs)
        task_row = task_evaluator.compare() if task_evaluator else None
    model_row = sample_row if batches else None
    _note_missed_target(config, model_row, run)
    degradation = find_severe_degradation(sample_row, logit_error, task_row)
    if degradation:
        run.note(f"severe degradation: {'; '.join(degradation)}")

    # Save the model, reload it as its consumers will, and compare
    del reference_outputs
    move_model(model, "cpu")
    return_freed_memory()
    inputs = to_truncated_batch(sample.inputs[0], MAX_VERIFICATION_TOKENS)
    verification = export_model(config, run, checkpoint, summary, inputs, progress)
    if store is not None:
        store.clear()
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


def _load_model(
    config: QuantizeConfig, run: Run, placement: Placement
) -> tuple[Checkpoint, nn.Module]:
    """Read the checkpoint, and check that its model can be exported in the requested format."""
    if config.format == "gguf":
        check_gguf_installed()
    checkpoint = read_checkpoint(config, run, max_eager_bytes=placement.max_eager_bytes)
    if checkpoint.model is None:
        raise UserError(
            f"cannot quantize {config.ckpt} because its model could not be built: "
            f"{checkpoint.why_no_model}"
        )
    check_export_format(config, checkpoint, run)
    return checkpoint, checkpoint.model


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
    uses_gptq = config.scheme == "gptq" or config.target_kl or config.target_mb
    if uses_gptq and not config.text and examples.kind == "text":
        # GPTQ fits its calibration domain, so text from the same source would understate its error
        return eval_examples, load_calibration_data(config, checkpoint, run.reporter, mixed=True)
    if calibration.inputs:
        return eval_examples, calibration
    if config.scheme in CALIBRATED_SCHEMES:
        run.note("the text is too short to hold out evaluation data, so calibration reuses it")
    return eval_examples, examples


def _open_block_store(
    config: QuantizeConfig,
    checkpoint: Checkpoint,
    calibration: CalibrationData,
    run: Run,
    *,
    is_lazy: bool,
) -> BlockStore | None:
    """Check the free disk space, and return the run's block store if it has a directory."""
    if run.path is None or checkpoint.model is None:
        return None
    store = BlockStore(run.path, is_lazy=is_lazy)
    check_disk_space(config, checkpoint.model, run.path, store.count_bytes())
    store.add_to_key(fingerprint_inputs(config, checkpoint, calibration))
    return store


def _note_missed_target(config: QuantizeConfig, row: OutputMetrics | None, run: Run) -> None:
    error = row["damage"] if row else None
    if error is not None and config.target_kl and error > config.target_kl:
        run.note(
            f"the quantized model's error, {error:.2g}, exceeds --target-kl {config.target_kl:g}"
        )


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
