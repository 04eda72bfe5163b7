"""Write the quantized model to a staging directory, verify it and move it into place."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.config import to_dict
from mlscale.core.data.model_files import GENERATION_CONFIG_FILE
from mlscale.core.data.tokenizer_files import align_auto_tokenizer
from mlscale.core.errors import WorkFailed
from mlscale.core.runs.results import Result
from mlscale.core.system.files import translate_write_errors
from mlscale.core.user_code.trust import format_resume_command
from mlscale.quant.formatting import format_name_list
from mlscale.quant.quantize.auxiliary_files import (
    copy_files,
    find_auxiliary_files,
    find_license_files,
)
from mlscale.quant.quantize.consumers import find_vllm_incompatibility
from mlscale.quant.quantize.gguf import verify_gguf, write_gguf
from mlscale.quant.quantize.gguf.naming import (
    get_size_label,
    get_type_label,
    link_conventional_name,
)
from mlscale.quant.quantize.gguf.writer import (
    GGUF_FILE_NAME,
    count_file_bytes,
    serialize_metadata,
    write_tensors,
)
from mlscale.quant.quantize.provenance import add_provenance, get_source_name, read_provenance
from mlscale.quant.quantize.publish import (
    EXPORT_STAGING_DIR,
    list_export_files,
    publish_export,
    remove_directory,
)
from mlscale.quant.quantize.results import get_scheme_name
from mlscale.quant.quantize.verify import OUTPUT_TOLERANCE, verify_export
from mlscale.quant.runtime.compressed import COMPRESSED_TENSORS
from mlscale.quant.runtime.gpt2 import can_export_as_opt
from mlscale.quant.runtime.names import strip_quantized_suffix
from mlscale.quant.runtime.restore import MODEL_SUBDIR, read_stored_tensors
from mlscale.quant.runtime.save import save_quantized
from mlscale.quant.schemes.llm_int8 import OUTLIER_THRESHOLD
from mlscale.quant.schemes.plain import DEFAULT_GROUP_SIZE
from mlscale.version import __version__

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from torch import Tensor

    from mlscale.core.runs.run import Run
    from mlscale.quant.calibration.examples import ModelInputs
    from mlscale.quant.loading.checkpoint import Checkpoint
    from mlscale.quant.quantize.config import QuantizeConfig
    from mlscale.quant.quantize.gguf.template.verify import TemplateVerifier
    from mlscale.quant.quantize.results import QuantizationSummary
    from mlscale.quant.quantize.rows import VerificationTable

HUGGING_FACE_KIND = "huggingface folder"


def export_model(
    config: QuantizeConfig,
    run: Run,
    checkpoint: Checkpoint,
    summary: QuantizationSummary,
    inputs: ModelInputs,
    on_progress: Callable[[str], None],
    verifier: TemplateVerifier | None = None,
) -> VerificationTable | None:
    """Save and verify the quantized model, and return the verification record.

    Args:
        config: Quantization config.
        run: Receives the files; without a directory nothing is written and None is returned.
        checkpoint: Holds the quantized model and its tokenizer.
        summary: Summary of the quantization.
        inputs: A batch for comparing the reloaded model with the in-memory model.
        on_progress: Progress callback.
        verifier: Verifies a GGUF file that has a template.

    Raises:
        WorkFailed: The disk is full or verification failed. An earlier model is unchanged.
    """
    if run.path is None:
        return None
    staging = run.path / EXPORT_STAGING_DIR
    remove_directory(staging)
    try:
        _write_export(staging, config, checkpoint, summary, run)
    except BaseException:
        remove_directory(staging)
        raise
    try:
        verification = _verify_staged_export(
            staging, run, checkpoint, summary, inputs, on_progress, verifier
        )
    except WorkFailed as error:
        raise _make_verification_failure(error, run, run.path, summary.export_format) from error
    if summary.export_format == COMPRESSED_TENSORS:
        _note_new_tensor_names(staging, checkpoint, run)
    if summary.export_format == "gguf" and not link_conventional_name(
        staging / GGUF_FILE_NAME, str(config.ckpt)
    ):
        run.note(f"{GGUF_FILE_NAME} could not also be linked as MODEL-LABEL.gguf")
    publish_export(run, run.path)
    if checkpoint.ignores_custom_code:
        run.note(
            "WARNING: the export omits the checkpoint's custom code (auto_map), and computes what "
            f"{type(checkpoint.model).__name__} from Transformers does"
        )
    if checkpoint.unused_tensors and verifier is None:  # a template may have them
        run.note(
            f"WARNING: the export lacks the tensors that {type(checkpoint.model).__name__} does "
            f"not use: {format_name_list(checkpoint.unused_tensors)}"
        )
    return verification


def _write_export(
    directory: Path,
    config: QuantizeConfig,
    checkpoint: Checkpoint,
    summary: QuantizationSummary,
    run: Run,
) -> None:
    model: Any = checkpoint.model
    tokenizer = checkpoint.tokenizer
    if summary.export_format == "gguf":
        _write_gguf_export(directory, config, checkpoint, summary, run)
        copy_files(find_license_files(checkpoint), directory)
        return
    description = {
        "scheme": get_scheme_name(config),
        "alpha": config.alpha if config.scheme == "smoothquant" else None,
        "threshold": OUTLIER_THRESHOLD if config.scheme == "llm-int8" else None,
        "group": DEFAULT_GROUP_SIZE if config.scheme in ("w4-group", "gptq") else None,
        "source": {
            "kind": checkpoint.kind,
            "weights": checkpoint.weights_note,
            "metadata": read_provenance(checkpoint, run),
        },
        "transposed": [layer.name for layer in summary.replaced if layer.is_transposed],
        "dtype": checkpoint.dtype,
        "mlscale": __version__,
        "kept": list(summary.kept),
        "heads": list(summary.heads),
        "calibration": summary.describe_calibration(),
    }
    shard_bytes = int(1e9 * config.shard_gb)
    save_quantized(
        directory,
        model,
        description,
        shard_bytes=shard_bytes,
        export_format=summary.export_format,
        source=_get_published_tensors(checkpoint),
    )
    copy_files(find_auxiliary_files(checkpoint), directory)
    if checkpoint.kind == "gguf":
        with translate_write_errors(directory):
            model.generation_config.to_json_file(directory / GENERATION_CONFIG_FILE)
            if tokenizer is not None:
                tokenizer.save_pretrained(directory)
    align_auto_tokenizer(directory)


def _get_published_tensors(checkpoint: Checkpoint) -> Mapping[str, Tensor]:
    """Return the checkpoint's tensors, unless they are a state dict with the names in memory."""
    model: Any = checkpoint.model
    modules = dict(model.named_modules(remove_duplicate=False))
    is_state_dict = all(name.rpartition(".")[0] in modules for name in checkpoint.state)
    return {} if is_state_dict and checkpoint.kind != HUGGING_FACE_KIND else checkpoint.state


