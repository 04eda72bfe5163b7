"""Write a checkpoint directory so that an interrupted save leaves the previous state.

All ranks write to a temporary directory. Once all have finished, one rename commits it. If the
checkpoint's directory exists, and may have other files, that rename only marks the new files as
complete. They then replace the old ones in turn, which `complete_save` continues after a kill.

Every rank makes these moves, because the ranks may or may not share a disk. Another rank may have
made each of them already.
"""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

from mlscale.core.system.files import rename_path

STAGING_NAME = "_incomplete"
"""The `Trainer` uploads no name that begins with an underscore."""
COMMITTED_NAME = "_complete"


@contextlib.contextmanager
def stage_directory(target: Path, wait_for_all: Callable[[], object]) -> Iterator[Path]:
    """Yield a directory with the name of `target`, whose files move there. All ranks must enter.

    Args:
        target: The checkpoint's directory.
        wait_for_all: A barrier.
    """
    wait_for_all()  # The script may create or delete directories on one rank before it saves.
    target = target.absolute()
    complete_save(target)
    exists = target.exists()
    staged = (target if exists else target.parent) / STAGING_NAME / target.name
    shutil.rmtree(staged, ignore_errors=True)  # what an interrupted save has left
    wait_for_all()
    staged.mkdir(parents=True, exist_ok=True)
    yield staged
    wait_for_all()
    with contextlib.suppress(FileNotFoundError):
        rename_path(staged, target / COMMITTED_NAME if exists else target)
    with contextlib.suppress(OSError):
        staged.parent.rmdir()
    complete_save(target)
    wait_for_all()


def complete_save(target: Path) -> None:
    """Move the committed files of a save into place, if any are left."""
    committed = target / COMMITTED_NAME
    for directory, _, names in committed.walk(top_down=False):
        destination = target / directory.relative_to(committed)
        destination.mkdir(parents=True, exist_ok=True)
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                rename_path(directory / name, destination / name)
        with contextlib.suppress(OSError):
            directory.rmdir()
