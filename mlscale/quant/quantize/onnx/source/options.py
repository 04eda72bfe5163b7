"""Recognize an ONNX file as `--ckpt`, and check the options that come with it."""

from __future__ import annotations

from dataclasses import fields
from pathlib import Path
from typing import Any

from mlscale.core.config.fields import get_display_name
from mlscale.core.data.failed_downloads import reject_failed_download
from mlscale.core.data.model_names import qualify_model_name
from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.quant.loading.file_formats import detect_file_format, is_onnx, make_read_error
from mlscale.quant.quantize.config import ONNX_FIXED_OPTIONS
from mlscale.quant.quantize.onnx.format import OnnxFormat
from mlscale.quant.quantize.tasks.metrics import is_function_task

ONNX_CHECKPOINT_KIND = "onnx"
REJECTED_OPTIONS = frozenset(
    {
        *("base_model", "model_config", "num_heads", "model_factory", "audio", "task_classes"),
        *("full", "min_sqnr_db", *ONNX_FIXED_OPTIONS),
    }
)
TEXT_OPTIONS = ("tokenizer", "encoding", "text_column", "label_column", "seq_len", "pack_rows")
EXAMPLE_OPTIONS = (
    *("sampling", "num_sequences", "num_eval_sequences", "eval_offset", "model_output"),
    *("measure_speed", "keep_budget"),
)
UNUSED_OPTIONS = ("trust", "batch_tokens", "sweep", "sweep_sequences")


def find_onnx_file(config: Any, run: Run) -> Path | None:
    """Return the path of `--ckpt` if it is an ONNX file, given the config of either command.

    Raises:
        UserError: The file is corrupt, the extra is missing, or an option does not apply.
    """
    path = Path(qualify_model_name(config.ckpt, config.revision, config.subfolder))
    if is_onnx_file(path):
        _check_options(config, run)
        OnnxFormat.check_installed(f"reading {path}")
        return path
    if config.inputs:
        raise UserError(
            f"--inputs requires an ONNX file as --ckpt, but {config.ckpt} is not one",
            "use --text, --images, --audio or --model-factory for a PyTorch model",
        )
    return None


def is_onnx_file(path: Path) -> bool:
    """Return whether a path is an ONNX file.

    Raises:
        UserError: The file is unreadable, or it is named like an ONNX file but corrupt.
    """
    if not path.is_file():
        return False
    try:
        with path.open("rb") as file:
            is_graph = is_onnx(file, path.stat().st_size)
    except OSError as error:
        raise make_read_error(path, error) from None
    if not is_graph and path.suffix.lower() == ".onnx":
        _reject_corrupt_file(path)
    return is_graph


def _reject_corrupt_file(path: Path) -> None:
    reject_failed_download(path)
    try:
        detect_file_format(path)  # a checkpoint may have any name
    except UserError:
        raise UserError(
            f"{path} is not a valid ONNX file: it is truncated, or has another format",
            "download or export it again",
        ) from None


def _check_options(config: Any, run: Run) -> None:
    """Reject the options that an ONNX file does not support, and name those that are not used."""
    flags = {
        option.name: get_display_name(option)
        for option in fields(config)
        if getattr(config, option.name) != option.default
    }
    rejected = [flag for name, flag in flags.items() if name in REJECTED_OPTIONS]
    if getattr(config, "format", "auto") not in ("auto", "onnx"):
        rejected.insert(0, f"--format {config.format}")
    if config.device not in ("auto", "cpu"):
        rejected.append(f"--device {config.device}")
    if rejected:
        hint = "use --inputs FILE.npz" if rejected[0] == "--audio" else "remove it"
        raise UserError(f"{rejected[0]} does not apply to an ONNX file", hint)
    sources = [
        flags[name] for name in ("text", "images", "inputs", "weights_only") if name in flags
    ]
    if len(sources) > 1:
        raise UserError(f"{sources[0]} cannot be combined with {sources[1]}", "remove one of them")
    if "task" in flags and not is_function_task(config.task):
        raise UserError(
            "--task has no built-in metric for an ONNX file",
            "pass --task FILE.py:FUNCTION, a function that receives the model and scores it",
        )
    has_examples = config.text or config.images or config.inputs
    unused = {
        "with an ONNX file": UNUSED_OPTIONS,
        "without --text": () if config.text else TEXT_OPTIONS,
        "without --images": () if config.images else ("image_size",),
        "without examples": () if has_examples else EXAMPLE_OPTIONS,
    }
    for condition, names in unused.items():
        if given := [flags[name] for name in names if name in flags]:
            run.note(f"not used {condition}: {', '.join(given)}")
