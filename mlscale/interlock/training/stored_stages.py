"""Find the checkpoints of another run's stages, for `--continue-from`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.errors import UserError
from mlscale.core.runs.stored import read_run
from mlscale.core.tasks.continuation import RESTART_HINT, list_checkpoints

if TYPE_CHECKING:
    from pathlib import Path

STAGE_DIR_PREFIX = "stage-"


def find_last_checkpoints(directory: Path) -> list[Path]:
    """Return the last checkpoint of each stage of another run, as far as all stages have one.

    Raises:
        UserError: The run has no such checkpoint.
    """
    num_stages = read_run(directory).config["stages"]
    by_position: dict[tuple[int, int], dict[int, Path]] = {}
    for checkpoint, state in list_checkpoints(directory).items():
        stage, _, timed = checkpoint.parent.name.removeprefix(STAGE_DIR_PREFIX).partition("-")
        position = (state["epochs"], int(checkpoint.name) if timed else 0)
        by_position.setdefault(position, {})[int(stage)] = checkpoint
    complete = [position for position, stages in by_position.items() if len(stages) == num_stages]
    if not complete:
        raise UserError(f"{directory} has no checkpoint of all its stages", RESTART_HINT)
    return [by_position[max(complete)][stage] for stage in range(num_stages)]
