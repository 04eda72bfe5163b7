"""The memory and disk space that `mlscale quant quantize` needs."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

from torch import nn

from mlscale.core.errors import UserError
from mlscale.core.resources.allocations import format_bytes
from mlscale.core.runs.overwriting import PROGRESS_DIR, REPLACED_RUN_DIR
from mlscale.core.runs.ownership import check_replaceable
from mlscale.core.runs.run import Run
from mlscale.quant.calibration.examples import CalibrationData
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.planning.workload import Workload, count_batch_tokens
from mlscale.quant.quantize.auxiliary_files import (
    find_auxiliary_files,
    find_license_files,
    list_source_directories,
)
from mlscale.quant.quantize.blocks import BLOCKS_DIR
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.gguf.writer import GGUF_FILE_NAME
from mlscale.quant.quantize.onnx.support import WRITTEN_FILES
from mlscale.quant.quantize.publish import EXPORT_STAGING_DIR, list_export_files
from mlscale.quant.quantize.tasks.base import EvalTask
from mlscale.quant.runtime.restore import MODEL_SUBDIR
from mlscale.quant.runtime.save import QUANT_METADATA_FILE
from mlscale.quant.structure.linears import LinearRef

HALF_PRECISION_BYTES = 2


def describe_workload(
    config: QuantizeConfig,
    task: EvalTask[Any] | None,
    data: tuple[CalibrationData, CalibrationData] | None = None,
) -> Workload:
    """Describe the work on the evaluation and calibration data, or on the largest data allowed."""
    batch_tokens = max(config.batch_tokens, config.seq_len)
    if data is not None:
        batch_tokens = max(count_batch_tokens(examples, config.batch_tokens) for examples in data)
    task_tokens = task.batch_tokens if task else 0
    uses_hessians = config.uses_gptq
    return Workload(
        batch_tokens=max(batch_tokens, task_tokens),
        logit_tokens=task_tokens,
        uses_gradients=config.has_target or (config.selects_gguf_types and uses_hessians),
        uses_hessians=uses_hessians,
        exports=True,
    )


class DiskSpace(NamedTuple):
    """The bytes that the blocks and the export will take, which exist together."""

    blocks: int
    export: int


def check_disk_space(estimate: Callable[[], DiskSpace], run: Run) -> None:
    """Check that the finished blocks and the export fit on the disk, next to an earlier model.

    Args:
        estimate: Returns the sizes of the stored blocks and of the export.
        run: The run, which may have no directory.

    Raises:
        UserError: There is not enough free space.
    """
    run_path = run.path
    if run_path is None:
        return
    space = estimate()
    needed = max(0, space.blocks - _count_bytes((run_path / BLOCKS_DIR).glob("*")))
    needed += max(0, space.export - _count_bytes((run_path / EXPORT_STAGING_DIR).rglob("*")))
    free = shutil.disk_usage(run_path).free
    if needed <= free:
        return
    hint = "free some disk space, or choose another directory with --out DIR"
    if earlier := _describe_earlier_files(run_path):
        hint += f"; if you no longer need them, delete these files of the earlier run: {earlier}"
    raise UserError(
        f"not enough disk space in {run_path}: quantization needs about "
        f"{format_bytes(needed)}, but only {format_bytes(free)} is free",
        hint,
    )


def _describe_earlier_files(run_path: Path) -> str:
    """List the large directories of an earlier run, where they are once this one is rejected."""
    sizes = {MODEL_SUBDIR: _count_bytes(list_export_files(run_path))}
    for name in (BLOCKS_DIR, EXPORT_STAGING_DIR, PROGRESS_DIR):
        sizes[name] = _count_bytes((run_path / REPLACED_RUN_DIR / name).rglob("*"))
    return ", ".join(
        f"{run_path / name} ({format_bytes(size)})" for name, size in sizes.items() if size
    )


def count_unquantized_bytes(model: nn.Module, layers: Iterable[LinearRef]) -> int:
    """Return the size in 16 bits of all parameters but the weights of some layers."""
    num_weights = sum(param.numel() for param in model.parameters())
    return HALF_PRECISION_BYTES * (num_weights - sum(layer.num_weights for layer in layers))


def _count_bytes(paths: Iterable[Path]) -> int:
    """Return the size of the files among some paths, counting linked files once."""
    stats = (path.lstat() for path in paths if path.is_file())
    return sum({stat.st_ino: stat.st_size for stat in stats}.values())


def check_model_directory(config: QuantizeConfig, checkpoint: Checkpoint, run: Run) -> None:
    """Reject an export that would replace its checkpoint, its template or a file of the user's."""
    if run.path is None or run.directory is None:
        return
    directory = run.path / MODEL_SUBDIR
    # An adapter's base model is an input too, although no option names it.
    inputs = [path for path in list_source_directories(checkpoint) if path is not None]
    inputs = [path for path in inputs if path.resolve() not in directory.resolve().parents]
    files = list_export_files(run.path)
    check_replaceable(files, owned=files, inputs=[checkpoint.path, *inputs], destination=run.path)
    if config.format == "gguf":
        names = [GGUF_FILE_NAME, *find_license_files(checkpoint)]
    elif config.format == "onnx" and checkpoint.module is not None:
        names = list(WRITTEN_FILES)
    elif config.format == "onnx":
        names = ["config.json", *WRITTEN_FILES, *find_auxiliary_files(checkpoint)]
    else:
        names = ["config.json", QUANT_METADATA_FILE, *find_auxiliary_files(checkpoint)]
    run.directory.check_writable(f"{MODEL_SUBDIR}/{name}" for name in names)
