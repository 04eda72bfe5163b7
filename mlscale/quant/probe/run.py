"""`mlscale quant probe`: find the layers that are sensitive to quantization, and why."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from mlscale.core.errors import UserError
from mlscale.core.inputs.recorder import track_inputs
from mlscale.core.resources.allocator import reuse_large_allocations
from mlscale.core.resources.devices import describe_compute_setup
from mlscale.core.runs.reporter import InfoNote
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.streaming.chunked import allow_small_chunks
from mlscale.quant.analysis.forward import ForwardOutput
from mlscale.quant.analysis.heatmaps import record_heatmaps
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.progress import ProgressCounter
from mlscale.quant.analysis.rows import LayerRow
from mlscale.quant.analysis.sweep import run_sensitivity_sweep
from mlscale.quant.calibration.dataset_reader import track_source
from mlscale.quant.calibration.examples import CalibrationData
from mlscale.quant.calibration.load import load_calibration_data
from mlscale.quant.custom.batches import UserBatches
from mlscale.quant.custom.forward import inspect_module_output
from mlscale.quant.custom.load import load_model
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.planning.placement import Placement
from mlscale.quant.planning.workload import Workload, count_batch_tokens
from mlscale.quant.probe.advice import write_quantization_advice
from mlscale.quant.probe.budget import Int8Layout
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.probe.passes import (
    ProbePasses,
    count_steps,
    plan_caches,
    run_passes,
    select_schemes,
)
from mlscale.quant.probe.recommendation import RecommendationEvaluator
from mlscale.quant.probe.results import (
    ProbeCoverageTable,
    build_coverage_table,
    build_layer_rows,
    build_outlier_rows,
    build_probe_protocol,
    compute_probe_metrics,
    select_heatmap_rows,
)
from mlscale.quant.probe.verdict import note_few_predictions
from mlscale.quant.probe.weights import build_weight_tables, compute_weight_metrics, probe_weights
from mlscale.quant.quantize.module_plan import ModulePlan
from mlscale.quant.quantize.onnx.source.options import find_onnx_file
from mlscale.quant.schemes.declarations import PRIMARY_SCHEME
from mlscale.quant.streaming.offload import has_spare_memory
from mlscale.quant.terminal import MIN_PREDICTIONS

REFERENCE_CACHE_BYTES = 2**28
"""Memory that may be spent to run the unquantized model once instead of twice."""


def run(config: ProbeConfig, run: Run) -> Result:
    """Analyze a checkpoint's quantization error, using only its weights if it cannot be run.

    Raises:
        UserError: The checkpoint or calibration data is invalid, or no layer can be analyzed.
        WorkFailed: The unquantized model produces non-finite values.
    """
    track_inputs([config.text, config.images, config.audio, config.inputs, config.model_config])
    with contextlib.ExitStack() as stack:
        if path := find_onnx_file(config, run):
            from mlscale.quant.probe.onnx_file import probe_onnx_file

            result = probe_onnx_file(config, path, run)
        else:
            placement = stack.enter_context(Placement(config, run))
            stack.enter_context(allow_small_chunks())
            result = _probe_checkpoint(config, run, placement)
        if config.report and run.path is not None:
            from mlscale.quant.probe.report.page import write_report

            write_report(run, result)
    return result


def _probe_checkpoint(config: ProbeConfig, run: Run, placement: Placement) -> Result:
    checkpoint, examples = load_model_and_data(config, run, placement)
    if examples is None:
        run.note(f"weights only: {checkpoint.why_no_model}")
        data = {"--text": config.text, "--images": config.images, "--audio": config.audio}
        for flag in (flag for flag, value in data.items() if value):
            run.note(f"{flag} is unused, because the model does not run")
        return probe_weights(checkpoint, run, placement.device)
    track_source("the probe data", examples.source)
    run.note(InfoNote(describe_compute_setup(config.dtype, run.device)))
    if placement.is_streaming or config.max_memory or not has_spare_memory():
        return probe_model(config, run, checkpoint, examples, placement=placement)
    with reuse_large_allocations():
        return probe_model(
            config,
            run,
            checkpoint,
            examples,
            placement=placement,
            cache_bytes=REFERENCE_CACHE_BYTES,
        )


def load_model_and_data(
    config: ProbeConfig, run: Run, placement: Placement
) -> tuple[Checkpoint, CalibrationData | None]:
    """Load a checkpoint onto its device, with its calibration data unless it has no model.

    Raises:
        UserError: The checkpoint or the calibration data is invalid.
    """
    examples: CalibrationData | None
    checkpoint, examples = load_model(
        config,
        run,
        num_batches=config.num_sequences,
        max_eager_bytes=placement.max_eager_bytes,
        weights_only=config.weights_only,
        min_held_out=MIN_PREDICTIONS,
    )
    if checkpoint.model is None:
        return checkpoint, None
    placement.load_if_fits(checkpoint.model, _describe_workload(config, checkpoint, examples))
    examples = examples or load_calibration_data(config, checkpoint, run.reporter)
    for note in (*examples.notes, InfoNote(examples.source.format_summary())):
        run.note(note)
    placement.move_to_device(checkpoint.model, _describe_workload(config, checkpoint, examples))
    return checkpoint, examples


def _describe_workload(
    config: ProbeConfig, checkpoint: Checkpoint, examples: CalibrationData | None
) -> Workload:
    """Describe the work on the examples, or on the largest ones that the config allows."""
    batch_tokens = max(config.batch_tokens, config.seq_len)
    length = config.seq_len
    if examples is not None:
        batch_tokens = count_batch_tokens(examples, config.batch_tokens)
        length = count_batch_tokens(examples, 1)
    if not config.sweep:
        return Workload(batch_tokens=batch_tokens, uses_gradients=True)
    sweep_tokens = config.sweep_sequences * length
    if examples is not None:
        sweep_tokens = min(sweep_tokens, examples.num_positions)
    return Workload(
        batch_tokens=batch_tokens,
        cached_tokens=sweep_tokens * int((checkpoint.config or {}).get("num_hidden_layers") or 1),
        cached_logit_tokens=2 * sweep_tokens,  # the sequences form one batch, which runs twice
        cache_flags="--sweep-sequences",
        uses_gradients=True,
    )


def probe_model(
    config: ProbeConfig,
    run: Run,
    checkpoint: Checkpoint,
    examples: CalibrationData,
    *,
    placement: Placement | None = None,
    cache_bytes: int = 0,
) -> Result:
    """Analyze the quantization error of a checkpoint's model on calibration data.

    Raises:
        UserError: No layer can be analyzed, or the model fails on the calibration data.
        WorkFailed: The unquantized model produces non-finite values.
    """
    steps = ProgressCounter(run)
    prober, to_logits = _make_prober(config, run, checkpoint, examples, steps, placement)
    if placement is not None:
        placement.reserve_logits(is_compact=prober.has_compact_outputs)
    _check_layers_called(prober)
    schemes, end_to_end_schemes = select_schemes(config, prober)
    steps.total = count_steps(prober, len(end_to_end_schemes))
    weights = build_weight_tables(checkpoint, steps.report_status, prober.device)
    steps("analyzed the weights")

    caches = plan_caches(prober, placement, cache_bytes)
    with steps.track_blocks(prober.model, prober.wiring.blocks):
        passes = run_passes(config, run, checkpoint, prober, caches)
    calibration, ranking = passes.calibration, passes.ranking
    probed = passes.comparisons[PRIMARY_SCHEME]
    rows = build_layer_rows(
        prober,
        calibration,
        passes.outputs,
        ranking.scores,
        min_sqnr_db=config.min_sqnr_db,
        weights=weights["weights"],
    )
    additivity = None
    if config.sweep:
        additivity = run_sensitivity_sweep(prober, calibration, rows, run, config.sweep_sequences)

    # Select the layers to keep, and measure the result on examples that did not select them.
    layout = _make_layout(config, checkpoint, prober)
    advice, kept = write_quantization_advice(
        passes.selector, calibration, rows, run, config, layout, ranking.errors, checkpoint.layout
    )
    if layout.is_exportable:  # the layers of the export take the memory of the simulated ones
        calibration.weights.release()
    evaluator = RecommendationEvaluator(
        prober, calibration, layout, probed, caches.weights, passes.references, to_logits
    )
    with steps.track_blocks(prober.model, prober.wiring.blocks):
        recommendation = evaluator.evaluate(config, checkpoint, kept, passes.held_out)

    tables = {
        **_build_measured_tables(prober, passes, rows),
        "advice": advice,
        "recommendation": recommendation,
        "coverage": _measure_coverage(prober, checkpoint, rows, run),
        "additivity": additivity,
        **weights,
    }
    note_few_predictions(config, examples, probed, run)
    return Result(
        study=run.study,
        metrics=compute_probe_metrics(tables, examples.num_examples)
        | compute_weight_metrics(prober.coverage, checkpoint.state, weights["weights"]),
        protocol=build_probe_protocol(
            checkpoint, examples, passes.selector, ranking=ranking.description, schemes=schemes
        )
        | {"selects_by_sqnr": config.min_sqnr_db is not None}
        | evaluator.format_commands(config, recommendation, passes.held_out, run),
        tables=tables,
    )


def _build_measured_tables(
    prober: Prober, passes: ProbePasses, rows: list[LayerRow]
) -> dict[str, Any]:
    """Return the tables of the passes, with the input activations of the lowest-SQNR layers."""
    num_examples = prober.examples.num_examples
    worst = select_heatmap_rows(rows, prober.wiring.groups(), PRIMARY_SCHEME, num_examples)
    heatmaps = record_heatmaps(prober, [row["name"] for row in worst])
    return {
        "layers": rows,
        "model": [{"scheme": name, **item.row()} for name, item in passes.comparisons.items()],
        "outliers": build_outlier_rows(passes.calibration.inputs),
        "massive": passes.calibration.residual.build_massive_rows(),
        "residual": passes.calibration.residual.build_maximum_rows(),
        "sites": [{"name": name, **heatmap} for name, heatmap in heatmaps.items()],
    }


def _make_prober(
    config: ProbeConfig,
    run: Run,
    checkpoint: Checkpoint,
    examples: CalibrationData,
    steps: ProgressCounter,
    placement: Placement | None,
) -> tuple[Prober, Callable[[ForwardOutput], ForwardOutput] | None]:
    """Return the prober, and the function that reads an output of an unknown kind as logits."""
    model = checkpoint.model
    assert model is not None  # noqa: S101 - checked by the caller
    module = None
    if checkpoint.module is not None or isinstance(examples, UserBatches):
        module = inspect_module_output(model, examples, config.model_output, run)
    prober = Prober(
        model,
        examples,
        batch_tokens=config.batch_tokens,
        on_progress=steps,
        forward=module.bind(model) if module else None,
        dtype=config.dtype,
        memory=placement.memory if placement else None,
    )
    return prober, module.to_logits if module else None


def _make_layout(config: ProbeConfig, checkpoint: Checkpoint, prober: Prober) -> Int8Layout:
    """Describe the int8 export of the model, and whether `quant quantize` accepts it."""
    if checkpoint.module is not None:
        return Int8Layout(prober, is_exportable=True, module_plan=ModulePlan(prober))
    is_exportable = not config.model_factory and not checkpoint.unknown_model_classes
    return Int8Layout(prober, is_exportable=is_exportable, module_plan=None)


def _check_layers_called(prober: Prober) -> None:
    if not any(prober.wiring.calls.values()):
        raise UserError(
            f"the forward pass of {type(prober.model).__name__} used none of its linear or "
            "convolution layers in a way that can be measured",
            "layers must be applied by F.linear, F.conv1d, F.conv2d, F.conv3d or a matrix product",
        )


def _measure_coverage(
    prober: Prober, checkpoint: Checkpoint, rows: list[LayerRow], run: Run
) -> ProbeCoverageTable:
    """Return the coverage table, and note the layers that were never called."""
    coverage = build_coverage_table(prober.coverage, rows, checkpoint.unused_matrices)
    if unseen := coverage["unseen"]:
        unseen_fraction = coverage["unseen_weights"] / coverage["covered_weights"]
        run.note(
            f"{len(unseen)} layers ({100 * unseen_fraction:.1f}% of the covered weights), "
            "including "
            f"{unseen[0]}, were never called on the calibration data and have no activation "
            "statistics"
        )
    return coverage
