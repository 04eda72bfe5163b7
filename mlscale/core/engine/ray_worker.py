"""Run a job on a Ray worker with the driver's code, working directory and import path."""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from mlscale.core.engine.jobs import Job, JobWorkspace, Record
from mlscale.core.engine.ray_staging import StoredFiles, WorkspaceNeeded, run_in_copied_workspace
from mlscale.core.engine.work import WorkerMessage, make_failure_message, run_job
from mlscale.core.errors import UserError
from mlscale.core.resources.float32_kernels import (
    DEFAULT_KERNELS,
    get_float32_kernels,
    use_float32_kernels,
)
from mlscale.core.resources.library_settings import use_library_settings
from mlscale.core.system.encodings import get_encoding, use_encoding
from mlscale.core.system.installation import describe_installation, find_installation_mismatch
from mlscale.core.system.shared_directory import is_token_file_visible, shared_directory_token
from mlscale.core.user_code.protection.guard import get_protection_scope, protect_user_files
from mlscale.core.user_code.protection.policy import ProtectionScope


@dataclass(frozen=True, slots=True, kw_only=True)
class DriverContext:
    """The state that a worker must share with the driver.

    Attributes:
        installation: The driver's `describe_installation`.
        cwd: The driver's working directory.
        import_paths: The entries of the driver's `sys.path` outside its Python installation.
        token_file: A marker file in the common parent of the jobs' output directories, if any.
        encoding: The driver's `--encoding`.
        float32_kernels: The run's kernels, which a worker uses if its processor allows.
        protection: The command whose files the user's code must not destroy, if any.
    """

    installation: Mapping[str, str]
    cwd: str
    import_paths: tuple[str, ...]
    token_file: str | None
    encoding: str | None = None
    float32_kernels: str = DEFAULT_KERNELS
    protection: ProtectionScope | None


@dataclass(frozen=True, slots=True, kw_only=True)
class RayTask:
    """One attempt of a job, as it is sent to a worker.

    Attributes:
        work: The work function, as "module:function".
        job: The job.
        finished: Its existing records.
        num_threads: Number of threads that numerical libraries may use.
        devices: The job's devices. Its reserved GPUs are numbered from 0.
        files: The content of the job's workspace, once some worker has needed a copy.
    """

    work: str
    job: Job
    finished: list[Record]
    num_threads: int
    devices: tuple[str, ...]
    files: StoredFiles | None


@dataclass(frozen=True, slots=True)
class WorkerStarted:
    """The first message of a Ray worker, which identifies its host.

    Attributes:
        host: The worker's host name.
        has_cwd: Whether the driver's working directory exists on that machine.
    """

    host: str
    has_cwd: bool


@contextlib.contextmanager
def create_driver_context(jobs: Sequence[Job]) -> Iterator[DriverContext]:
    """Yield the driver's context for Ray workers. Its token file exists until the block ends."""
    parents = [
        folder.absolute().parent for job in jobs for folder in _find_output_dirs(job.payload)
    ]
    directory = Path(os.path.commonpath(parents)) if parents else None
    while directory is not None and not directory.is_dir():
        directory = directory.parent
    paths = (str(Path(entry).absolute()) for entry in sys.path)
    with shared_directory_token(directory) as token_file:
        yield DriverContext(
            installation=describe_installation(),
            cwd=str(Path.cwd()),
            import_paths=tuple(path for path in paths if not is_installed_path(Path(path))),
            token_file=token_file,
            encoding=get_encoding(),
            float32_kernels=get_float32_kernels(),
            protection=get_protection_scope(),
        )


