"""The memory and disk space that `mlscale quant quantize` needs."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from mlscale.core.errors import UserError
from mlscale.core.resources.allocations import format_bytes
from mlscale.core.runs.files import REPLACED_RUN_DIR, discard_replaced_run
from mlscale.core.system.files import translate_write_errors
from mlscale.quant.linears import find_linears
from mlscale.quant.planning.workload import Workload, count_batch_tokens
from mlscale.quant.quantize.allocation import get_size_budget
from mlscale.quant.quantize.blocks import BLOCKS_DIR
from mlscale.quant.quantize.config import DEFAULT_SHARD_GB
from mlscale.quant.quantize.formats import FOUR_BIT_SCHEMES
from mlscale.quant.quantize.gguf import compute_gguf_bytes
from mlscale.quant.quantize.gguf.tensors import GGUF_TENSOR_TYPES
from mlscale.quant.quantize.mixed_precision import INT4_SCHEME, INT8_SCHEME, compute_layer_bytes
from mlscale.quant.quantize.publish import EXPORT_STAGING_DIR, list_export_files, remove_directory
from mlscale.quant.quantize.task import EVAL_BATCH_TOKENS
from mlscale.quant.runtime.restore import MODEL_SUBDIR
from mlscale.quant.schemes.ggml.block_types import BLOCK_TYPES

if TYPE_CHECKING:
    from collections.abc import Iterable

    from torch import nn

    from mlscale.core.runs.run import Run
    from mlscale.quant.calibration.examples import CalibrationData
    from mlscale.quant.loading.checkpoint import Checkpoint
    from mlscale.quant.quantize.config import QuantizeConfig
    from mlscale.quant.quantize.task_tables import EvalTask

HALF_PRECISION_BYTES = 2


def describe_workload(
    config: QuantizeConfig,
    task: EvalTask | None,
    data: tuple[CalibrationData, CalibrationData] | None = None,
) -> Workload:
    """Describe the work on the evaluation and calibration data, or on the largest data allowed."""
    batch_tokens = max(config.batch_tokens, config.length)
    if data is not None:
        batch_tokens = max(count_batch_tokens(examples, config.batch_tokens) for examples in data)
    task_tokens = count_batch_tokens(task.examples, EVAL_BATCH_TOKENS) if task else 0
    uses_hessians = config.uses_gptq
    return Workload(
        batch_tokens=max(batch_tokens, task_tokens),
        logit_tokens=task_tokens,
        uses_gradients=config.has_target or (config.selects_gguf_types and uses_hessians),
        uses_hessians=uses_hessians,
        exports=True,
    )


class DiskSpace(NamedTuple):
    """The bytes that the missing blocks and the export will take, which exist together."""

    blocks: int
    export: int


def check_disk_space(config: QuantizeConfig, model: nn.Module, run_path: Path | None) -> DiskSpace:
    """Check that the finished blocks and the export fit on the disk, next to an earlier model.

    With `--overwrite`, they may also take that model's space: see `make_room`.

    Args:
        config: Quantization config. With a target, the smallest possible model is assumed.
        model: The unquantized model.
        run_path: The run directory, if there is one.

    Raises:
        UserError: There is not enough free space.
    """
    if run_path is None:
        return DiskSpace(0, 0)
    layers = find_linears(model).linears
    is_four_bit = config.has_target or config.scheme in FOUR_BIT_SCHEMES
    scheme = INT4_SCHEME if is_four_bit else INT8_SCHEME
    block_bytes = sum(compute_layer_bytes(layer, scheme) for layer in layers)
    num_others = sum(param.numel() for param in model.parameters()) - sum(
        layer.num_weights for layer in layers
    )
    export_bytes = block_bytes + HALF_PRECISION_BYTES * num_others
    if config.format == "gguf":
        export_bytes = _estimate_gguf_bytes(config, model)
        if config.selects_gguf_types:
            block_bytes = 0 if config.gguf_type in ("F16", "BF16") else export_bytes
        else:
            block_bytes = export_bytes - HALF_PRECISION_BYTES * num_others
    space = DiskSpace(
        blocks=max(0, block_bytes - _count_bytes((run_path / BLOCKS_DIR).glob("*"))),
        export=max(0, export_bytes - _count_bytes((run_path / EXPORT_STAGING_DIR).rglob("*"))),
    )
    needed = sum(space)
    free = shutil.disk_usage(run_path).free
    replaced = (run_path / REPLACED_RUN_DIR).rglob("*")
    fits_if_deleted = needed <= free + _count_bytes([*list_export_files(run_path), *replaced])
    if needed <= free or (fits_if_deleted and _is_overwriting(run_path)):
        return space
    hint = "free some disk space, or choose another directory with --out DIR"
    if fits_if_deleted:
        hint += f"; it fits without {run_path / MODEL_SUBDIR}, which --overwrite deletes"
    raise UserError(
        f"not enough disk space in {run_path}: quantization needs about "
        f"{format_bytes(needed)}, but only {format_bytes(free)} is free",
        hint,
    )


def make_room(run: Run, num_bytes: int) -> None:
    """With `--overwrite`, delete the earlier model if the next step does not fit next to it."""
    if run.path is None or not _is_overwriting(run.path):
        return
    if num_bytes <= shutil.disk_usage(run.path).free:
        return
    for name in (BLOCKS_DIR, EXPORT_STAGING_DIR):
        remove_directory(run.path / REPLACED_RUN_DIR / name)
    files = list_export_files(run.path)
    if not files or num_bytes <= shutil.disk_usage(run.path).free:
        return
    with translate_write_errors(run.path):
        for path in files:
            path.unlink()
    discard_replaced_run(run.path)
    run.note("deleted the earlier model, because the disk has no room for both")


def _is_overwriting(run_path: Path) -> bool:
    return (run_path / REPLACED_RUN_DIR).is_dir()


def _count_bytes(paths: Iterable[Path]) -> int:
    """Return the size of the files among some paths, counting linked files once."""
    stats = (path.lstat() for path in paths if path.is_file())
    return sum({stat.st_ino: stat.st_size for stat in stats}.values())


def check_inputs_outside_model(config: QuantizeConfig, checkpoint: Checkpoint, run: Run) -> None:
    """Reject a checkpoint or a template that the export would replace."""
    if run.path is None:
        return
    directory = run.path / MODEL_SUBDIR
    for path in (checkpoint.path, Path(config.gguf_template)):
        if path.name and path.resolve().is_relative_to(directory.resolve()):
            raise UserError(
                f"the export would replace its own input {path}",
                "choose another directory with --out DIR",
            )


def check_gguf_shard_size(config: QuantizeConfig, model: nn.Module, run: Run) -> None:
    """Reject a `--shard-gb` that the single GGUF file would exceed, or else report it as unused."""
    if config.format != "gguf" or config.shard_gb == DEFAULT_SHARD_GB:
        return
    if (num_bytes := _estimate_gguf_bytes(config, model)) > 1e9 * config.shard_gb:
        raise UserError(
            f"--shard-gb {config.shard_gb:g} is less than the GGUF file, which takes about "
            f"{format_bytes(num_bytes)} and is not split",
            "remove --shard-gb, and split the file with llama.cpp's llama-gguf-split",
        )
    run.note("--shard-gb is unused, because GGUF files are not split")


def _estimate_gguf_bytes(config: QuantizeConfig, model: nn.Module) -> int:
    """Estimate the size of a GGUF file. A KL target is assumed to need 4 bits."""
    if not config.selects_gguf_types:
        names = [layer.name for layer in find_linears(model).linears]
        return compute_gguf_bytes(model, None, config.scheme, names)
    num_weights = sum(param.numel() for param in model.parameters())
    half_bytes = HALF_PRECISION_BYTES * num_weights
    if (budget := get_size_budget(config, num_weights)) is not None:
        return min(budget, half_bytes)
    block_type = BLOCK_TYPES.get(
        config.gguf_type or ("Q4_0" if config.uses_gptq else GGUF_TENSOR_TYPES[config.scheme])
    )
    return int(num_weights * block_type.bits_per_weight / 8) if block_type else half_bytes
