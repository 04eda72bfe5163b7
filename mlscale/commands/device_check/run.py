"""Runs each check in its own process, so that a crash or a hang becomes a row of the table."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch.distributed as dist

from mlscale.commands.device_check.comparison import DeviceCheck
from mlscale.core.engine.jobs import Job, JobFailed, JobRecorded
from mlscale.core.engine.local import LocalEngine
from mlscale.core.errors import UserError
from mlscale.core.resources.devices import choose_device, describe_device, list_job_devices
from mlscale.core.runs.run import Run

SINGLE_DEVICE_WORKLOADS = ("probe", "GGUF", "training", "LoRA")
JOB_FUNCTION = "mlscale.commands.device_check.job:check_job"


def check_devices(name: str, run: Run, *, seed: int, timeout_s: float) -> list[DeviceCheck]:
    """Run all workloads on the devices that `name` selects, which for "cuda" are all GPUs.

    Raises:
        UserError: The device is not available, or "auto" finds no GPU.
    """
    run.device = choose_device(name).device
    if run.device == "cpu" and name == "auto":
        raise UserError("--check-device found no GPU", "run `mlscale doctor` to find the cause")
    run.reporter.note(describe_device("each dtype", run.device))
    if run.device == "cpu":
        run.note("--device cpu compares the CPU with itself, and checks no GPU")
    devices = list_job_devices(run.device)
    stages: list[tuple[str, Sequence[str]]] = [
        (workload, [device]) for device in devices for workload in SINGLE_DEVICE_WORKLOADS
    ]
    can_gossip = len(devices) > 1 and dist.is_available() and dist.is_nccl_available()
    if can_gossip:
        stages.append(("gossip", devices))
    checks: list[DeviceCheck] = []
    for index, (workload, ranks) in enumerate(stages):
        run.reporter.progress(index, len(stages), f"{workload} on {', '.join(ranks)}")
        checks += _run_ranks(workload, ranks, seed, timeout_s)
    if not can_gossip:
        checks.append(DeviceCheck(devices[0], "gossip", "skipped", "needs two GPUs and NCCL"))
    return sorted(checks, key=lambda check: devices.index(check.device))


def _run_ranks(
    workload: str, devices: Sequence[str], seed: int, timeout_s: float
) -> Iterator[DeviceCheck]:
    """Run a workload with one process per device, until all have finished or one has failed."""
    engine = LocalEngine(num_workers=len(devices), max_attempts=1, heartbeat_timeout_s=timeout_s)
    with tempfile.TemporaryDirectory(prefix="mlscale-doctor-") as directory:
        common = {
            "workload": workload,
            "seed": seed,
            "timeout_s": timeout_s,
            "world_size": len(devices),
            "rendezvous": str(Path(directory, "rendezvous")),
        }
        jobs = [
            Job(device, {**common, "device": device, "rank": rank})
            for rank, device in enumerate(devices)
        ]
        with contextlib.closing(engine.run(JOB_FUNCTION, jobs, {})) as events:
            for event in events:
                if isinstance(event, JobRecorded):
                    fields: dict[str, Any] = dict(event.record)
                    yield DeviceCheck(**fields)
                elif isinstance(event, JobFailed):
                    device = event.job.key
                    message = event.error.message
                    yield DeviceCheck(device, workload, "error", message, traceback=event.traceback)
                    return
