"""Write the quantized model to a staging directory, verify it and move it into place."""

from __future__ import annotations

from pathlib import Path

from mlscale.core.config.serialization import to_dict
from mlscale.core.errors import WorkFailed
from mlscale.core.runs.overwriting import PROGRESS_DIR
from mlscale.core.runs.reporter import WARNING_PREFIX, InfoNote
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.streaming.chunked import allow_small_chunks
from mlscale.core.user_code.trust import format_resume_command
from mlscale.quant.analysis.progress import ProgressCounter
from mlscale.quant.calibration.examples import ModelInputs
from mlscale.quant.quantize.formats.base import ExportFormat, QuantizationSummary
from mlscale.quant.quantize.publish import (
    EXPORT_STAGING_DIR,
    list_export_files,
    publish_export,
    remove_directory,
)
from mlscale.quant.quantize.rows import VerificationTable
from mlscale.quant.quantize.stages import Stages
from mlscale.quant.runtime.restore import MODEL_SUBDIR


def export_model(
    summary: QuantizationSummary, inputs: ModelInputs, stages: Stages | None = None
) -> VerificationTable | None:
    """Save and verify the quantized model, and return the verification record.

    Without a run directory, nothing is written and None is returned.

    Args:
        summary: Summary of the quantization, with its format.
        inputs: A batch for comparing the reloaded model with the in-memory model.
        stages: Receives the progress; None for an ONNX file, whose format reports its own.

    Raises:
        WorkFailed: The disk is full or verification failed. An earlier model is unchanged.
    """
    export_format = summary.export_format
    checkpoint = export_format.checkpoint
    run = export_format.run
    if run.path is None:
        return None
    staging = run.path / EXPORT_STAGING_DIR
    remove_directory(staging)
    progress = stages.progress if stages else ProgressCounter(run)
    if stages:
        stages.begin(stages.shares.writing)
    progress.report_status("writing the export")
    try:
        export_format.write(staging, summary)
    except BaseException:
        remove_directory(staging)
        raise
    if stages:
        stages.begin(stages.shares.verification)
    try:
        with allow_small_chunks():
            verification = export_format.verify(staging, inputs, progress)
    except WorkFailed as error:
        raise _make_verification_failure(error, run, run.path, export_format) from error
    export_format.finish(staging)
    publish_export(run, run.path)
    if checkpoint.ignores_custom_code:
        run.note(
            InfoNote(  # the summary prints its own warning
                f"{WARNING_PREFIX}the export omits the checkpoint's custom code (auto_map), and "
                "computes what "
                f"{type(checkpoint.model).__name__} from Transformers does"
            )
        )
    return verification


def _make_verification_failure(
    error: WorkFailed, run: Run, run_path: Path, export_format: ExportFormat
) -> WorkFailed:
    """Add the export's location, a hint and a partial result to a verification error."""
    directory = run_path
    retry = f"run `{format_resume_command(run_path, to_dict(run.config))}`"
    if run.directory is not None and run.directory.has_replaced_result:
        directory = run_path / PROGRESS_DIR  # The earlier run is about to return.
        retry = "repeat the command"
    location = f"the unverified export is in {directory / EXPORT_STAGING_DIR}"
    if list_export_files(run_path):
        location += f", and {run_path / MODEL_SUBDIR} still has the earlier model"
    hint = error.hint or export_format.verification_hint
    if export_format.stores_blocks:
        hint += f"; to retry the verification without quantizing again, {retry}"
    failure = WorkFailed(f"{error.message}; {location}", hint)
    failure.partial = Result(
        study=run.study,
        status="failed",
        protocol={"format": export_format.name},
        tables={"verification": {"status": "failed", "reason": error.message}},
    )
    return failure
