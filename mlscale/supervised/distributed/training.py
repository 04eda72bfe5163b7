"""Shared parts of epoch-based training under torchrun: devices, inputs, checkpoints, failures.

Only rank 0 owns the run directory. The other ranks write checkpoints to it if they all see it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from mlscale.core.config.serialization import to_dict
from mlscale.core.data.source import DataSource
from mlscale.core.distributed.launch import explain_missing_rank, join_world, to_missing_rank_error
from mlscale.core.distributed.session import RankSession, ReportedUserError
from mlscale.core.errors import Interrupted, UserError, WorkFailed
from mlscale.core.inputs.recorder import get_current_fingerprints
from mlscale.core.resources.devices import (
    ANY_DEVICE,
    DeviceSupport,
    activate_rank_device,
    choose_device,
)
from mlscale.core.runs.checkpoints import list_checkpoint_steps
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.system.interrupts import defer_interrupts
from mlscale.core.system.torchrun import TorchrunWorld
from mlscale.core.user_code.trust import format_resume_command
from mlscale.supervised.distributed.checkpoint_timer import CheckpointTimer
from mlscale.supervised.distributed.collectives import barrier

CHECKPOINTS_DIR = "checkpoints"
EXAMPLE_DIGEST_PREFIXES = ("the data of task ", "the validation data of task ")


def join_training(
    world: TorchrunWorld,
    study: str,
    settings: Mapping[str, Any],
    *,
    check_config: Callable[[], None],
    device: str = "auto",
    support: DeviceSupport = ANY_DEVICE,
    timeout_s: float,
) -> AbstractContextManager[RankSession]:
    """Return a context in which this process is one rank of a torchrun training run.

    Like `join_world`, but uses the CPU if a machine has too few GPUs. `check_config` runs after
    the rendezvous, so that a `UserError` from it reaches all ranks.
    """

    def select_device() -> str:
        check_config()
        choice = choose_device(device, world.local_size, support._replace(mps=False))
        return activate_rank_device(choice.device, world.local_rank)

    # `resolve_task_dtype` compares the dtypes.
    settings = {name: value for name, value in settings.items() if name != "dtype"}
    return join_world(world, study, settings, choose_device=select_device, timeout_s=timeout_s)


def check_world_size(flag: str, requested: int, world: TorchrunWorld, role: str) -> None:
    """Raise `UserError` if a flag requests a different number of ranks than torchrun started."""
    if requested != world.size:
        raise UserError(
            f"{flag} {requested} does not match the torchrun world size of {world.size}",
            f"omit {flag}: each torchrun process is one {role}",
        )


def check_same_data(
    session: RankSession, source: DataSource, *, num_examples: int, has_random_examples: bool
) -> None:
    """Check that all ranks have read the same files and loaded the same dataset.

    Args:
        session: The connection to the other ranks.
        source: The loaded dataset. Its digest is compared even if inputs are not being recorded.
        num_examples: Its size, which is compared instead if any rank has random examples.
        has_random_examples: Whether this rank has seen that the seeds do not determine them.

    Raises:
        UserError: A rank's inputs differ from those of rank 0.
    """
    inputs = [(fingerprint.name, fingerprint.digest) for fingerprint in get_current_fingerprints()]
    data_digest = source.sha256
    if any(session.all_gather(has_random_examples)):  # other ranks may have hashed values
        inputs = [item for item in inputs if not item[0].startswith(EXAMPLE_DIGEST_PREFIXES)]
        data_digest = str(num_examples)
    session.check_inputs(inputs)
    session.check_inputs([(f"{source.name} from {source.origin}", data_digest)])


@contextlib.contextmanager
def checkpoint_on_interrupt(session: RankSession, every_s: float) -> Iterator[CheckpointTimer]:
    """Yield a checkpoint timer that also stops all ranks at one step when any is interrupted.

    Raises:
        KeyboardInterrupt: On all ranks, once they have all left the block, if any was interrupted.
    """
    with defer_interrupts() as interrupts:

        def should_stop() -> bool:
            return session.share_stop_request(is_requested=interrupts.pending)

        yield CheckpointTimer(every_s, session.agree, should_stop)
        barrier(session.world)  # unlike the store, it detects a rank that has exited
        interrupts.pending = any(session.all_gather(interrupts.pending))


@contextlib.contextmanager
def explain_failures(
    run: Run,
    session: RankSession,
    directory_prefix: str,
    describe_checkpoint: Callable[[], str] | None = None,
) -> Iterator[None]:
    """On rank 0, extend another rank's failure message with the last checkpoint on disk.

    Args:
        run: Has one record per finished epoch.
        session: The connection to the other ranks.
        directory_prefix: The name of a rank's checkpoint directory, without the rank.
        describe_checkpoint: Names the checkpoint from which the run would resume, e.g. "step 70
            in epoch 2", or returns "". Default: the last epoch that all ranks have saved.

    Raises:
        WorkFailed: On rank 0: another rank has exited, timed out or failed.
        Interrupted: On rank 0: an interrupt, and the finished epochs have no checkpoint.
    """
    try:
        yield
    except (WorkFailed, RuntimeError, KeyboardInterrupt) as error:
        if session.world.rank:
            raise
        epoch = find_common_checkpoint(run, session.world.size, directory_prefix)
        checkpoint = f"epoch {epoch:,}" if epoch else ""
        if describe_checkpoint is not None:
            checkpoint = describe_checkpoint()
        if missing := to_missing_rank_error(session.world, error):
            cause = explain_missing_rank(session, missing)
        elif isinstance(error, KeyboardInterrupt) and (reported := session.read_failure()):
            cause = reported  # torchrun sends SIGTERM when another rank has failed
        elif isinstance(error, KeyboardInterrupt) and run.records and not checkpoint:
            interrupted = Interrupted("interrupted; there is no checkpoint")
            interrupted.partial = Result(study=run.study, status="interrupted")
            raise interrupted from None
        else:
            raise
        if checkpoint and run.path is not None:
            resume = format_resume_command(run.path, to_dict(run.config))
            raise WorkFailed(
                f"{cause.message}; the checkpoint of {checkpoint} is kept",
                f"resume with: torchrun ... -m {resume}",
            ) from None
        raise WorkFailed(f"{cause.message}; there is no checkpoint", cause.hint) from None


def find_common_checkpoint(run: Run, world_size: int, directory_prefix: str) -> int:
    """Return the last logged epoch for which every rank has a checkpoint on disk, or 0."""
    if run.path is None:
        return 0
    epochs = set(range(1, len(run.records) + 1))
    for rank in range(world_size):
        epochs &= set(
            list_checkpoint_steps(run.path / CHECKPOINTS_DIR / f"{directory_prefix}{rank}")
        )
    return max(epochs, default=0)


def find_shared_checkpoint_dir(run: Run, session: RankSession, *, resumes: bool) -> Path | None:
    """Return the checkpoint directory, or None if a rank does not see the run directory.

    Args:
        run: Has a directory only on rank 0.
        session: The connection to the other ranks.
        resumes: Whether training continues from a checkpoint.

    Raises:
        UserError: Training resumes, and a rank does not see the checkpoints.
    """
    directory, excluded = session.share_directory(run.path)
    if directory is None:
        return None
    if not excluded:
        return directory / CHECKPOINTS_DIR
    problem = (
        f"not every rank sees the run directory ({session.describe_rank(excluded[0])} does not)"
    )
    if resumes:
        raise ReportedUserError(
            f"{problem}, so training cannot resume from it",
            f"put {directory} on a shared file system, or resume on its machine without torchrun",
        )
    run.note(f"{problem}: without a shared file system, no checkpoints are kept")
    return None
