"""The compressed-tensors format, and the fallback of `--format auto` to the mlscale format."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from mlscale.core.errors import UserError
from mlscale.core.runs.reporter import WarningNote
from mlscale.quant.formatting import format_name_list
from mlscale.quant.quantize.consumers import (
    ExportLoader,
    find_vllm_incompatibility,
    get_compressed_loaders,
)
from mlscale.quant.quantize.fold import apply_norm_folds, plan_norm_folds
from mlscale.quant.quantize.formats.base import ExportPlan, QuantizationJob, QuantizationSummary
from mlscale.quant.quantize.formats.compressed_support import (
    describe_unsupported_kinds,
    find_incompatibility,
    find_layers_to_exclude,
    find_unloadable_experts,
)
from mlscale.quant.quantize.formats.safetensors import (
    HUGGING_FACE_KIND,
    MlscaleFormat,
    SafetensorsFormat,
)
from mlscale.quant.quantize.layers import calibrate_layers
from mlscale.quant.quantize.transforms import ReferenceOutput
from mlscale.quant.runtime.experts import ExpertLinear, find_unfused_experts
from mlscale.quant.runtime.gpt2 import can_export_as_opt
from mlscale.quant.runtime.kept_experts import find_experts_skipped_by_vllm
from mlscale.quant.runtime.names import strip_quantized_suffix
from mlscale.quant.runtime.restore import read_quant_metadata, read_stored_tensors
from mlscale.quant.schemes.declarations import EXPORT_SCHEMES
from mlscale.quant.structure.fused import FusedGroup
from mlscale.quant.structure.linears import LinearRef

MIN_FOLDED_FRACTION = 0.5
"""If fewer of the norms can take SmoothQuant's scales, `--format auto` applies them at run time."""


class CompressedTensorsFormat(SafetensorsFormat):
    """The format that Transformers and vLLM load without custom code."""

    name = "compressed-tensors"
    verification_hint = "try --format mlscale"

    @property
    def _is_required(self) -> bool:
        """Whether the user asked for this format, so that it cannot fall back."""
        return self.config.format == self.name

    def quantize(self, job: QuantizationJob) -> QuantizationSummary:
        """Quantize the model, and report experts whose activations the export leaves unrounded."""
        summary = super().quantize(job)
        if summary.export_format is self and any(
            getattr(parameters["down_proj"][0], "input_rounding", None) == "int8"
            for parameters in find_unfused_experts(self.model).values()
        ):
            self.run.note(
                "8-bit experts are exported as weight-only (W8A16), the form that transformers "
                "loads; load_quantized and the reported error also quantize their activations"
            )
        if summary.export_format is self and (names := find_experts_skipped_by_vllm(self.model)):
            self.run.note(
                WarningNote(
                    f"vLLM cannot load this export: it skips the 16-bit experts "
                    f"{format_name_list(names, 2)}, which Transformers needs fused next to "
                    "integer experts; use --scheme fp8, or keep all experts or none"
                )
            )
        return summary

    def exclude_layers(self, layers: Sequence[LinearRef]) -> list[str]:
        """Exclude a few convolutions, and unloadable experts if the format is required."""
        names = find_layers_to_exclude(self.model, layers, self.config.main_scheme)
        if names:
            kinds = describe_unsupported_kinds([layer for layer in layers if layer.name in names])
            self.run.note(
                f"kept in 16 bits because {self.name} does not support {kinds}: "
                f"{format_name_list(names, 2)}"
            )
        if not self._is_required:
            return names
        remaining = [layer for layer in layers if layer.name not in names]
        experts = find_unloadable_experts(self.model, remaining, self.config.main_scheme)
        if experts:
            self.run.note(
                "the experts stay in 16 bits because transformers cannot load quantized experts "
                f"into {type(self.model).__name__}; use --format mlscale to quantize them"
            )
        return names + experts

    def group_layers(
        self, layers: Sequence[LinearRef], fused: Sequence[FusedGroup]
    ) -> list[FusedGroup]:
        """Group all experts if the format is required: Transformers loads them with one scheme."""
        if not self._is_required:
            return list(fused)
        experts = tuple(layer.name for layer in layers if isinstance(layer.module, ExpertLinear))
        return [group for group in fused if group[0] not in experts] + [experts]

    def plan_export(
        self, job: QuantizationJob, schemes: Mapping[str, str], reference: ReferenceOutput
    ) -> ExportPlan:
        """Check the layers, and fold SmoothQuant's scales, which cannot be stored, into norms."""
        prober = job.prober
        if reason := find_incompatibility(self.config, prober, schemes, reference):
            return self._fall_back(reason)
        scheme = EXPORT_SCHEMES[self.config.main_scheme]
        if not scheme.smooths:
            return ExportPlan(self, scheme.name)
        job.progress.total += prober.num_batches()
        layers = [prober.linears[name] for name in schemes]
        maxima, divisors = calibrate_layers(prober, layers, self.config.alpha, self.run)
        plan = plan_norm_folds(prober, layers, divisors, reference)
        min_folds = 1 if self._is_required else max(1, MIN_FOLDED_FRACTION * plan.num_norms)
        if len(plan.folds) < min_folds:
            return self._fall_back(
                f"SmoothQuant scales cannot be folded into the norms of {type(self.model).__name__}"
            )
        apply_norm_folds(plan.folds, reference)
        unreached = [name for name, maxima_I in maxima.items() if not maxima_I.any()]
        return ExportPlan(self, scheme.uncalibrated_name, plan.skipped, unreached)

    def get_loaders(self) -> list[ExportLoader]:
        """Return Transformers with the compressed-tensors package, and `load_quantized`."""
        return get_compressed_loaders(self.model)

    def find_vllm_incompatibility(self) -> str:
        """Check the architecture and the group sizes."""
        return find_vllm_incompatibility(self.model)

    def finish(self, directory: Path) -> None:
        """Report the stored weights whose names differ from the checkpoint's."""
        if self.checkpoint.kind != HUGGING_FACE_KIND or can_export_as_opt(self.model):
            return
        stored = read_stored_tensors(directory, lazy=True)
        weights = {
            strip_quantized_suffix(name) for name, tensor in stored.items() if tensor.dim() > 1
        }
        weights -= {name for name, _ in self.model.named_buffers()}
        metadata = read_quant_metadata(directory)
        renamed = metadata["stored_names"]["renamed"]
        weights -= {renamed.get(name, name) for name in metadata["tied"].values()}
        if new_names := sorted(weights - self.checkpoint.state.keys()):
            self.run.note(
                "the checkpoint has other names for these tensors of the export, which loaders "
                f"other than Transformers may not find: {format_name_list(new_names, 2)}"
            )

    def _fall_back(self, reason: str) -> ExportPlan:
        finding = f"{self.name} does not support this model: {reason}"
        if self._is_required:
            raise UserError(finding, "use --format mlscale and load it with load_quantized()")
        self.run.note(f"using the mlscale format because {finding}")
        fallback = MlscaleFormat(self.config, self.checkpoint, self.run)
        fallback.progress = self.progress
        return ExportPlan(fallback, self.config.main_scheme)
