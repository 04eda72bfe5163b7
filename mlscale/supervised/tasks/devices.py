"""The device and the dtype with which a task trains."""

from __future__ import annotations

from dataclasses import replace
from importlib.util import find_spec
from typing import Any

import torch

from mlscale.core.distributed.session import RankSession, ReportedUserError
from mlscale.core.engine.dtype_probe import resolve_job_dtype
from mlscale.core.engine.jobs import JobEngine
from mlscale.core.errors import UserError, summarize_error
from mlscale.core.resources.devices import (
    DeviceSupport,
    choose_device,
    describe_compute_setup,
    describe_device,
    describe_obstacle,
    resolve_dtype,
)
from mlscale.core.runs.run import Run
from mlscale.core.system.hub_kernels import disable_hub_kernels
from mlscale.supervised.tasks.options import TaskOptions

NF4_BLOCK_SIZE = 64


def get_task_support(config: TaskOptions) -> DeviceSupport:
    """Return the device support of a task."""
    return DeviceSupport(check_gpu=check_bitsandbytes if config.load_in_4bit else None)


@disable_hub_kernels()
def check_bitsandbytes(device: str) -> None:
    """Raise `UserError` if bitsandbytes is installed, but cannot compute on a CUDA device.

    It imports even if it has no binary for torch's CUDA version, and fails in its first kernel.
    """
    if find_spec("bitsandbytes") is None:  # Loading the task reports that.
        return
    try:
        from bitsandbytes.functional import quantize_4bit

        quantize_4bit(torch.ones(NF4_BLOCK_SIZE, device=device), quant_type="nf4")
    except Exception as error:  # noqa: BLE001 - the type depends on its version and the cause
        raise UserError(
            f"bitsandbytes cannot use {device}: {summarize_error(error)}",
            "run `python -m bitsandbytes` to find the cause",
        ) from None


def resolve_task_dtype[ConfigT: TaskOptions](
    config: ConfigT, device: str, session: RankSession | None = None
) -> ConfigT:
    """Replace the dtype "auto": with bfloat16 for `--model` on CUDA if that is native, or float32.

    Args:
        config: The requested options.
        device: The device that trains.
        session: Under torchrun, the connection to the other ranks, which get the same dtype.

    Raises:
        UserError: The ranks request different dtypes.
    """
    dtype: Any = config.dtype
    if dtype == "auto":
        dtype = resolve_dtype("auto", device) if _may_use_bfloat16(config, device) else "float32"
    if session is not None:
        # A rank that does not see the run directory has "auto" in place of the stored dtype.
        requested = set(session.all_gather(config.dtype)) - {"auto"}
        if len(requested) > 1:
            raise ReportedUserError(
                f"the ranks differ: dtype is {' and '.join(sorted(requested))}",
                "start the same command with the same settings on every machine",
            )
        dtypes = set(session.all_gather(dtype))
        (dtype,) = requested or (dtypes if len(dtypes) == 1 else {"float32"})
    return replace(config, dtype=dtype)


def start_on_device[ConfigT: TaskOptions](config: ConfigT, request: str, run: Run) -> ConfigT:
    """Choose, announce and store the device and dtype of a training run in this process.

    Raises:
        UserError: The requested device is unavailable.
    """
    run.device, obstacle = choose_device(request, support=get_task_support(config))
    config = resolve_task_dtype(config, run.device)
    run.reporter.note(describe_compute_setup(config.dtype, run.device))
    if obstacle:
        run.note(describe_obstacle(obstacle))
    run.store_choices(dtype=config.dtype)
    return config


def start_on_engine[ConfigT: TaskOptions](config: ConfigT, engine: JobEngine, run: Run) -> ConfigT:
    """Choose, announce and store the dtype of a sweep's jobs, which later jobs then also use."""
    device = engine.device or "cpu"
    dtype: Any = config.dtype
    if dtype == "auto":
        dtype = resolve_job_dtype(dtype, engine) if _may_use_bfloat16(config, device) else "float32"
    run.reporter.note(describe_device(dtype, device))
    run.store_choices(dtype=dtype)
    return replace(config, dtype=dtype)


def _may_use_bfloat16(config: TaskOptions, device: str) -> bool:
    return config.model is not None and device.startswith("cuda")
