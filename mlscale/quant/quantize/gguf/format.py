"""The GGUF formats of the built-in architectures.

There are two, because their encoders write different bytes for the same type (see `tensors.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from mlscale.core.data.model_files import GENERATION_CONFIG_FILE
from mlscale.core.errors import UserError
from mlscale.core.resources.allocations import format_bytes
from mlscale.core.resources.allocator import keep_freed_memory
from mlscale.core.runs.run import Run
from mlscale.core.streaming.tensor import has_lazy_tensors
from mlscale.quant.calibration.examples import ModelInputs
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.loading.gguf_defaults import POOLING_ATTRIBUTE
from mlscale.quant.loading.gguf_header import read_gguf_header
from mlscale.quant.options import TextCalibrationOptions
from mlscale.quant.quantize.auxiliary_files import (
    copy_files,
    find_auxiliary_files,
    find_license_files,
)
from mlscale.quant.quantize.config import DEFAULT_NUM_SEQUENCES, DEFAULT_SHARD_GB, QuantizeConfig
from mlscale.quant.quantize.formats.base import (
    ExportSize,
    QuantizationJob,
    QuantizationPlan,
    QuantizationSummary,
)
from mlscale.quant.quantize.gguf.activity import count_bytes_per_token, count_calibration_tokens
from mlscale.quant.quantize.gguf.architecture import check_architecture
from mlscale.quant.quantize.gguf.contents import EncodedFile, convert_model
from mlscale.quant.quantize.gguf.embeddings import Embedder, load_embedder
from mlscale.quant.quantize.gguf.encoder import GgufEncoder
from mlscale.quant.quantize.gguf.layout import GgufLayout, plan_gguf_layout
from mlscale.quant.quantize.gguf.naming import (
    get_size_label,
    get_type_label,
    link_conventional_name,
)
from mlscale.quant.quantize.gguf.quantize import GgufQuantizer
from mlscale.quant.quantize.gguf.tensor_errors import read_calibration_size
from mlscale.quant.quantize.gguf.tensors import (
    StoredMatrix,
    fake_quantize_gguf_weights,
    load_stored_matrices,
)
from mlscale.quant.quantize.gguf.verify import GgufVerification, verify_gguf
from mlscale.quant.quantize.gguf.writer import (
    GGUF_FILE_NAME,
    check_gguf_installed,
    check_gguf_support,
    compute_gguf_bytes,
    count_file_bytes,
    serialize_metadata,
    write_gguf,
    write_tensors,
)
from mlscale.quant.quantize.keep import exclude_kept_layers
from mlscale.quant.quantize.layers import QuantizedLayers, begin_or_resume
from mlscale.quant.quantize.plan import LayerwiseFormat
from mlscale.quant.quantize.provenance import add_provenance, get_source_name
from mlscale.quant.quantize.resources import (
    HALF_PRECISION_BYTES,
    DiskSpace,
    count_unquantized_bytes,
)
from mlscale.quant.quantize.results import compute_stored_bytes, measure_output_bytes
from mlscale.quant.quantize.rows import VerificationTable
from mlscale.quant.runtime.convert import round_unquantized_weights
from mlscale.quant.runtime.restore import MODEL_SUBDIR
from mlscale.quant.runtime.standalone import load_generation_config
from mlscale.quant.schemes.declarations import EXPORT_SCHEMES, GPTQ
from mlscale.quant.schemes.ggml.block_types import BLOCK_TYPES
from mlscale.quant.structure.linears import find_linears


class GgufFormat(LayerwiseFormat):
    """A GGUF file whose linear layers have the scheme's type, encoded by the `gguf` package."""

    name = "gguf"

    @classmethod
    def check_installed(cls) -> None:
        """Check for the `gguf` package."""
        check_gguf_installed()

    def __init__(self, config: QuantizeConfig, checkpoint: Checkpoint, run: Run) -> None:
        super().__init__(config, checkpoint, run)
        self._matrices: Mapping[str, StoredMatrix] | None = None
        self._embedder: Embedder | None = None
        # These settings are part of the header, whose size counts toward a target
        files = find_auxiliary_files(checkpoint)
        if generation_file := files.get(GENERATION_CONFIG_FILE):
            load_generation_config(self.model, generation_file.parent)
        self._prepare_converter()
        self._check_shard_size()

    def estimate_disk_space(self) -> DiskSpace:
        """Return the size of the encoded linear layers, and of the file."""
        layers = exclude_kept_layers(find_linears(self.model).linears, self.config.keep)
        names = [layer.name for layer in layers]
        num_bytes = compute_gguf_bytes(self.model, None, self.config.main_scheme, names)
        return DiskSpace(num_bytes - count_unquantized_bytes(self.model, layers), num_bytes)

    def quantize_layers(self, job: QuantizationJob, plan: QuantizationPlan) -> QuantizedLayers:
        """Give the planned layers the values of their encoded blocks."""
        scheme = self.config.main_scheme
        store = job.store
        round_unquantized_weights(self.model)  # GGUF blocks are computed from the rounded weights
        if store is not None:
            store.add_to_key(self.name)
            begin_or_resume(store, [[linear] for linear in plan.layers], plan.schemes, self.run)
        records, kept = fake_quantize_gguf_weights(plan.layers, scheme, job.progress, store)
        if store is not None:
            self._matrices = load_stored_matrices(self.model, plan.layers, scheme, store)
        return QuantizedLayers(records, kept=kept)

    def write(self, directory: Path, summary: QuantizationSummary) -> None:
        """Write the file, and copy the license."""
        self._write_file(directory, summary)
        copy_files(find_license_files(self.checkpoint), directory)

    def verify(
        self, directory: Path, inputs: ModelInputs, on_progress: Callable[[str], None]
    ) -> VerificationTable:
        """Compare the file's tokens and logits. llama.cpp takes text, so `inputs` is not used."""
        verification = self._verify_file(directory)
        for note in verification.notes:
            self.run.note(note)
        return {
            "status": "passed" if verification.loaders else "skipped",
            "loaders": verification.to_rows(),
            "gguf": verification.to_json(),
        }

    def finish(self, directory: Path) -> None:
        """Link the file under its conventional name."""
        if not link_conventional_name(directory / GGUF_FILE_NAME, str(self.config.ckpt)):
            self.run.note(f"{GGUF_FILE_NAME} could not also be linked as MODEL-LABEL.gguf")

    def measure(self, summary: QuantizationSummary, num_weights: int) -> ExportSize:
        """Return the sizes. Bits per weight refer to the whole file."""
        # The model has the decoded weights, which `compute_stored_bytes` counts in 16 bits
        saved = sum(layer.num_bytes_before // 2 - layer.num_bytes for layer in summary.replaced)
        num_bytes = compute_stored_bytes(self.model) - saved
        file_bytes = measure_output_bytes(self.run, f"/{GGUF_FILE_NAME}") or num_bytes
        bytes_per_token = None
        if self.run.path is not None and self._embedder is None:
            header = read_gguf_header(self.run.path / MODEL_SUBDIR / GGUF_FILE_NAME)
            bytes_per_token = count_bytes_per_token(header)
        return ExportSize(num_bytes, file_bytes, 8 * file_bytes / num_weights, bytes_per_token)

    def _prepare_converter(self) -> None:
        check_architecture(self.model)  # an unsupported model makes its pooling irrelevant
        self._load_embedder()  # the tokenizer's conversion depends on it
        for note in check_gguf_support(
            self.model, self.config.main_scheme, self.checkpoint.tokenizer
        ):
            self.run.note(note)

    def _load_embedder(self, score_labels: Sequence[str] = ()) -> None:
        self._embedder = load_embedder(self.checkpoint, score_labels)
        if self._embedder is not None:
            setattr(self.model, POOLING_ATTRIBUTE, self._embedder.pooling_type)
            for note in self._embedder.describe():
                self.run.note(note)

    def _check_shard_size(self) -> None:
        """Reject a `--shard-gb` that the single file would exceed, or else report it as unused."""
        shard_gb = self.config.shard_gb
        if shard_gb == DEFAULT_SHARD_GB:
            return
        if (num_bytes := self.estimate_disk_space().export) > 1e9 * shard_gb:
            raise UserError(
                f"--shard-gb {shard_gb:g} is less than the GGUF file, which takes about "
                f"{format_bytes(num_bytes)} and is not split",
                "remove --shard-gb, and split the file with llama.cpp's llama-gguf-split",
            )
        self.run.note("--shard-gb is unused, because GGUF files are not split")

    def _write_file(self, directory: Path, summary: QuantizationSummary) -> None:
        checkpoint = self.checkpoint
        name = get_source_name(checkpoint, str(self.config.ckpt))
        metadata = serialize_metadata(self.model, checkpoint.tokenizer, name)
        write_gguf(
            directory,
            self.model,
            checkpoint.tokenizer,
            self.config.main_scheme,
            [layer.name for layer in summary.replaced],
            metadata=add_provenance(metadata, checkpoint, self.run),
            matrices=self._matrices,
            on_progress=self.progress.report_part,
        )

    def _verify_file(self, directory: Path) -> GgufVerification:
        tokenizer = self.checkpoint.tokenizer
        return verify_gguf(
            directory, self.model, tokenizer, self.progress.report_part, self._embedder
        )


class TypedGgufFormat(GgufFormat):
    """A GGUF file from mlscale's encoders, for `--gguf-type`, `--scheme gptq` or a target.

    Attributes:
        layout: The contents of the file.
    """

    _file: EncodedFile  # set by `quantize`

    def __init__(self, config: QuantizeConfig, checkpoint: Checkpoint, run: Run) -> None:
        super().__init__(config, checkpoint, run)
        self.layout, num_calibration_tokens = self._plan_file()
        self.config = _select_calibration_size(config, num_calibration_tokens)

    def estimate_disk_space(self) -> DiskSpace:
        """Return the size of the encoded matrices, and of the file."""
        num_bytes = self._estimate_file_bytes()
        return DiskSpace(0 if self.config.gguf_type in ("F16", "BF16") else num_bytes, num_bytes)

    def quantize(self, job: QuantizationJob) -> QuantizationSummary:
        """Select a type for every matrix, including the embeddings, and encode it."""
        if not has_lazy_tensors(self.model):  # Streaming has its own limit on freed memory.
            keep_freed_memory()
        encoder = GgufEncoder(
            self.config, job.prober, self.layout, job.store, job.progress, self.run
        )
        summary, self._file = GgufQuantizer(encoder).quantize(
            self, job.fingerprint, job.batches, job.reference_outputs
        )
        return summary

    def measure(self, summary: QuantizationSummary, num_weights: int) -> ExportSize:
        """Count the file's weights: a template omits the vision tower, and may untie the head."""
        return super().measure(summary, self.layout.contents.num_weights)

    def _plan_file(self) -> tuple[GgufLayout, int]:
        """Return the layout of the file, and the default number of calibration tokens."""
        checkpoint = self.checkpoint
        name = get_source_name(checkpoint, str(self.config.ckpt))
        contents = convert_model(self.model, checkpoint.tokenizer, name)
        metadata = add_provenance(contents.metadata, checkpoint, self.run)
        layout = plan_gguf_layout(self.config, replace(contents, metadata=metadata))
        return layout, count_calibration_tokens(self.model.config.hidden_size, 1.0)

    def _estimate_file_bytes(self) -> int:
        """Estimate the size of the file. A KL target is assumed to need 4 bits."""
        config = self.config
        layout = self.layout
        num_weights = sum(matrix.numel for matrix in layout.selected)
        half_bytes = layout.fixed_bytes + HALF_PRECISION_BYTES * num_weights
        if layout.max_bytes is not None:
            return min(layout.max_bytes, half_bytes)
        scheme = GPTQ if config.has_target else EXPORT_SCHEMES[config.main_scheme]
        if block_type := BLOCK_TYPES.get(config.gguf_type or scheme.gguf_type):
            return layout.fixed_bytes + int(num_weights * block_type.bits_per_weight / 8)
        return half_bytes

    def _write_file(self, directory: Path, summary: QuantizationSummary) -> None:
        contents = self._file.contents
        tensors = self._file.list_tensors()
        label = get_type_label(tensors)
        if self.config.has_target:
            num_bytes = count_file_bytes(contents.metadata, tensors)
            label = self.config.gguf_size or get_size_label(8 * num_bytes / contents.num_weights)
        write_tensors(directory, contents.metadata, tensors, label, self.progress.report_part)


def _select_calibration_size(config: QuantizeConfig, num_tokens: int) -> QuantizeConfig:
    """Fill in the number of calibration sequences, unless it is given or nothing calibrates."""
    if config.num_sequences is not None or not config.uses_gptq:
        return config
    if config.reuse_errors and (size := read_calibration_size(config.reuse_errors)):
        is_default = config.seq_len == TextCalibrationOptions.seq_len
        return replace(
            config, num_sequences=size[0], seq_len=size[1] if is_default else config.seq_len
        )
    length = max(config.seq_len, TextCalibrationOptions.seq_len)
    num_sequences = -(-num_tokens // length)
    return replace(config, num_sequences=max(DEFAULT_NUM_SEQUENCES, num_sequences))
