"""A run that the ranks of a torchrun launch share: its inputs, checkpoints and failures.

Only rank 0 owns the run directory. The other ranks write checkpoints to it if they all see it.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from mlscale.core.checkpoints import checkpoint_steps
from mlscale.core.distributed.launch import as_missing_rank, explain_missing_rank
from mlscale.core.distributed.session import ReportedUserError
from mlscale.core.errors import Interrupted, WorkFailed
from mlscale.core.inputs import current_fingerprints
from mlscale.core.results import Result
from mlscale.core.safe_text import command_line

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from mlscale.core.data.source import Source
    from mlscale.core.distributed import Session
    from mlscale.core.runs import Run

CHECKPOINTS = "checkpoints"


def check_same_data(session: Session, source: Source) -> None:
    """Check that all ranks have read the same files and loaded the same dataset.

    Args:
        session: The connection to the other ranks.
        source: The loaded dataset. Its digest is compared even if inputs are not being recorded.

    Raises:
        UserError: A rank's inputs differ from those of rank 0.
    """
    inputs = [(fingerprint.name, fingerprint.digest) for fingerprint in current_fingerprints()]
    session.check_inputs(inputs)
    session.check_inputs([(f"{source.name} from {source.origin}", source.sha256)])


@contextlib.contextmanager
def explain_failures(run: Run, session: Session, folder_prefix: str) -> Iterator[None]:
    """On rank 0, add to the failure of another rank which checkpoint is on disk.

    Args:
        run: Has one record per finished epoch.
        session: The connection to the other ranks.
        folder_prefix: The name of a rank's checkpoint folder, without the rank.

    Raises:
        WorkFailed: On rank 0: another rank has exited, timed out or failed.
        Interrupted: On rank 0: Ctrl-C or SIGTERM, and the finished epochs have no checkpoint.
    """
    try:
        yield
    except (WorkFailed, RuntimeError, KeyboardInterrupt) as error:
        if session.world.rank:
            raise
        epoch = _find_last_checkpoint(run, session.world.size, folder_prefix)
        if missing := as_missing_rank(session.world, error):
            cause = explain_missing_rank(session, missing)
        elif isinstance(error, KeyboardInterrupt) and (reported := session.read_failure()):
            cause = reported  # torchrun sends SIGTERM when another rank has failed
        elif isinstance(error, KeyboardInterrupt) and run.records and not epoch:
            interrupted = Interrupted("interrupted; there is no checkpoint")
            interrupted.partial = Result(study=run.study, status="interrupted")
            raise interrupted from None
        else:
            raise
        if epoch and run.path is not None:
            resume = command_line(["mlscale", "runs", "resume", run.path])
            raise WorkFailed(
                f"{cause.message}; the checkpoint of epoch {epoch:,} is kept",
                f"resume with: torchrun ... -m {resume}",
            ) from None
        raise WorkFailed(f"{cause.message}; there is no checkpoint", cause.hint) from None


def _find_last_checkpoint(run: Run, num_ranks: int, folder_prefix: str) -> int:
    """Return the last logged epoch for which every rank has a checkpoint on disk, or 0."""
    if run.path is None:
        return 0
    epochs = set(range(1, len(run.records) + 1))
    for rank in range(num_ranks):
        epochs &= set(checkpoint_steps(run.path / CHECKPOINTS / f"{folder_prefix}{rank}"))
    return max(epochs, default=0)


def shared_checkpoints(run: Run, session: Session, *, resumes: bool) -> Path | None:
    """Return the checkpoint folder, or None if a rank does not see the run directory.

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
        return directory / CHECKPOINTS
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