def run_job_in_context(
    context: DriverContext, task: RayTask
) -> Iterator[WorkerMessage | WorkerStarted | WorkspaceNeeded]:
    """Yield `WorkerStarted`, then run the job in the driver's context and yield its messages."""
    has_cwd = os.access(context.cwd, os.X_OK)
    yield WorkerStarted(socket.gethostname(), has_cwd)
    try:
        prepare_ray_worker(context, task.devices)
        workspace = _find_workspace_to_copy(context, task.job)
    except UserError as error:
        yield make_failure_message(error)
        return

    def run(payload: Mapping[str, Any]) -> Iterator[WorkerMessage]:
        return run_job(task.work, payload, task.finished, task.num_threads, task.devices)

    with contextlib.ExitStack() as stack:
        # In an empty directory, a relative path cannot name an unrelated file of this machine.
        cwd = context.cwd if has_cwd else stack.enter_context(tempfile.TemporaryDirectory())
        stack.enter_context(contextlib.chdir(cwd))
        stack.enter_context(use_encoding(context.encoding))
        stack.enter_context(use_library_settings())
        stack.enter_context(use_float32_kernels(context.float32_kernels))
        stack.enter_context(protect_user_files(context.protection if has_cwd else None))
        worker_paths = sys.path[:]
        sys.path[:0] = context.import_paths
        try:
            if workspace is None:
                yield from run(task.job.payload)
            elif task.files is None:
                yield WorkspaceNeeded()
            else:
                yield from run_in_copied_workspace(workspace, task.files, task.job.payload, run)
        finally:
            sys.path[:] = worker_paths  # Ray reuses its workers


def prepare_ray_worker(context: DriverContext, devices: Sequence[str]) -> None:
    """Restrict this worker to its own GPUs, and check its installation and its devices.

    Raises:
        UserError: The worker's mlscale differs from the driver's, or it cannot use its GPU.
    """
    _hide_unreserved_gpus()
    _check_installation(context)
    _check_device(devices)


def _hide_unreserved_gpus() -> None:
    """Make "cuda:0" the job's own GPU, even if the cluster is set up to leave all GPUs visible."""
    import ray

    if gpu_ids := ray.get_runtime_context().get_accelerator_ids().get("GPU"):
        os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(map(str, gpu_ids))


def _check_installation(context: DriverContext) -> None:
    """Raise `UserError` unless this worker has the driver's code."""
    if mismatch := find_installation_mismatch(describe_installation(), context.installation):
        raise UserError(
            f"the worker's installation differs from the driver's: {mismatch}",
            "install the same mlscale version on every machine, then restart the cluster",
        )


def _check_device(devices: Sequence[str]) -> None:
    """Raise `UserError` if Ray has assigned the job a GPU that PyTorch cannot use."""
    if devices and devices[0].startswith("cuda"):
        import torch

        if not torch.cuda.is_available():
            raise UserError(
                "Ray assigned the job a GPU, but PyTorch finds no CUDA device on the worker",
                "run `mlscale doctor` on that machine, or use --device cpu",
            )


def _find_workspace_to_copy(context: DriverContext, job: Job) -> JobWorkspace | None:
    """Return the job's workspace if this worker cannot see the job's output directories.

    Raises:
        UserError: It cannot see them, and the job declares no workspace.
    """
    token_file = context.token_file
    has_output_dirs = any(_find_output_dirs(job.payload))
    if token_file is None or not has_output_dirs or is_token_file_visible(token_file):
        return None
    if job.workspace is None:
        raise UserError(
            f"the worker does not share {Path(token_file).parent} with the driver",
            "put --out on a file system that all machines mount at the same path",
        )
    return job.workspace


def _find_output_dirs(value: object) -> Iterator[Path]:
    """Yield a payload's output directories: the values of the key "folder", at any depth."""
    if isinstance(value, Mapping):
        if isinstance(folder := value.get("folder"), str | Path):
            yield Path(folder)
        value = list(value.values())
    if isinstance(value, list | tuple):
        for item in value:
            yield from _find_output_dirs(item)


def is_installed_path(path: Path) -> bool:
    """Return whether an import path is part of the Python installation, which workers provide."""
    is_stdlib = path.is_relative_to(Path(os.__file__).parent)
    return is_stdlib or bool({"site-packages", "dist-packages"}.intersection(path.parts))
