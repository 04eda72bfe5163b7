"""Write the quantized model, verify it, and only then give its folder the final name."""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING, Any

from mlscale import __version__
from mlscale.core.errors import WorkFailed
from mlscale.core.files import writing
from mlscale.core.results import Result
from mlscale.core.tokenizer_files import align_auto_tokenizer
from mlscale.quant.quantize.consumers import find_vllm_obstacle
from mlscale.quant.quantize.gguf import verify_gguf, write_gguf
from mlscale.quant.quantize.results import get_scheme_name
from mlscale.quant.quantize.verify import OUTPUT_TOLERANCE, verify_export
from mlscale.quant.runtime.compressed import METHOD
from mlscale.quant.runtime.restore import SUBFOLDER
from mlscale.quant.runtime.stored import CODE, DESCRIPTION, NAMES, copy_beside, save_quantised
from mlscale.quant.schemes.llm_int8 import THRESHOLD
from mlscale.quant.schemes.plain import GROUP

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from mlscale.core.runs import Run
    from mlscale.quant.calibration.examples import Inputs
    from mlscale.quant.loading.checkpoint import Checkpoint
    from mlscale.quant.quantize.config import QuantizeConfig
    from mlscale.quant.quantize.results import Done

STAGING_FOLDER = ".unverified"
"""A process that is killed while it writes or verifies leaves this folder, not `model`."""
EXPORT_MARKERS = (DESCRIPTION, "model.gguf")
"""Every complete export has one of these files."""


def export(
    config: QuantizeConfig,
    run: Run,
    checkpoint: Checkpoint,
    done: Done,
    inputs: Inputs,
    tell: Callable[[str], None],
) -> dict[str, Any] | None:
    """Save and verify the quantized model, and return the verification record.

    Args:
        config: Settings of the run.
        run: Receives the files; without a directory nothing is written and None is returned.
        checkpoint: Holds the quantized model and its tokenizer.
        done: Summary of the quantization.
        inputs: A batch for comparing the reloaded model with the in-memory model.
        tell: Progress callback.

    Raises:
        WorkFailed: The disk is full or verification failed. No model is left behind.
    """
    if run.path is None:
        return None
    folder, staging = run.path / SUBFOLDER, run.path / STAGING_FOLDER
    shutil.rmtree(staging, ignore_errors=True)
    _remove_earlier_export(folder)
    try:
        _write(staging, config, checkpoint, done)
        try:
            verification = _verify(staging, run, checkpoint, done, inputs, tell)
        except WorkFailed as error:
            raise _describe_failure(error, run, done.form) from error
        names = _publish(staging, folder)
    finally:
        shutil.rmtree(staging, ignore_errors=True)
    run.artifacts += [f"{SUBFOLDER}/{name}" for name in names]
    return verification


def _write(folder: Path, config: QuantizeConfig, checkpoint: Checkpoint, done: Done) -> None:
    model, tokenizer = checkpoint.model, checkpoint.tokenizer
    if done.form == "gguf":
        quantized = [layer.name for layer in done.replaced]
        write_gguf(folder, model, tokenizer, config.scheme, quantized, name=str(config.ckpt))
        return
    description = {
        "scheme": get_scheme_name(config),
        "alpha": config.alpha if config.scheme == "smoothquant" else None,
        "threshold": THRESHOLD if config.scheme == "llm-int8" else None,
        "group": GROUP if config.scheme in ("w4-group", "gptq") else None,
        "source": {"kind": checkpoint.kind, "weights": checkpoint.weights_note},
        "transposed": [layer.name for layer in done.replaced if layer.is_transposed],
        "mlscale": __version__,
        "kept": list(done.kept),
        "heads": list(done.heads),
        "calibration": done.calibrated_on(),
    }
    shard_bytes = int(1e9 * config.shard_gb)
    save_quantised(folder, model, description, shard_bytes=shard_bytes, form=done.form)
    copy_beside(checkpoint.folder, folder)
    if checkpoint.kind == "gguf" and tokenizer is not None:
        with writing(folder):
            tokenizer.save_pretrained(folder)
    align_auto_tokenizer(folder)


def _verify(
    folder: Path,
    run: Run,
    checkpoint: Checkpoint,
    done: Done,
    inputs: Inputs,
    tell: Callable[[str], None],
) -> dict[str, Any]:
    model = checkpoint.model
    assert model is not None  # noqa: S101 - it was quantized
    if done.form == "gguf":
        gguf = verify_gguf(folder, model, checkpoint.tokenizer)
        for note in gguf.notes:
            run.note(note)
        rows: list[dict[str, Any]] = [
            {"loader": name, "status": "passed", "output_error": None, "reason": None}
            for name in gguf.loaders
        ]
        return {"status": "passed" if rows else "skipped", "loaders": rows, "gguf": gguf.to_json()}
    rows = verify_export(folder, model, done.form, inputs, tell)
    for row in rows:
        if row["reason"]:
            run.note(f"the export was not verified with {row['loader']}: {row['reason']}")
    obstacle = find_vllm_obstacle(model, done.form)
    return {
        "status": "passed",
        "loaders": rows,
        "tolerance": OUTPUT_TOLERANCE,
        "vllm": {"meets_requirements": not obstacle, "reason": obstacle or None},
    }


def _describe_failure(error: WorkFailed, run: Run, form: str) -> WorkFailed:
    """Return the error with a hint and with the record for `result.json`."""
    advice = "try --format mlscale" if form == METHOD else "try another --format or --scheme"
    failure = WorkFailed(error.message, f"the export was deleted; {error.hint or advice}")
    failure.partial = Result(
        study=run.study,
        status="failed",
        protocol={"format": form},
        tables={"verification": {"status": "failed", "reason": error.message}},
    )
    return failure


def _remove_earlier_export(folder: Path) -> None:
    """Delete the model files of an earlier run, which may differ in format or sharding."""
    weights = [f"{stem}*.safetensors*" for stem in NAMES.values()]
    with writing(folder):
        for pattern in (*weights, f"{CODE}.py", *EXPORT_MARKERS):
            for path in folder.glob(pattern):
                path.unlink()


def _publish(staging: Path, folder: Path) -> list[str]:
    """Move the verified files into the destination, the marker file last; return their names."""
    paths = sorted(staging.iterdir(), key=lambda path: (path.name in EXPORT_MARKERS, path.name))
    with writing(folder):
        if folder.exists():
            for path in paths:
                shutil.move(path, folder / path.name)
        else:
            staging.rename(folder)
    return [path.name for path in paths]
