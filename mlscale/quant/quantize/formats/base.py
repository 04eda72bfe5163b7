"""The steps of `quant quantize` that depend on the export format."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from mlscale.core.runs.run import Run
from mlscale.quant.analysis.forward import make_forward
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.progress import ProgressCounter
from mlscale.quant.analysis.rows import OutputMetrics
from mlscale.quant.calibration.examples import CalibrationBatch, CalibrationData, ModelInputs
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.quantize.blocks import BlockStore
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.layers import QuantizedLayers
from mlscale.quant.quantize.rows import (
    GgufTable,
    OnnxTable,
    SchemeChoiceTable,
    UnusedTensorsTable,
    VerificationTable,
)
from mlscale.quant.quantize.transforms import ReferenceOutput, SkippedLayer
from mlscale.quant.quantize.unfuse import FusedExperts, unfuse_experts
from mlscale.quant.runtime.convert import QuantizedLayerInfo
from mlscale.quant.schemes.declarations import FormatName
from mlscale.quant.structure.experts import ExpertsTable
from mlscale.quant.structure.fused import FusedGroup
from mlscale.quant.structure.linears import LinearRef

if TYPE_CHECKING:
    from mlscale.quant.analysis.forward import ForwardBinder, ForwardOutput
    from mlscale.quant.quantize.resources import DiskSpace


class QuantizationJob(NamedTuple):
    """The model and data to quantize, and the place for finished work.

    Attributes:
        prober: Holds the model and the calibration data.
        unfused: The model's unfused experts. Those that stay in 16 bits are fused again.
        batches: Held-out batches, on which a KL target is measured.
        reference_outputs: Outputs of the unquantized model on `batches`.
        compared: The batches of the result's metrics, and the same outputs on them.
        progress: Progress counter.
        store: Holds the finished blocks; None without a run directory.
        fingerprint: Hash of the model and the calibration data.
    """

    prober: Prober
    unfused: dict[str, FusedExperts]
    batches: Sequence[CalibrationBatch]
    reference_outputs: Sequence[ForwardOutput]
    compared: tuple[Sequence[CalibrationBatch], Sequence[ForwardOutput]]
    progress: ProgressCounter
    store: BlockStore | None
    fingerprint: str


class ExportPlan(NamedTuple):
    """The export format and the quantization scheme to apply.

    Attributes:
        export_format: The requested format, or its fallback.
        scheme: Quantization scheme; "w8a8" if SmoothQuant's scales were folded into the norms.
        skipped: Layers that stay unsmoothed.
        unreached: Names of the layers without inputs in the calibration for folded scales.
    """

    export_format: ExportFormat
    scheme: str
    skipped: Sequence[SkippedLayer] = ()
    unreached: Sequence[str] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class QuantizationPlan:
    """The decisions that precede quantization.

    Args:
        layers: Layers to quantize.
        schemes: Quantization scheme by layer name.
        kept: Names of the layers that stay in 16 bits.
        skipped: Layers that failed the replacement check.
        export: The export format, and the outcome of folding SmoothQuant's scales.
        is_calibrated: Whether any scheme uses calibration data.
        rtn_baseline: Metrics of round-to-nearest; None without GPTQ.
    """

    layers: Sequence[LinearRef]
    schemes: Mapping[str, str]
    kept: Sequence[str]
    skipped: Sequence[SkippedLayer]
    export: ExportPlan
    is_calibrated: bool
    rtn_baseline: OutputMetrics | None


class QuantizationSummary(NamedTuple):
    """A record of which layers were quantized, and how.

    Attributes:
        export_format: The format that stores these layers; never `auto`.
        schemes: Quantization scheme by layer name.
        replaced: Records of the quantized layers.
        kept: Names of the layers kept in 16 bits.
        heads: Names of the LM heads, which are also kept in 16 bits.
        calibration: Calibration data, or None if the scheme needs none.
        rtn_baseline: Metrics of the round-to-nearest baseline; None without GPTQ.
        skipped: Layers that failed a numerical check of a transform.
        experts: The experts and routers of a mixture-of-experts model; None for other models.
        gguf: The types and predicted errors of the matrices, if mlscale's GGUF encoders ran.
        float_compute: The quantized layers that have no integer kernel.
        onnx: The interface of an ONNX model, and its layers in floating point.
        scheme_choice: Which layers got w8 without `--scheme`, and why.
    """

    export_format: ExportFormat
    schemes: Mapping[str, str]
    replaced: Sequence[QuantizedLayerInfo]
    kept: Sequence[str]
    heads: Sequence[str]
    calibration: CalibrationData | None
    rtn_baseline: OutputMetrics | None
    skipped: Sequence[SkippedLayer]
    experts: ExpertsTable | None = None
    gguf: GgufTable | None = None
    float_compute: Sequence[str] = ()
    onnx: OnnxTable | None = None
    scheme_choice: SchemeChoiceTable | None = None

    def describe_calibration(self) -> dict[str, Any] | None:
        """Return the source and token count of the calibration data, or None if none was used."""
        examples = self.calibration
        if examples is None:
            return None
        return {"text": examples.source.to_json(), "num_tokens": examples.num_positions}


class ExportSize(NamedTuple):
    """The size metrics of a quantized model, as the result defines them."""

    num_bytes: int
    num_output_bytes: int
    bits_per_weight: float
    bytes_per_token: int | None = None


class ExportedModel(NamedTuple):
    """A quantized model that another runtime than PyTorch computes.

    Attributes:
        module: Has the inputs and outputs of the original module.
        forward: Runs it on a batch.
        load_float32: Returns `forward` for the unquantized model in that runtime; None if the
            original ran there.
    """

    module: Callable[..., Any]
    forward: Callable[[ModelInputs], ForwardOutput]
    load_float32: Callable[[], Callable[[ModelInputs], ForwardOutput]] | None = None


class ExportFormat(ABC):
    """Checks, quantizes, writes and verifies one checkpoint. The methods are in calling order.

    Args:
        config: Quantization config. A format may fill in defaults, so read `config` afterward.
        checkpoint: Holds the model, which is quantized in place.
        run: Receives notes.

    Attributes:
        name: The format in the result.
        verification_hint: What to try if the written files fail verification.
        stores_blocks: Whether a resumed run reuses the layers that are already quantized.
        progress: Counts the steps of the export.
        exported: Set by `quantize` if it leaves `model` unchanged, and all evaluations use this.
        bind_forward: Returns the function that runs the model, or a reloaded export.
        has_comparable_outputs: Whether the outputs of two models can be paired value by value.

    Raises:
        UserError: The format cannot store the model, its tokenizer or the options.
    """

    name: ClassVar[FormatName]
    verification_hint: ClassVar[str] = "try another --format or --scheme"
    stores_blocks: ClassVar[bool] = True

    @classmethod  # noqa: B027 - optional
    def check_installed(cls) -> None:
        """Raise a `UserError` if a required package is missing, before the checkpoint is read."""

    def __init__(self, config: QuantizeConfig, checkpoint: Checkpoint, run: Run) -> None:
        self.config = config
        self.checkpoint = checkpoint
        self.model: Any = checkpoint.model
        self.run = run
        self.progress = ProgressCounter(run)
        self.bind_forward: ForwardBinder = make_forward
        self.has_comparable_outputs = True
        self.exported: ExportedModel | None = None

    def prepare(self, examples: CalibrationData) -> dict[str, FusedExperts]:
        """Make the model ready for analysis on its examples, and return its unfused experts."""
        return unfuse_experts(self.model)

    @abstractmethod
    def estimate_disk_space(self) -> DiskSpace:
        """Return the size of all blocks and of the export; with a target, the smallest possible."""

    def extend_fingerprint(self, fingerprint: str) -> str:
        """Add the format's own inputs to the fingerprint on which the stored blocks depend."""
        return fingerprint

    def check_outputs(self) -> None:  # noqa: B027 - optional
        """Run the checks that need the outputs of the unquantized model."""

    @abstractmethod
    def quantize(self, job: QuantizationJob) -> QuantizationSummary:
        """Quantize the model in place. `LayerwiseFormat` does so with the next four methods.

        Raises:
            UserError: A layer name, a target or the format is invalid for this model.
            WorkFailed: The model's values are not finite, or the disk is full.
        """

    def exclude_layers(self, layers: Sequence[LinearRef]) -> list[str]:
        """Return and report the layers that stay in 16 bits so that the format is usable."""
        return []

    def group_layers(
        self, layers: Sequence[LinearRef], fused: Sequence[FusedGroup]
    ) -> list[FusedGroup]:
        """Return the groups of layers to which a target must give one bit width."""
        return list(fused)

    def plan_export(
        self, job: QuantizationJob, schemes: Mapping[str, str], reference: ReferenceOutput
    ) -> ExportPlan:
        """Return the format that takes over from here, and the scheme to apply.

        Args:
            job: Holds the model, still unmodified.
            schemes: Scheme by name for each layer that will be quantized.
            reference: Output of the unmodified model.

        Raises:
            UserError: The requested format does not support the model.
        """
        return ExportPlan(self, self.config.main_scheme)

    def quantize_layers(self, job: QuantizationJob, plan: QuantizationPlan) -> QuantizedLayers:
        """Quantize the planned layers in place, and round the remaining weights to 16 bits."""
        raise NotImplementedError(f"{type(self).__name__} does not quantize layer by layer")

    @abstractmethod
    def write(self, directory: Path, summary: QuantizationSummary) -> None:
        """Write the quantized model and its auxiliary files.

        Raises:
            WorkFailed: The disk is full.
        """

    @abstractmethod
    def verify(
        self, directory: Path, inputs: ModelInputs, on_progress: Callable[[str], None]
    ) -> VerificationTable:
        """Reload the files as their consumers will, and compare them with the model in memory.

        Raises:
            WorkFailed: A loader fails, or its model differs.
        """

    def finish(self, directory: Path) -> None:  # noqa: B027 - optional
        """Complete a verified export before it is moved into place."""

    def describe_unused_tensors(self) -> UnusedTensorsTable:
        """Return the checkpoint's tensors that are not part of the exported model."""
        return {"names": list(self.checkpoint.unused_tensors), "kept_in": None}

    @abstractmethod
    def measure(self, summary: QuantizationSummary, num_weights: int) -> ExportSize:
        """Return the size of the quantized model, which had `num_weights` parameters."""
