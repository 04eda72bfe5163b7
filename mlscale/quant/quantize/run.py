"""`mlscale quant quantize`: quantize a checkpoint, evaluate it and export it."""

from __future__ import annotations

import contextlib
import dataclasses
from typing import Any

from mlscale.core.config.serialization import to_dict
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.resources.allocator import return_freed_memory
from mlscale.core.resources.devices import describe_compute_setup
from mlscale.core.runs.reporter import InfoNote
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.streaming.chunked import allow_small_chunks
from mlscale.core.system.files import DISK_FULL_ERRNOS
from mlscale.core.user_code.trust import format_resume_command
from mlscale.quant.analysis.forward import OutputShapeError
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.examples import (
    CalibrationData,
    ShortfallNote,
    describe_sequences,
    to_truncated_batch,
)
from mlscale.quant.calibration.load import load_calibration_data
from mlscale.quant.custom.batches import UserBatches
from mlscale.quant.custom.load import load_model
from mlscale.quant.evidence import is_default_data
from mlscale.quant.formatting import format_name_list
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.planning.placement import Placement, move_model
from mlscale.quant.planning.workload import MAX_VERIFICATION_TOKENS
from mlscale.quant.quantize.blocks import BlockStore, fingerprint_inputs
from mlscale.quant.quantize.config import DEFAULT_NUM_SEQUENCES, QuantizeConfig
from mlscale.quant.quantize.evaluation import Comparison, Evaluator
from mlscale.quant.quantize.export import export_model
from mlscale.quant.quantize.formats.base import ExportFormat, QuantizationJob, QuantizationSummary
from mlscale.quant.quantize.formats.module import ModuleFormat
from mlscale.quant.quantize.formats.registry import get_format_class
from mlscale.quant.quantize.held_out import (
    describe_stage,
    note_weak_evidence,
    select_held_out_examples,
)
from mlscale.quant.quantize.onnx.source.options import find_onnx_file
from mlscale.quant.quantize.publish import recover_model
from mlscale.quant.quantize.resources import (
    check_disk_space,
    check_model_directory,
    describe_workload,
)
from mlscale.quant.quantize.results import build_result, measure_input_size
from mlscale.quant.quantize.rows import VerificationTable
from mlscale.quant.quantize.sentence_export import attach_sentence_model
from mlscale.quant.quantize.speed import SpeedComparison
from mlscale.quant.quantize.stages import Stages
from mlscale.quant.quantize.task_run import TaskRun, limit_kernel_cache
from mlscale.quant.quantize.tasks.load import load_task
from mlscale.quant.schemes.declarations import MAXIMA_SCHEMES


def run(config: QuantizeConfig, run: Run) -> Result:
    """Quantize a checkpoint, compare it with the original, then save and verify the export.

    Raises:
        UserError: The checkpoint, calibration data, a layer name or a target is invalid, or no
            layer would be quantized.
        WorkFailed: The model's values are not finite, the disk is full, or verification fails.
    """
    if run.path is not None:
        recover_model(run.path)
    try:
        result = _quantize(config, run)
    except WorkFailed as error:
        # Repeating a command that has --overwrite would discard the finished blocks
        if run.path is not None and getattr(error.__cause__, "errno", None) in DISK_FULL_ERRNOS:
            resume = format_resume_command(run.path, to_dict(config))
            error.hint = f"free some disk space, then run `{resume}`"
        raise
    if findings := result.tables["severe_degradation"]:
        # The summary ends with this warning.
        run.note(InfoNote(f"severe degradation: {'; '.join(findings)}"))
    if config.report and run.path is not None:
        from mlscale.quant.quantize.report import write_report

        write_report(run, result)
    return result


def _quantize(config: QuantizeConfig, run: Run) -> Result:
    if path := find_onnx_file(config, run):
        from mlscale.quant.quantize.onnx.source.run import quantize_onnx_file

        return quantize_onnx_file(config, path, run)
    if config.format == "onnx":  # ONNX Runtime computes on the CPU, and so must the reference
        config = dataclasses.replace(config, device="cpu")
    # Rounding a sum differently would change a few weights of a calibrated export.
    is_exact = config.is_calibrated or config.format == "gguf"
    chunking = contextlib.nullcontext() if is_exact else allow_small_chunks()
    with Placement(config, run) as placement, chunking, limit_kernel_cache(config):
        return _quantize_checkpoint(config, run, placement)


