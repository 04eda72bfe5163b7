"""Write the quantized model to a staging directory, verify it and move it into place."""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING

from mlscale.core.data.model_files import find_files
from mlscale.core.data.tokenizer_files import align_auto_tokenizer
from mlscale.core.errors import WorkFailed
from mlscale.core.runs.results import Result
from mlscale.core.system.files import translate_write_errors
from mlscale.quant.formatting import format_name_list
from mlscale.quant.quantize.auxiliary_files import (
    AUXILIARY_PATTERNS,
    copy_auxiliary_files,
)
from mlscale.quant.quantize.consumers import find_vllm_incompatibility
from mlscale.quant.quantize.gguf import verify_gguf, write_gguf
from mlscale.quant.quantize.gguf.naming import (
    get_size_label,
    get_type_label,
    link_conventional_name,
    remove_links,
)
from mlscale.quant.quantize.gguf.writer import GGUF_FILE_NAME, count_file_bytes, write_tensors
from mlscale.quant.quantize.results import get_scheme_name
from mlscale.quant.quantize.verify import OUTPUT_TOLERANCE, verify_export
from mlscale.quant.runtime.compressed import COMPRESSED_TENSORS
from mlscale.quant.runtime.restore import MODEL_SUBDIR
from mlscale.quant.runtime.save import (
    QUANT_METADATA_FILE,
    REMOTE_CODE_MODULE,
    WEIGHT_FILE_STEMS,
    save_quantized,
)
from mlscale.quant.schemes.llm_int8 import OUTLIER_THRESHOLD
from mlscale.quant.schemes.plain import DEFAULT_GROUP_SIZE
from mlscale.version import __version__

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from mlscale.core.runs.run import Run
    from mlscale.quant.calibration.examples import ModelInputs
    from mlscale.quant.loading.checkpoint import Checkpoint
    from mlscale.quant.quantize.config import QuantizeConfig
    from mlscale.quant.quantize.gguf.template.verify import TemplateVerifier
    from mlscale.quant.quantize.results import QuantizationSummary
    from mlscale.quant.quantize.rows import VerificationTable

EXPORT_STAGING_DIR = ".unverified"
"""A process that is killed during export leaves this directory behind instead of `model`."""
EXPORT_MARKER_FILES = (QUANT_METADATA_FILE, "model.gguf")
"""Every complete export has one of these files."""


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
        WorkFailed: The disk is full or verification failed. No model is left behind.
    """
    if run.path is None:
        return None
    directory, staging = run.path / MODEL_SUBDIR, run.path / EXPORT_STAGING_DIR
    shutil.rmtree(staging, ignore_errors=True)
    _remove_earlier_export(directory)
    try:
        _write_export(staging, config, checkpoint, summary, run)
        try:
            verification = _verify_staged_export(
                staging, run, checkpoint, summary, inputs, on_progress, verifier
            )
        except WorkFailed as error:
            raise _make_verification_failure(error, run, summary.export_format) from error
        names = _publish(staging, directory)
    finally:
        shutil.rmtree(staging, ignore_errors=True)
    if summary.export_format == "gguf":
        if link := link_conventional_name(directory / GGUF_FILE_NAME, str(config.ckpt)):
            names.append(link)
        else:
            run.note(f"{GGUF_FILE_NAME} could not also be linked as MODEL-LABEL.gguf")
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
    run.artifacts += [f"{MODEL_SUBDIR}/{name}" for name in names]
    return verification


def _write_export(
    directory: Path,
    config: QuantizeConfig,
    checkpoint: Checkpoint,
    summary: QuantizationSummary,
    run: Run,
) -> None:
    model, tokenizer = checkpoint.model, checkpoint.tokenizer
    if summary.export_format == "gguf":
        _write_gguf_export(directory, config, checkpoint, summary, run)
        return
    description = {
        "scheme": get_scheme_name(config),
        "alpha": config.alpha if config.scheme == "smoothquant" else None,
        "threshold": OUTLIER_THRESHOLD if config.scheme == "llm-int8" else None,
        "group": DEFAULT_GROUP_SIZE if config.scheme in ("w4-group", "gptq") else None,
        "source": {"kind": checkpoint.kind, "weights": checkpoint.weights_note},
        "transposed": [layer.name for layer in summary.replaced if layer.is_transposed],
        "dtype": checkpoint.dtype,
        "mlscale": __version__,
        "kept": list(summary.kept),
        "heads": list(summary.heads),
        "calibration": summary.describe_calibration(),
    }
    shard_bytes = int(1e9 * config.shard_gb)
    save_quantized(
        directory, model, description, shard_bytes=shard_bytes, export_format=summary.export_format
    )
    copy_auxiliary_files(checkpoint, directory)
    if checkpoint.kind == "gguf" and tokenizer is not None:
        with translate_write_errors(directory):
            tokenizer.save_pretrained(directory)
    align_auto_tokenizer(directory)


def _write_gguf_export(
    directory: Path,
    config: QuantizeConfig,
    checkpoint: Checkpoint,
    summary: QuantizationSummary,
    run: Run,
) -> None:
    if summary.gguf_file is None:
        write_gguf(
            directory,
            checkpoint.model,
            checkpoint.tokenizer,
            config.scheme,
            [layer.name for layer in summary.replaced],
            name=str(config.ckpt),
            on_progress=run.reporter.progress,
        )
        return
    contents, tensors = summary.gguf_file.contents, summary.gguf_file.list_tensors()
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


def _make_verification_failure(error: WorkFailed, run: Run, export_format: str) -> WorkFailed:
    """Add a hint and a partial result for `result.json` to a verification error."""
    advice = (
        "try --format mlscale"
        if export_format == COMPRESSED_TENSORS
        else "try another --format or --scheme"
    )
    failure = WorkFailed(error.message, f"the export was deleted; {error.hint or advice}")
    failure.partial = Result(
        study=run.study,
        status="failed",
        protocol={"format": export_format},
        tables={"verification": {"status": "failed", "reason": error.message}},
    )
    return failure


def _remove_earlier_export(directory: Path) -> None:
    """Delete the model files of an earlier run, which may differ in format or sharding."""
    weights = [f"{stem}*.safetensors*" for stem in WEIGHT_FILE_STEMS.values()]
    with translate_write_errors(directory):
        remove_links(directory / GGUF_FILE_NAME)
        for pattern in (*weights, f"{REMOTE_CODE_MODULE}.py", *EXPORT_MARKER_FILES):
            for path in directory.glob(pattern):
                path.unlink()


def _publish(staging: Path, directory: Path) -> list[str]:
    """Move the verified files into the destination, the marker file last; return their names."""
    names = sorted(find_files(staging, ("**/*",)), key=lambda name: name in EXPORT_MARKER_FILES)
    with translate_write_errors(directory):
        if directory.exists():
            for path in find_files(directory, AUXILIARY_PATTERNS).values():  # of an earlier model
                path.unlink()
            for name in names:
                (directory / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.move(staging / name, directory / name)
        else:
            staging.rename(directory)
    return names
