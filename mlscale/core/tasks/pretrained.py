"""Tasks that train a Transformers model on a file or a Hub dataset."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mlscale.core.tasks.base import TrainingTask
    from mlscale.core.tasks.options import TaskOptions


def load_pretrained_task(options: TaskOptions, *, max_train: int | None, seed: int) -> TrainingTask:
    """Load `--model` and `--data`."""
    raise NotImplementedError