def _quantize_checkpoint(config: QuantizeConfig, run: Run, placement: Placement) -> Result:
    # Load the checkpoint and the data
    export_format, batches = _load_model(config, run, placement)
    config = export_format.config
    checkpoint = export_format.checkpoint
    model = export_format.model
    task = load_task(config, checkpoint, run)
    placement.load_if_fits(model, describe_workload(config, task))
    loaded, held_out, calibration = _load_examples(config, checkpoint, batches, run)
    placement.move_to_device(model, describe_workload(config, task, (held_out, calibration)))
    check_disk_space(export_format.estimate_disk_space, run)
    store, fingerprint = _open_block_store(export_format, calibration, run, placement)
    export_format.check_outputs()
    progress = export_format.progress
    input_size = measure_input_size(checkpoint)
    unfused = export_format.prepare(calibration)
    prober = Prober(
        model,
        calibration,
        batch_tokens=config.batch_tokens,
        on_progress=progress,
        forward=export_format.bind_forward(model),
        dtype=config.dtype,
        memory=placement.memory,
    )
    placement.reserve_logits(is_compact=prober.has_compact_outputs)

    # Evaluate, quantize and evaluate again
    task_run = task and TaskRun(task, export_format, prober.forward, str(prober.device))
    held_out, compared = select_held_out_examples(export_format, prober, loaded, held_out)
    stages = Stages(config, progress, prober, held_out)
    with stages.run_pass(stages.shares.original):
        evaluator = Evaluator(prober, held_out, compared, config.batch_tokens)
    timer = _start_timer(config, prober, evaluator.sample, placement, run)
    job = QuantizationJob(
        prober=prober,
        unfused=unfused,
        batches=evaluator.batches,
        reference_outputs=evaluator.reference_outputs,
        compared=(evaluator.compared_batches, evaluator.compared_outputs),
        progress=progress,
        store=store,
        fingerprint=fingerprint,
    )
    stages.begin(stages.shares.quantization, len(prober.linears))
    summary = export_format.quantize(job)
    placement.memory.hold_weights(model)  # the quantized weights take the place of the others
    with stages.run_pass(stages.shares.comparison):
        comparison = _compare_outputs(evaluator, export_format, has_task=task is not None)
    _note_missed_target(config, comparison, run)
    eval_examples = compared or held_out.select([])
    weak_evidence = note_weak_evidence(config, eval_examples, comparison, run)
    speed = timer.finish(export_format.exported) if timer else None

    # Save the model, reload it as its consumers will, and compare
    verification = _export(summary, evaluator.sample, placement, stages)
    result = build_result(
        run,
        config,
        checkpoint,
        summary,
        input_size=input_size,
        eval_examples=eval_examples,
        comparison=comparison,
        weak_evidence=weak_evidence,
        verification=verification,
        speed=speed,
    )
    if task_run:  # last, so that nothing in it can lose or change the export
        result = task_run.finish(result, has_default_data=is_default_data(config))
    if store is not None:
        run.clean_up(store.clear)
    return result


def _export(
    summary: QuantizationSummary, sample: CalibrationData, placement: Placement, stages: Stages
) -> VerificationTable | None:
    if placement.device.startswith("mps"):  # it lacks FP8, and shares the memory of the host
        move_model(summary.export_format.model, "cpu")
    return_freed_memory()
    inputs = to_truncated_batch(sample.inputs[0], MAX_VERIFICATION_TOKENS)
    with placement.memory.cache_products():
        return export_model(summary, inputs, stages)


def _load_model(
    config: QuantizeConfig, run: Run, placement: Placement
) -> tuple[ExportFormat, UserBatches | None]:
    """Return the format, which has checked the checkpoint and holds it, and a factory's batches."""
    format_class = get_format_class(config)
    format_class.check_installed()
    checkpoint, batches = load_model(
        config,
        run,
        num_batches=_count_examples(config),
        max_eager_bytes=placement.max_eager_bytes,
        keep_copy=True,
    )
    if not checkpoint.unknown_model_classes:
        checkpoint = attach_sentence_model(checkpoint, run, trust=config.trust)
    if checkpoint.model is None:
        raise UserError(
            f"cannot quantize {config.ckpt} because its model could not be built: "
            f"{checkpoint.why_no_model}"
        )
    check_model_directory(config, checkpoint, run)
    if names := checkpoint.unknown_model_classes:
        raise UserError(
            f"cannot quantize {config.ckpt}: its model is {format_name_list(names, 1)} from its "
            f"own code (auto_map), but the export would be a {type(checkpoint.model).__name__}",
            "build the model with --model-factory FILE.py:FUNCTION",
        )
    if checkpoint.module is not None and config.format != "onnx":
        format_class = ModuleFormat
    return format_class(config, checkpoint, run), batches


