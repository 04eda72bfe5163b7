"""The steps that the two safetensors formats share, and the mlscale format."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from mlscale.core.data.model_files import GENERATION_CONFIG_FILE
from mlscale.core.data.source import to_file_keys
from mlscale.core.data.tokenizer_files import align_auto_tokenizer
from mlscale.core.runs.reporter import InfoNote
from mlscale.core.runs.run import Run
from mlscale.core.streaming.tensor import has_lazy_tensors
from mlscale.core.system.files import translate_write_errors
from mlscale.quant.calibration.examples import ModelInputs
from mlscale.quant.loading.checkpoint import Checkpoint, count_tensor_bytes
from mlscale.quant.quantize.auxiliary_files import copy_files, find_auxiliary_files
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.consumers import ExportLoader, get_mlscale_loaders
from mlscale.quant.quantize.formats.base import (
    ExportSize,
    QuantizationJob,
    QuantizationPlan,
    QuantizationSummary,
)
from mlscale.quant.quantize.keep import exclude_kept_layers
from mlscale.quant.quantize.layers import QuantizedLayers, quantize_layers
from mlscale.quant.quantize.mixed_precision import INT4_SCHEME, compute_layer_bytes
from mlscale.quant.quantize.plan import LayerwiseFormat
from mlscale.quant.quantize.provenance import read_provenance
from mlscale.quant.quantize.publish import UNUSED_TENSORS_DIR
from mlscale.quant.quantize.resources import DiskSpace, count_unquantized_bytes
from mlscale.quant.quantize.results import (
    compute_stored_bytes,
    get_scheme_name,
    measure_output_bytes,
)
from mlscale.quant.quantize.rows import UnusedTensorsTable, VerificationTable
from mlscale.quant.quantize.sentence_export import check_remote_code, verify_sentence_export
from mlscale.quant.quantize.verify import OUTPUT_TOLERANCE, verify_export
from mlscale.quant.runtime.compressed import COMPRESSED_TENSORS
from mlscale.quant.runtime.convert import round_unquantized_weights
from mlscale.quant.runtime.save import iter_quantized_layers, save_quantized, write_weights
from mlscale.quant.schemes.declarations import EXPORT_SCHEMES
from mlscale.quant.schemes.llm_int8 import OUTLIER_THRESHOLD
from mlscale.quant.structure.linears import find_linears
from mlscale.version import __version__

HUGGING_FACE_KIND = "huggingface folder"


class SafetensorsFormat(LayerwiseFormat):
    """A Transformers model directory, written from a model with mlscale's quantized layers."""

    @abstractmethod
    def get_loaders(self) -> list[ExportLoader]:
        """Return the loaders that verify the export."""

    @abstractmethod
    def find_vllm_incompatibility(self) -> str:
        """Return why vLLM is not expected to load the export, or ""."""

    def estimate_disk_space(self) -> DiskSpace:
        """Return the size of the quantized layers, and of the whole model."""
        layers = exclude_kept_layers(find_linears(self.model).linears, self.config.keep)
        scheme = INT4_SCHEME if self.config.has_target else self.config.main_scheme
        block_bytes = sum(compute_layer_bytes(layer, scheme) for layer in layers)
        other_bytes = count_unquantized_bytes(self.model, layers)
        unused_bytes = count_tensor_bytes(self.checkpoint.unused_tensors.values())
        return DiskSpace(block_bytes, block_bytes + other_bytes + unused_bytes)

    def quantize_layers(self, job: QuantizationJob, plan: QuantizationPlan) -> QuantizedLayers:
        """Replace the planned layers with quantized layers."""
        config = self.config
        quantized = quantize_layers(
            job.prober,
            plan.layers,
            plan.schemes,
            list(job.prober.examples.batches(config.batch_tokens)),
            alpha=config.alpha,
            run=self.run,
            on_progress=job.progress,
            store=job.store,
            gptq_scales=config.gptq_scales,
        )
        round_unquantized_weights(self.model)
        return quantized

    def describe(self, summary: QuantizationSummary) -> dict[str, Any]:
        """Return the metadata on how the model was quantized."""
        config = self.config
        checkpoint = self.checkpoint
        scheme = EXPORT_SCHEMES[config.main_scheme]
        return {
            "scheme": get_scheme_name(config, summary),
            "alpha": config.alpha if scheme.smooths else None,
            "threshold": OUTLIER_THRESHOLD if scheme.keeps_outliers else None,
            "group": scheme.group_size,
            "source": {
                "kind": checkpoint.kind,
                "weights": checkpoint.weights_note,
                "metadata": read_provenance(checkpoint, self.run),
            },
            "transposed": [layer.name for layer in summary.replaced if layer.is_transposed],
            "dtype": checkpoint.dtype,
            "mlscale": __version__,
            "kept": list(summary.kept),
            "heads": list(summary.heads),
            "calibration": _describe_calibration(summary),
        }

    def write(self, directory: Path, summary: QuantizationSummary) -> None:
        """Write the weights, the config, the metadata and the tokenizer."""
        checkpoint = self.checkpoint
        save_quantized(
            directory,
            self.model,
            self.describe(summary),
            shard_bytes=int(1e9 * self.config.shard_gb),
            export_format=self.name,
            source=self._get_published_tensors(),
        )
        self._write_unused_tensors(directory)
        copy_files(find_auxiliary_files(checkpoint), directory)
        if checkpoint.kind == "gguf":  # a GGUF input has no such files to copy
            with translate_write_errors(directory):
                self.model.generation_config.to_json_file(directory / GENERATION_CONFIG_FILE)
                if checkpoint.tokenizer is not None:
                    checkpoint.tokenizer.save_pretrained(directory)
        if checkpoint.sentence_model is None:  # otherwise `AutoTokenizer` defines the tokens
            align_auto_tokenizer(directory)

    def verify(
        self, directory: Path, inputs: ModelInputs, on_progress: Callable[[str], None]
    ) -> VerificationTable:
        """Compare the weights and outputs of each loader's model."""
        loaders = self.get_loaders()
        # Each layer is a step in the model itself, and in each reloaded one.
        num_models = 1 + sum(not loader.unavailable for loader in loaders)
        num_models += 0 if self.checkpoint.sentence_model is None else 2
        self.progress.total += num_models * sum(1 for _ in iter_quantized_layers(self.model))
        rows = verify_export(directory, self.model, loaders, inputs, on_progress, self.bind_forward)
        if self.checkpoint.sentence_model is not None:
            too_large = "it would load the whole model into memory"
            rows += verify_sentence_export(
                directory,
                self.checkpoint.sentence_model,
                inputs,
                on_progress,
                trust=self.config.trust,
                has_remote_code=self.name != COMPRESSED_TENSORS,
                unavailable=too_large if has_lazy_tensors(self.model) else loaders[0].unavailable,
            )
        for row in rows:
            if row["reason"]:
                self.run.note(
                    InfoNote(f"the export was not verified with {row['loader']}: {row['reason']}")
                )
        incompatibility = self.find_vllm_incompatibility()
        return {
            "status": "passed",
            "loaders": rows,
            "tolerance": OUTPUT_TOLERANCE,
            "vllm": {"meets_requirements": not incompatibility, "reason": incompatibility or None},
        }

    def describe_unused_tensors(self) -> UnusedTensorsTable:
        """Return the tensors that the model does not load, and the directory that has them."""
        names = list(self.checkpoint.unused_tensors)
        return {"names": names, "kept_in": UNUSED_TENSORS_DIR if names else None}

    def measure(self, summary: QuantizationSummary, num_weights: int) -> ExportSize:
        """Return the sizes. Bits per weight refer to the tensors, without the files' headers."""
        num_bytes = compute_stored_bytes(self.model)
        num_output_bytes = measure_output_bytes(self.run, ".safetensors") or num_bytes
        return ExportSize(num_bytes, num_output_bytes, 8 * num_bytes / num_weights)

    def _write_unused_tensors(self, directory: Path) -> None:
        if tensors := self.checkpoint.unused_tensors:
            subdirectory = directory / Path(UNUSED_TENSORS_DIR).name
            with translate_write_errors(subdirectory):
                subdirectory.mkdir()
            shard_bytes = int(1e9 * self.config.shard_gb)
            write_weights(subdirectory, "tensors", tensors, shard_bytes, unchanged=tensors)

    def _get_published_tensors(self) -> Mapping[str, Tensor]:
        """Return the checkpoint's tensors, unless they are a state dict with the model's names."""
        checkpoint = self.checkpoint
        modules = dict(self.model.named_modules(remove_duplicate=False))
        is_state_dict = all(name.rpartition(".")[0] in modules for name in checkpoint.state)
        return {} if is_state_dict and checkpoint.kind != HUGGING_FACE_KIND else checkpoint.state


class MlscaleFormat(SafetensorsFormat):
    """mlscale's own format, which stores every scheme and layer, with the code that loads them."""

    name = "mlscale"

    def __init__(self, config: QuantizeConfig, checkpoint: Checkpoint, run: Run) -> None:
        if checkpoint.sentence_model is not None:
            check_remote_code(checkpoint.sentence_model)
        super().__init__(config, checkpoint, run)

    def get_loaders(self) -> list[ExportLoader]:
        """Return Transformers with the export's remote code, and `load_quantized`."""
        return get_mlscale_loaders(self.model)

    def find_vllm_incompatibility(self) -> str:
        """Return that vLLM does not read this format."""
        return f"the format is not {COMPRESSED_TENSORS}"


def _describe_calibration(summary: QuantizationSummary) -> dict[str, Any] | None:
    calibration = summary.describe_calibration()
    return calibration and calibration | {"text": to_file_keys(calibration["text"])}
