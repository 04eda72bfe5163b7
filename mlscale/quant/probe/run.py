"""`mlscale quant probe`: find the layers that are sensitive to quantization, and why."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from mlscale.core.errors import UserError
from mlscale.core.inputs.recorder import track_inputs
from mlscale.core.resources.allocator import reuse_large_allocations
from mlscale.core.resources.devices import describe_compute_setup
from mlscale.core.runs.reporter import InfoNote
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.streaming.chunked import allow_small_chunks
from mlscale.quant.analysis.forward import ForwardOutput
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.analysis.prober import CalibrationStats, Prober
from mlscale.quant.analysis.progress import ProgressCounter
from mlscale.quant.analysis.sensitivity import select_gradient_inputs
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
from mlscale.quant.probe.comparison import KnownOutputs
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.probe.evaluation_data import EvaluationData, select_evaluation_data
from mlscale.quant.probe.ranking import (
    Ranking,
    needs_measured_ranking,
    rank_by_gradients,
    rank_by_measurement,
    rank_by_sqnr,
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
from mlscale.quant.schemes.declarations import (
    BITSANDBYTES,
    DEFAULT_SCHEMES,
    END_TO_END_SCHEMES,
    FULL_SCHEMES,
    PRIMARY_SCHEME,
    SCHEMES,
)
from mlscale.quant.streaming.offload import has_spare_memory
from mlscale.quant.terminal import MIN_PREDICTIONS

REFERENCE_CACHE_BYTES = 2**28
"""Memory that may be spent to run the unquantized model once instead of twice."""
GRADIENT_BATCH_BYTES = 2**29
"""Memory that may be spent to run the sequences of the backward pass in batches."""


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
    schemes, end_to_end_schemes = _select_schemes(config, prober)
    steps.total = _count_steps(prober, len(end_to_end_schemes))
    weights = build_weight_tables(checkpoint, steps.report_status, prober.device)
    steps("analyzed the weights")

    # Pass 1 collects input statistics. Pass 2 measures per-layer and end-to-end error.
    caches = _plan_caches(prober, placement, cache_bytes)
    with steps.track_blocks(prober.model, prober.wiring.blocks):
        calibration = prober.calibrate(
            cache_bytes=caches.references, weight_bytes=caches.weights, by_halves=True
        )
        outputs, comparisons = prober.measure(
            calibration, schemes=(*schemes, BITSANDBYTES.name), end_to_end=end_to_end_schemes
        )
    references = KnownOutputs(prober, calibration.cache.outputs if calibration.cache else ())
    calibration = replace(calibration, cache=None)  # the backward pass reuses its memory

    # Rank layers by predicted sensitivity, and measure it directly with --sweep.
    probed = comparisons[PRIMARY_SCHEME]
    with steps.track_blocks(prober.model, prober.wiring.blocks):
        gradient_bytes = max(0, caches.gradients - references.num_bytes)
        ranking, selector, held_out = _rank_and_split(
            config, checkpoint, prober, calibration, probed, run, gradient_bytes
        )
        # An SQNR that selects the layers must leave out a second half that measures them.
        if selector is not prober and (ranking is None or config.min_sqnr_db is not None):
            outputs, _ = selector.measure(
                calibration.halves[1], schemes=(*schemes, BITSANDBYTES.name), end_to_end=()
            )
    ranking = ranking or rank_by_sqnr(outputs)
    rows = build_layer_rows(
        prober,
        calibration,
        outputs,
        ranking.scores,
        min_sqnr_db=config.min_sqnr_db,
        weights=weights["weights"],
    )
    additivity = None
    if config.sweep:
        additivity = run_sensitivity_sweep(prober, calibration, rows, run, config.sweep_sequences)

    # Select the layers to keep, and measure the result on examples that did not select them.
    layout = Int8Layout(
        prober,
        is_exportable=_is_exportable(config, checkpoint),
        module_plan=None if checkpoint.module is None else ModulePlan(prober),
    )
    advice, kept = write_quantization_advice(
        selector, calibration, rows, run, config, layout, ranking.errors, checkpoint.layout
    )
    if layout.is_exportable:  # the layers of the export take the memory of the simulated ones
        calibration.weights.release()
    evaluator = RecommendationEvaluator(
        prober, calibration, layout, probed, caches.weights, references, to_logits
    )
    with steps.track_blocks(prober.model, prober.wiring.blocks):
        recommendation = evaluator.evaluate(config, checkpoint, kept, held_out)

    # Record the input activations of the lowest-SQNR layers.
    worst = select_heatmap_rows(rows, prober.wiring.groups(), PRIMARY_SCHEME, examples.num_examples)
    heatmaps = prober.record_heatmaps([row["name"] for row in worst])

    coverage = build_coverage_table(prober.coverage, rows, checkpoint.unused_matrices)
    _note_unseen_layers(coverage, run)
    note_few_predictions(config, examples, probed, run)
    tables = {
        "layers": rows,
        "model": [{"scheme": name, **comparison.row()} for name, comparison in comparisons.items()],
        "outliers": build_outlier_rows(calibration.inputs),
        "massive": calibration.residual.build_massive_rows(),
        "residual": calibration.residual.build_maximum_rows(),
        "sites": [{"name": name, **heatmap} for name, heatmap in heatmaps.items()],
        "advice": advice,
        "recommendation": recommendation,
        "coverage": coverage,
        "additivity": additivity,
        **weights,
    }
    return Result(
        study=run.study,
        metrics=compute_probe_metrics(tables, examples.num_examples)
        | compute_weight_metrics(prober.coverage, checkpoint.state, weights["weights"]),
        protocol=build_probe_protocol(
            checkpoint, examples, selector, ranking=ranking.description, schemes=schemes
        )
        | {"selects_by_sqnr": config.min_sqnr_db is not None}
        | evaluator.format_commands(config, recommendation, held_out, run),
        tables=tables,
    )


def _count_steps(prober: Prober, num_end_to_end_schemes: int) -> int:
    num_batches = sum(map(len, prober.list_half_batches())) or prober.num_batches()
    return (
        (1 + num_end_to_end_schemes) * num_batches
        + len(select_gradient_inputs(prober.examples))
        + 2  # the weight statistics and the recommendation
    )


def _rank_and_split(
    config: ProbeConfig,
    checkpoint: Checkpoint,
    prober: Prober,
    calibration: CalibrationStats,
    probed: ModelComparison,
    run: Run,
    batch_bytes: int,
) -> tuple[Ranking | None, Prober, EvaluationData]:
    """Return the ranking by output error, if there is one, and the result of `_split_examples`."""
    examples = prober.examples
    if needs_measured_ranking(probed):
        split = _split_examples(config, checkpoint, prober, probed, len(examples.inputs))
        return rank_by_measurement(split[0], calibration), *split
    used = select_gradient_inputs(examples) if config.uses_budget else examples.inputs
    selector, held_out = _split_examples(config, checkpoint, prober, probed, len(used))
    ranking = rank_by_gradients(selector, calibration, run, config.seed, batch_bytes)
    num_inputs = len(examples.inputs)
    if ranking is None and len(used) < num_inputs:  # a ranking by SQNR uses all examples
        selector, held_out = _split_examples(config, checkpoint, prober, probed, num_inputs)
    return ranking, selector, held_out


def _split_examples(
    config: ProbeConfig,
    checkpoint: Checkpoint,
    prober: Prober,
    probed: ModelComparison,
    num_used: int,
) -> tuple[Prober, EvaluationData]:
    """Return a prober of the examples that may select the layers, and those that measure them."""
    data = select_evaluation_data(config, checkpoint, prober.examples, num_used, probed)
    first_half, _ = prober.examples.split_in_half()
    if data.is_held_out or not first_half.inputs:
        return prober, data
    return prober.with_examples(first_half), data._replace(is_held_out=True)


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


def _is_exportable(config: ProbeConfig, checkpoint: Checkpoint) -> bool:
    """Return whether `quant quantize` accepts the model."""
    if checkpoint.module is not None:
        return True
    return not config.model_factory and not checkpoint.unknown_model_classes


def _select_schemes(config: ProbeConfig, prober: Prober) -> tuple[list[str], list[str]]:
    """Return the schemes that are measured per layer, and those that are measured end to end."""

    def is_measurable(name: str) -> bool:
        # The simulation of LLM.int8() finds the outliers of a linear layer again in each call.
        is_dynamic = SCHEMES[name].keeps_outliers and not prober.wiring.num_conv_outputs
        return not SCHEMES[name].calibration or is_dynamic or len(prober.examples.inputs) > 1

    per_layer = FULL_SCHEMES if config.full else DEFAULT_SCHEMES
    end_to_end = FULL_SCHEMES if config.full else END_TO_END_SCHEMES
    return list(filter(is_measurable, per_layer)), list(filter(is_measurable, end_to_end))


def _check_layers_called(prober: Prober) -> None:
    if not any(prober.wiring.calls.values()):
        raise UserError(
            f"the forward pass of {type(prober.model).__name__} used none of its linear or "
            "convolution layers in a way that can be measured",
            "layers must be applied by F.linear, F.conv1d, F.conv2d, F.conv3d or a matrix product",
        )


class _CacheSizes(NamedTuple):
    """Bytes for the unquantized outputs, the int8 weights and the batches of the backward pass."""

    references: int
    weights: int
    gradients: int


def _plan_caches(prober: Prober, placement: Placement | None, cache_bytes: int) -> _CacheSizes:
    """Divide the spare host memory. On another device, only `cache_bytes` is known to be free."""
    if placement is None or placement.device != "cpu":
        return _CacheSizes(cache_bytes, cache_bytes, GRADIENT_BATCH_BYTES if cache_bytes else 0)
    # Each weight has plain codes and those of SmoothQuant for each half of the examples.
    num_codes = 3 * sum(linear.weight.numel() for linear in prober.coverage.linears)
    weight_bytes = placement.reserve_cache(num_codes)
    # The sampled rows are freed before the backward pass.
    shared_bytes = placement.reserve_cache(GRADIENT_BATCH_BYTES)
    return _CacheSizes(shared_bytes, weight_bytes, shared_bytes)


def _note_unseen_layers(coverage: ProbeCoverageTable, run: Run) -> None:
    if unseen := coverage["unseen"]:
        unseen_fraction = coverage["unseen_weights"] / coverage["covered_weights"]
        run.note(
            f"{len(unseen)} layers ({100 * unseen_fraction:.1f}% of the covered weights), "
            "including "
            f"{unseen[0]}, were never called on the calibration data and have no activation "
            "statistics"
        )
