"""List the checkpoints of a `Trainer` output directory. `--help` imports this module.

If `out` contains `checkpoint-1000` and `checkpoint-500`, `--ckpts out` means
`--ckpts out/checkpoint-500,out/checkpoint-1000`. If `save_model` has also written a model to `out`
itself, that model follows them.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from mlscale.core.data.model_files import ADAPTER_WEIGHT_FILES, WEIGHT_FILES

TRAINER_CHECKPOINT_PATTERN = re.compile(r"checkpoint-(\d+)")


def expand_trainer_directories(ckpts: Iterable[Path], working_dir: Path) -> tuple[Path, ...]:
    """Replace each `Trainer` output directory with its checkpoints, in the order of their steps."""
    expanded = []
    for ckpt in ckpts:
        names = _list_names(working_dir / ckpt)
        steps = {
            name: int(match[1])
            for name in names
            if (match := TRAINER_CHECKPOINT_PATTERN.fullmatch(name))
        }
        expanded += [ckpt / name for name in sorted(steps, key=steps.__getitem__)]
        if not steps or any(name in names for name in (*WEIGHT_FILES, *ADAPTER_WEIGHT_FILES)):
            expanded.append(ckpt)
    return tuple(dict.fromkeys(expanded))


def _list_names(directory: Path) -> list[str]:
    try:
        return [entry.name for entry in directory.iterdir()]
    except (OSError, ValueError):  # a file or a Hub ID; loading reports any other problem
        return []