def _note_new_tensor_names(directory: Path, checkpoint: Checkpoint, run: Run) -> None:
    model: Any = checkpoint.model
    if checkpoint.kind != HUGGING_FACE_KIND or can_export_as_opt(model):
        return
    stored = read_stored_tensors(directory, lazy=True)
    weights = {strip_quantized_suffix(name) for name, tensor in stored.items() if tensor.dim() > 1}
    weights -= {name for name, _ in model.named_buffers()}
    if new_names := sorted(weights - checkpoint.state.keys()):
        run.note(
            "the checkpoint has other names for these tensors of the export, which loaders "
            f"other than Transformers may not find: {format_name_list(new_names, 2)}"
        )


def _write_gguf_export(
    directory: Path,
    config: QuantizeConfig,
    checkpoint: Checkpoint,
    summary: QuantizationSummary,
    run: Run,
) -> None:
    if summary.gguf_file is None:
        name = get_source_name(checkpoint, str(config.ckpt))
        metadata = serialize_metadata(checkpoint.model, checkpoint.tokenizer, name)
        write_gguf(
            directory,
            checkpoint.model,
            checkpoint.tokenizer,
            config.scheme,
            [layer.name for layer in summary.replaced],
            metadata=add_provenance(metadata, checkpoint, run),
            matrices=summary.gguf_matrices,
            on_progress=run.reporter.progress,
        )
        return
    contents = summary.gguf_file.contents
    tensors = summary.gguf_file.list_tensors()
    label = get_type_label(tensors)
    if config.has_target:
        bits_per_weight = 8 * count_file_bytes(contents.metadata, tensors) / contents.num_weights
        label = config.gguf_size or get_size_label(bits_per_weight)
    write_tensors(directory, contents.metadata, tensors, label, run.reporter.progress)


def _verify_staged_export(
    directory: Path,
    run: Run,
    checkpoint: Checkpoint,
    summary: QuantizationSummary,
    inputs: ModelInputs,
    on_progress: Callable[[str], None],
    verifier: TemplateVerifier | None,
) -> VerificationTable:
    model = checkpoint.model
    assert model is not None  # noqa: S101 - it was quantized
    if summary.export_format == "gguf":
        if verifier is not None:
            gguf = verifier.verify(directory / GGUF_FILE_NAME, run.reporter.progress)
        else:
            gguf = verify_gguf(directory, model, checkpoint.tokenizer, run.reporter.progress)
        for note in gguf.notes:
            run.note(note)
        return {
            "status": "passed" if gguf.loaders else "skipped",
            "loaders": gguf.to_rows(),
            "gguf": gguf.to_json(),
        }
    rows = verify_export(directory, model, summary.export_format, inputs, on_progress)
    for row in rows:
        if row["reason"]:
            run.note(f"the export was not verified with {row['loader']}: {row['reason']}")
    incompatibility = find_vllm_incompatibility(model, summary.export_format)
    return {
        "status": "passed",
        "loaders": rows,
        "tolerance": OUTPUT_TOLERANCE,
        "vllm": {"meets_requirements": not incompatibility, "reason": incompatibility or None},
    }


def _make_verification_failure(
    error: WorkFailed, run: Run, run_path: Path, export_format: str
) -> WorkFailed:
    """Add the export's location, a hint and a partial result to a verification error."""
    advice = (
        "try --format mlscale"
        if export_format == COMPRESSED_TENSORS
        else "try another --format or --scheme"
    )
    location = f"the unverified export is in {run_path / EXPORT_STAGING_DIR}"
    if list_export_files(run_path):
        location += f", and {run_path / MODEL_SUBDIR} still has the earlier model"
    resume = format_resume_command(run_path, to_dict(run.config))
    failure = WorkFailed(
        f"{error.message}; {location}",
        f"{error.hint or advice}; to retry the verification without quantizing again, run "
        f"`{resume}`",
    )
    failure.partial = Result(
        study=run.study,
        status="failed",
        protocol={"format": export_format},
        tables={"verification": {"status": "failed", "reason": error.message}},
    )
    return failure
