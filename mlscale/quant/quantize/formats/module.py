"""The mlscale format for a custom, torchvision or timm module, which has no Transformers config."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Collection, Sequence
from pathlib import Path

import torch
from torch import nn

from mlscale.core.config.fields import format_flag
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.runs.run import Run
from mlscale.quant.analysis.forward import ForwardOutput
from mlscale.quant.analysis.measurement import accumulate_error
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.calibration.examples import CalibrationBatch, CalibrationData
from mlscale.quant.custom.forward import inspect_module_output
from mlscale.quant.formatting import format_name_list
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.metrics.outputs import sqnr_db
from mlscale.quant.planning.placement import move_model
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.consumers import ExportLoader, find_device
from mlscale.quant.quantize.fallback import Unit, select_module_fallback
from mlscale.quant.quantize.formats.base import (
    ExportPlan,
    ExportSize,
    QuantizationJob,
    QuantizationPlan,
    QuantizationSummary,
)
from mlscale.quant.quantize.formats.safetensors import MlscaleFormat
from mlscale.quant.quantize.keep import resolve_kept_layers
from mlscale.quant.quantize.layer_schemes import assign_schemes
from mlscale.quant.quantize.layers import QuantizedLayers
from mlscale.quant.quantize.module_plan import ModulePlan, WeightOnlyParameter
from mlscale.quant.quantize.plan import apply_plan
from mlscale.quant.quantize.results import compute_stored_bytes, measure_output_bytes
from mlscale.quant.quantize.simulation import simulate_export
from mlscale.quant.quantize.unfuse import FusedExperts
from mlscale.quant.runtime.convert import QuantizedLayerInfo
from mlscale.quant.runtime.module_files import Int8Tensor, check_storable, save_module
from mlscale.quant.runtime.restore import load_quantized
from mlscale.quant.schemes.declarations import CALIBRATED_SCHEMES, W8

TRANSFORMERS_ONLY_OPTIONS = ("target_mb", "target_bpw", "target_kl")


class ModuleFormat(MlscaleFormat):
    """Stores every weight matrix of a module in int8, and is loaded into an instance of it."""

    verification_hint = "exclude the layer with --keep"

    def __init__(self, config: QuantizeConfig, checkpoint: Checkpoint, run: Run) -> None:
        super().__init__(config, checkpoint, run)
        flags = [format_flag(name) for name in TRANSFORMERS_ONLY_OPTIONS if getattr(config, name)]
        if config.format not in ("auto", self.name):
            flags.append(f"--format {config.format}")
        if flags:
            raise UserError(
                f"{flags[0]} requires a Transformers model, not {type(self.model).__name__}",
                "remove it; --keep and --scheme select the precision of a module's layers",
            )
        check_storable(self.model)
        assert checkpoint.module is not None  # noqa: S101 - it selects this format
        self._source = checkpoint.module
        self._weight_only: list[WeightOnlyParameter] = []
        self._stored: dict[str, Int8Tensor] = {}

    def prepare(self, examples: CalibrationData) -> dict[str, FusedExperts]:
        """Determine the module's output. Any experts stay fused, and are stored as weights only."""
        config = self.config
        forward = inspect_module_output(
            self.model, examples, config.model_output, self.run, allows_detections=bool(config.task)
        )
        self.bind_forward = forward.bind
        self.has_comparable_outputs = forward.is_comparable
        return {}

    def quantize(self, job: QuantizationJob) -> QuantizationSummary:
        """Quantize all layers except those of `--keep`, and a few that would degrade the model."""
        module_plan = ModulePlan(job.prober)
        coverage = job.prober.coverage
        kept = resolve_kept_layers(self.config.keep, module_plan.layer_names, coverage.routers)
        kept += self._select_fallback(job, module_plan, kept)
        layers, schemes, self._weight_only, small = assign_schemes(
            self.config.scheme, *module_plan.select(kept)
        )
        if not layers and not self._weight_only:
            raise UserError("no layer is left to quantize", "exclude fewer layers with --keep")
        stored = {weight.name for weight in module_plan.weight_only}
        if others := [weight.name for weight in coverage.excluded if weight.name not in stored]:
            self.run.note(f"not quantized (not a layer's weight): {format_name_list(others, 2)}")

        scheme = self.config.main_scheme
        plan = QuantizationPlan(
            layers=layers,
            schemes=schemes,
            kept=[*kept, *small],
            skipped=(),
            export=ExportPlan(self, scheme),
            is_calibrated=scheme in CALIBRATED_SCHEMES,
            rtn_baseline=None,
        )
        summary = apply_plan(plan, job)
        names = [weight.name for weight in self._weight_only]
        return summary._replace(
            schemes={**summary.schemes, **dict.fromkeys(names, W8.name)},
            heads=(),
            float_compute=[*summary.float_compute, *names],
        )

    def _select_fallback(
        self, job: QuantizationJob, plan: ModulePlan, kept: Collection[str]
    ) -> list[str]:
        default = assign_schemes(None, *plan.select(kept))
        units: list[Unit] = [(layer.name,) for layer in default.layers]
        units += (weight.layers for weight in default.weight_only)

        def evaluate(
            names: Collection[str],
            batches: Sequence[CalibrationBatch],
            references: Sequence[ForwardOutput],
            comparison: ModelComparison,
        ) -> None:
            selected = default._replace(
                layers=[layer for layer in default.layers if layer.name in names],
                weight_only=[weight for weight in default.weight_only if weight.layers[0] in names],
            )
            with simulate_export(self.model, selected, None, max_bytes=sys.maxsize):
                accumulate_error(job.prober, comparison, batches, references)

        return select_module_fallback(self, job, units, evaluate)

    def quantize_layers(self, job: QuantizationJob, plan: QuantizationPlan) -> QuantizedLayers:
        """Replace the planned layers, and round the weights of the others in place."""
        self._stored = {weight.name: weight.quantize() for weight in self._weight_only}
        records = [self._describe(weight) for weight in self._weight_only]
        quantized = super().quantize_layers(job, plan)
        with torch.no_grad():
            for weight in self._weight_only:
                weight.parameter.copy_(self._stored[weight.name].dequantize())
        return dataclasses.replace(quantized, records=[*quantized.records, *records])

    def _describe(self, weight: WeightOnlyParameter) -> QuantizedLayerInfo:
        stored = self._stored[weight.name]
        values = weight.parameter.detach().flatten(1)
        return QuantizedLayerInfo(
            name=weight.name,
            features_in=values.shape[1],
            features_out=values.shape[0],
            is_transposed=False,
            weight_sqnr_db=sqnr_db(values, stored.dequantize().flatten(1)),
            num_bytes=stored.codes.nbytes + stored.scale.nbytes,
            num_bytes_before=values.nbytes,
        )

    def write(self, directory: Path, summary: QuantizationSummary) -> None:
        """Write the weights, the metadata and the script that loads them without mlscale."""
        architecture = self._source.architecture
        metadata = self.describe(summary) | {
            "prefix": self._source.prefix,
            "architecture": architecture and dataclasses.asdict(architecture),
        }
        shard_bytes = int(1e9 * self.config.shard_gb)
        save_module(directory, self.model, self._stored, metadata, shard_bytes=shard_bytes)
        self._write_unused_tensors(directory)

    def get_loaders(self) -> list[ExportLoader]:
        """Return `load_quantized`, with a new instance of the module."""

        def load(directory: Path) -> nn.Module:
            instance = self._source.build()
            if instance is self.model:
                raise WorkFailed("the module can neither be copied nor built a second time")
            load_quantized(directory, instance)
            move_model(instance, str(find_device(self.model)))
            return instance

        return [ExportLoader("load_quantized", load)]

    def measure(self, summary: QuantizationSummary, num_weights: int) -> ExportSize:
        """Return the sizes, in which the weights that compute in floating point count as int8."""
        saved_bytes = sum(weight.saved_bytes for weight in self._weight_only)
        num_bytes = compute_stored_bytes(self.model) - saved_bytes
        num_output_bytes = measure_output_bytes(self.run, ".safetensors") or num_bytes
        return ExportSize(num_bytes, num_output_bytes, 8 * num_bytes / num_weights)
