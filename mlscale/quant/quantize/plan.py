"""Decide how each layer of a model is quantized, and apply that plan."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from mlscale.core.streaming.tensor import has_lazy_tensors
from mlscale.quant.analysis.forward import ForwardOutput
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.rows import OutputMetrics
from mlscale.quant.analysis.sensitivity import select_gradient_inputs
from mlscale.quant.calibration.examples import CalibrationBatch
from mlscale.quant.formatting import format_name_list
from mlscale.quant.quantize.fallback import select_module_fallback
from mlscale.quant.quantize.formats.base import (
    ExportFormat,
    QuantizationJob,
    QuantizationPlan,
    QuantizationSummary,
)
from mlscale.quant.quantize.keep import select_layers
from mlscale.quant.quantize.layer_schemes import (
    assign_schemes,
    describe_default_schemes,
    get_default_scheme,
)
from mlscale.quant.quantize.mixed_precision import allocate_bits, evaluate_fake_quantized
from mlscale.quant.quantize.replacement import find_irreplaceable_layers
from mlscale.quant.quantize.transforms import ReferenceOutput, SkippedLayer, report_skipped_layers
from mlscale.quant.quantize.unfuse import report_unreached_experts, restore_kept_experts
from mlscale.quant.runtime.packing import describe_int8_backend
from mlscale.quant.schemes.declarations import (
    CALIBRATED_SCHEMES,
    EXPORT_SCHEMES,
    HESSIAN_SCHEMES,
    MAXIMA_SCHEMES,
    W8,
    W8A8,
)
from mlscale.quant.structure.experts import build_experts_table
from mlscale.quant.structure.fused import split_into_fused_units
from mlscale.quant.structure.linears import LinearRef


class LayerwiseFormat(ExportFormat):
    """A format whose layers are selected first, and then quantized one at a time."""

    def quantize(self, job: QuantizationJob) -> QuantizationSummary:
        """Plan the quantization, and apply the plan to the model."""
        with job.progress.track_blocks(self.model, job.prober.wiring.blocks):
            plan = plan_quantization(self, job)
        return apply_plan(plan, job)


def plan_quantization(requested: ExportFormat, job: QuantizationJob) -> QuantizationPlan:
    """Select the layers, bit widths and export format, and fold SmoothQuant's scales if needed.

    Raises:
        UserError: A layer name, a target or the format is invalid for this model.
    """
    config = requested.config
    run = requested.run
    prober = job.prober
    with prober.memory.cache_products():
        reference = ReferenceOutput(prober)
        layers, kept, skipped = _select_supported_layers(requested, prober, reference)
    if config.has_target:
        # Backward passes for 4 and 8 bits
        job.progress.total += 2 * len(select_gradient_inputs(prober.examples))
    if EXPORT_SCHEMES[config.main_scheme].is_float:
        run.reporter.note(f"{config.main_scheme} layers multiply in float32")
    elif config.scheme != W8.name and run.device == "cpu" and not has_lazy_tensors(prober.model):
        run.reporter.note(f"int8 matmul: {describe_int8_backend()}")
    if config.has_target:
        groups = requested.group_layers(layers, prober.wiring.fused)
        schemes = allocate_bits(
            config, prober, layers, groups, job.batches, job.reference_outputs, run
        )
        kept += [layer.name for layer in layers if layer.name not in schemes]
        layers = [layer for layer in layers if layer.name in schemes]
        for layer in layers:
            if config.scheme is None and schemes[layer.name] == W8A8.name:
                schemes[layer.name] = get_default_scheme(layer)
    else:
        layers, schemes, _, small = assign_schemes(config.scheme, layers)
        fallback = _select_fallback(requested, job, layers, schemes)
        layers = [layer for layer in layers if layer.name not in fallback]
        schemes = {layer.name: schemes[layer.name] for layer in layers}
        kept += [*small, *fallback]
    restore_kept_experts(job.unfused, layers)
    export_plan = requested.plan_export(job, schemes, reference)
    if export_plan.scheme != config.main_scheme:
        schemes = dict.fromkeys(schemes, export_plan.scheme)
    is_calibrated = bool({config.main_scheme, *schemes.values()} & set(CALIBRATED_SCHEMES))
    if is_calibrated:
        run.note(prober.examples.source.format_summary())
    return QuantizationPlan(
        layers=layers,
        schemes=schemes,
        kept=kept,
        skipped=skipped,
        export=export_plan,
        is_calibrated=is_calibrated,
        rtn_baseline=_evaluate_rtn_baseline(prober, schemes, *job.compared),
    )


def apply_plan(plan: QuantizationPlan, job: QuantizationJob) -> QuantizationSummary:
    """Quantize the planned layers in place, and round the remaining weights to 16 bits.

    Raises:
        WorkFailed: GPTQ fails for a layer, or the disk is full.
    """
    export_format = plan.export.export_format
    run = export_format.run
    prober = job.prober
    job.progress.total += len(plan.layers)
    if any(scheme in MAXIMA_SCHEMES for scheme in plan.schemes.values()):
        job.progress.total += prober.num_batches()
    quantized = export_format.quantize_layers(job, plan)
    unsmoothed = [*plan.export.skipped, *quantized.unsmoothed]
    report_skipped_layers(unsmoothed, run)
    unreached = (*plan.export.unreached, *quantized.unreached)
    experts = build_experts_table(
        (linear.expert for linear in plan.layers),
        (prober.linears[name].expert for name in unreached) if plan.is_calibrated else None,
        prober.coverage.routers,
    )
    report_unreached_experts(experts, run)
    return QuantizationSummary(
        export_format=export_format,
        schemes=plan.schemes,
        replaced=quantized.records,
        kept=[*plan.kept, *quantized.kept],
        heads=prober.coverage.heads,
        calibration=prober.examples if plan.is_calibrated else None,
        rtn_baseline=plan.rtn_baseline,
        skipped=[*plan.skipped, *unsmoothed],
        experts=experts,
        float_compute=[layer.name for layer in plan.layers if layer.is_convolution],
        scheme_choice=None
        if export_format.config.scheme
        else describe_default_schemes(plan.schemes),
    )


def _select_supported_layers(
    requested: ExportFormat, prober: Prober, reference: ReferenceOutput
) -> tuple[list[LinearRef], list[str], list[SkippedLayer]]:
    """Return the layers to quantize, the names of all others, and those that failed a check."""
    run = requested.run
    keep = list(requested.config.keep)
    if (library := requested.checkpoint.sentence_model) is not None:
        keep += [name for name, x in prober.linears.items() if x.module in library.float_layers]
    layers, kept, skipped = select_layers(
        prober, keep, find_irreplaceable_layers(prober, reference), run
    )
    report_skipped_layers(skipped, run)
    for reason, weights in prober.coverage.group_unsupported().items():
        if weights[0].reason != "router":  # the report of the experts names these
            run.note(f"not quantized ({reason}): {format_name_list((w.name for w in weights), 2)}")
    excluded = requested.exclude_layers(layers)
    return [layer for layer in layers if layer.name not in excluded], kept + excluded, skipped


def _select_fallback(
    requested: ExportFormat,
    job: QuantizationJob,
    layers: Sequence[LinearRef],
    schemes: Mapping[str, str],
) -> list[str]:
    def evaluate(names: Collection[str], *arguments: Any) -> None:
        selected = {name: scheme for name, scheme in schemes.items() if name in names}
        evaluate_fake_quantized(job.prober, selected, *arguments)

    groups = requested.group_layers(layers, job.prober.wiring.fused)
    return select_module_fallback(requested, job, split_into_fused_units(schemes, groups), evaluate)


def _evaluate_rtn_baseline(
    prober: Prober,
    schemes: Mapping[str, str],
    batches: Sequence[CalibrationBatch],
    reference_outputs: Sequence[ForwardOutput],
) -> OutputMetrics | None:
    """Return the metrics of round-to-nearest as a baseline for GPTQ; None without GPTQ."""
    if not batches or not any(scheme in HESSIAN_SCHEMES for scheme in schemes.values()):
        return None
    comparison = ModelComparison(prober.kind)
    evaluate_fake_quantized(prober, schemes, batches, reference_outputs, comparison)
    return comparison.row()
