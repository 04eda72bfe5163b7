"""Creation of an execution engine from its command-line name."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.environment import get_default_num_workers
from mlscale.core.errors import make_unknown_name_error

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.core.engine.config import JobSettings
    from mlscale.core.engine.jobs import JobEngine

ENGINE_NAMES = ("local", "ray")


def make_engine_from_settings(
    settings: JobSettings, devices: Sequence[str], preload: tuple[str, ...] = ()
) -> JobEngine:
    """Create the engine that a command's settings request, with one thread per job.

    Args:
        settings: Job settings. The default worker count is one per GPU, or one per CPU core.
        devices: Devices returned by `list_job_devices`.
        preload: Modules that the local engine imports once for all jobs.
    """
    return make_engine(
        settings.engine,
        num_workers=settings.workers or (None if devices[0] == "cpu" else len(devices)),
        silence_limit_s=settings.silence_limit_s,
        preload=preload,
    )


def make_engine(
    name: str = "local",
    *,
    num_workers: int | None = None,
    threads_per_worker: int = 1,
    max_attempts: int = 3,
    silence_limit_s: float = 600.0,
    preload: tuple[str, ...] = (),
    address: str | None = None,
) -> JobEngine:
    """Create an execution engine by name.

    Args:
        name: "local" or "ray".
        num_workers: Number of jobs to run in parallel. Default: as many as fit on the CPU cores,
            or on the Ray cluster.
        threads_per_worker: Number of threads, and of Ray CPUs, that each job may use.
        max_attempts: Number of worker deaths after which a job fails.
        silence_limit_s: Heartbeat timeout in seconds, after which a job is killed.
        preload: Modules that the local engine imports once for all jobs.
        address: Ray cluster address. Default: RAY_ADDRESS, or a new local cluster if it is unset.

    Raises:
        UserError: The engine name is unknown.
    """
    if name == "local":
        from mlscale.core.engine.local import LocalEngine

        return LocalEngine(
            num_workers=num_workers or get_default_num_workers(threads_per_worker),
            threads_per_worker=threads_per_worker,
            max_attempts=max_attempts,
            silence_limit_s=silence_limit_s,
            preload=preload,
        )
    if name == "ray":
        from mlscale.core.engine.ray import RayEngine

        return RayEngine(
            address=address,
            num_workers=num_workers,
            threads_per_worker=threads_per_worker,
            max_attempts=max_attempts,
            silence_limit_s=silence_limit_s,
        )
    raise make_unknown_name_error(
        "engine", name, ENGINE_NAMES, listing=f"available engines: {', '.join(ENGINE_NAMES)}"
    )