def _count_examples(config: QuantizeConfig) -> int:
    """Return the number of examples to load for calibration and evaluation together."""
    num_held_out = 2 * config.num_held_out if config.target_kl else config.num_held_out
    return max(config.num_sequences or DEFAULT_NUM_SEQUENCES, config.eval_offset) + num_held_out


def _start_timer(
    config: QuantizeConfig,
    prober: Prober,
    examples: CalibrationData,
    placement: Placement,
    run: Run,
) -> SpeedComparison | None:
    if not config.measure_speed:
        return None
    if placement.is_streaming:
        run.note("--measure-speed is not used, because the weights are streamed from disk")
        return None
    batch = next(examples.batches(config.batch_tokens))
    return SpeedComparison(prober, batch, describe_compute_setup(config.dtype, run.device))


def _load_examples(
    config: QuantizeConfig, checkpoint: Checkpoint, batches: UserBatches | None, run: Run
) -> tuple[CalibrationData, CalibrationData, CalibrationData]:
    """Return the first examples, and their split into held-out data and calibration data."""
    num_sequences = config.num_sequences or DEFAULT_NUM_SEQUENCES
    is_calibrated = config.is_calibrated
    # A few short rows are too few tokens, but the offset in a command of the probe counts rows.
    counts_rows = config.eval_offset > 0 and config.main_scheme in MAXIMA_SCHEMES
    pack_rows = config.pack_rows or (is_calibrated and not counts_rows)

    def load(count: int, *, mixed: bool = False) -> CalibrationData:
        settings: Any = dataclasses.replace(config, num_sequences=count, pack_rows=pack_rows)
        return load_calibration_data(settings, checkpoint, run.reporter, mixed=mixed)

    examples = batches or load(_count_examples(config))
    for note in examples.notes:
        if not isinstance(note, ShortfallNote):  # its count is the sum over both stages
            run.note(note)
    indices = range(len(examples.inputs))
    if config.eval_offset not in indices:
        raise UserError(
            f"--eval-offset {config.eval_offset} is beyond the data, which has "
            f"{describe_sequences(examples.inputs)}",
            "lower --eval-offset, or provide more data",
        )
    held_out = indices[config.eval_offset :][: config.num_held_out]
    evaluation = examples.select(held_out)
    calibration = examples.select([i for i in indices if i not in held_out][:num_sequences])
    if config.uses_gptq and not config.text and examples.kind == "text":
        # GPTQ fits its calibration domain, so text from the same source would understate its error
        calibration = load(num_sequences, mixed=True)
    elif not calibration.inputs and is_calibrated:
        # The error on the calibration data would be too low, so each stage gets half of the data.
        evaluation, rest = examples.split(len(indices) // 2)
        calibration, _ = rest.split(num_sequences)
        if config.target_kl and not evaluation.inputs:
            raise UserError(
                "--target-kl needs held-out sequences, but calibration uses the only one",
                "provide more data, or lower --seq-len",
            )
    elif not calibration.inputs:
        calibration = examples
    if is_calibrated:
        run.note(describe_stage("calibration", calibration, num_sequences))
    return examples, evaluation, calibration


def _open_block_store(
    export_format: ExportFormat, calibration: CalibrationData, run: Run, placement: Placement
) -> tuple[BlockStore | None, str]:
    """Return the run's block store and the inputs' fingerprint.

    A run without a directory has no store, and needs a fingerprint only for `--reuse-errors`.
    """
    config = export_format.config
    store = None
    if not export_format.stores_blocks:
        return None, ""
    if run.path is not None:
        store = BlockStore(run.path, is_lazy=placement.is_streaming)
    elif not config.reuse_errors:
        return None, ""
    fingerprint = fingerprint_inputs(config, export_format.checkpoint, calibration)
    fingerprint = export_format.extend_fingerprint(fingerprint)
    if store is not None:
        store.add_to_key(fingerprint)
    return store, fingerprint


def _compare_outputs(
    evaluator: Evaluator, export_format: ExportFormat, *, has_task: bool
) -> Comparison:
    try:
        return evaluator.compare(export_format.exported)
    except OutputShapeError:
        if not has_task:
            raise
        return Comparison(None, [])  # the task measures what the outputs cannot


def _note_missed_target(config: QuantizeConfig, comparison: Comparison, run: Run) -> None:
    error = comparison.model_row["quantization_error"] if comparison.model_row else None
    if error is not None and config.target_kl and error > config.target_kl:
        run.note(
            f"the quantized model's error, {error:.2g}, exceeds --target-kl {config.target_kl:g}"
        )
