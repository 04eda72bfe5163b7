"""Creation of an execution engine from its command-line name."""

from __future__ import annotations

from mlscale.core.engine.config import JobSettings
from mlscale.core.engine.jobs import JobEngine
from mlscale.core.errors import UserError, make_unknown_name_error
from mlscale.core.resources.devices import (
    ANY_DEVICE,
    DeviceSupport,
    check_device_name,
    choose_device,
    describe_obstacle,
    list_job_devices,
)
from mlscale.core.resources.limits import get_default_num_workers
from mlscale.core.runs.reporter import get_active_reporter

ENGINE_NAMES = ("local", "ray")


def make_job_engine(
    settings: JobSettings,
    preload: tuple[str, ...] = (),
    *,
    threads_per_worker: int = 1,
    processes_per_job: int = 1,
    gpus_per_job: int = 1,
    support: DeviceSupport = ANY_DEVICE,
) -> JobEngine:
    """Create the engine that a command's settings request. See `make_engine` for the arguments."""
    return make_engine(
        settings.engine,
        device=settings.device,
        num_workers=settings.workers,
        threads_per_worker=threads_per_worker,
        processes_per_job=processes_per_job,
        gpus_per_job=gpus_per_job,
        support=support,
        heartbeat_timeout_s=settings.timeout,
        preload=preload,
    )


def make_engine(
    name: str = "local",
    *,
    device: str | None = None,
    num_workers: int | None = None,
    threads_per_worker: int = 1,
    processes_per_job: int = 1,
    gpus_per_job: int = 1,
    support: DeviceSupport = ANY_DEVICE,
    max_attempts: int = 3,
    heartbeat_timeout_s: float = 600.0,
    preload: tuple[str, ...] = (),
    address: str | None = None,
) -> JobEngine:
    """Create an execution engine by name.

    Args:
        name: "local" or "ray".
        device: A `--device` value, which is resolved for the machines that run the jobs. When a job
            starts, the engine adds `device` and `devices` to its payload. Default: payloads are
            passed unchanged.
        num_workers: Number of jobs to run in parallel. Default: as many as fit on the GPUs or the
            CPU cores of this machine or of the Ray cluster.
        threads_per_worker: Number of threads, and of Ray CPUs, that each job may use.
        processes_per_job: Number of compute processes that each job starts.
        gpus_per_job: Number of GPUs that each job gets if the device is CUDA.
        support: What the jobs can do with a GPU.
        max_attempts: Number of worker deaths after which a job fails.
        heartbeat_timeout_s: Heartbeat timeout in seconds, after which a job is killed.
        preload: Modules that the local engine imports once for all jobs.
        address: Ray cluster address. Default: RAY_ADDRESS, or a new local cluster if it is unset.

    Raises:
        UserError: The engine name is unknown, or the device is not available.
    """
    if name not in ENGINE_NAMES:
        raise make_unknown_name_error(
            "engine", name, ENGINE_NAMES, listing=f"available engines: {', '.join(ENGINE_NAMES)}"
        )
    if device is not None:
        check_device_name(device)
    is_remote = False
    num_cluster_gpus = None
    if name == "ray":
        from mlscale.core.engine import ray, ray_cluster

        is_remote = ray_cluster.uses_existing_cluster(address)
        if is_remote and device != "cpu" and device is not None:
            num_cluster_gpus = ray_cluster.count_cluster_gpus(address, heartbeat_timeout_s)
    if device is not None:
        choice = choose_device(device, support=support, num_cluster_gpus=num_cluster_gpus)
        device = choice.device
        if choice.obstacle:
            get_active_reporter().note(describe_obstacle(choice.obstacle))
    if not is_remote:
        cpus_per_job = threads_per_worker * processes_per_job
        capacity = _count_local_slots(device or "cpu", cpus_per_job, gpus_per_job)
        num_workers = num_workers or capacity
    if name == "ray":
        return ray.RayEngine(
            address=address,
            device=device,
            is_remote=is_remote,
            num_workers=num_workers,
            threads_per_worker=threads_per_worker,
            processes_per_job=processes_per_job,
            gpus_per_job=gpus_per_job,
            max_attempts=max_attempts,
            heartbeat_timeout_s=heartbeat_timeout_s,
        )
    from mlscale.core.engine.local import LocalEngine

    return LocalEngine(
        device=device,
        num_workers=num_workers or 1,
        threads_per_worker=threads_per_worker,
        gpus_per_job=gpus_per_job,
        max_attempts=max_attempts,
        heartbeat_timeout_s=heartbeat_timeout_s,
        preload=preload,
    )


def _count_local_slots(device: str, cpus_per_job: int, gpus_per_job: int) -> int:
    """Return the number of jobs that fit on this machine without sharing a GPU or a CPU core."""
    if device == "cpu":
        return get_default_num_workers(cpus_per_job)
    num_gpus = len(list_job_devices(device))
    if gpus_per_job > num_gpus:
        raise UserError(
            f"each job needs {gpus_per_job} GPUs, but --device {device} provides {num_gpus}",
            "use fewer processes per job, or --device cpu",
        )
    return num_gpus // gpus_per_job
