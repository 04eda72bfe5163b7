"""Evaluation of a batch of solutions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Self

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.rl.qd.run_config import RunConfig
    from mlscale.rl.qd.tasks.base import QdTask, TaskEvaluation


class Evaluator:
    """Evaluates batches in the main process."""

    def __init__(self, task: QdTask) -> None:
        self._task = task

    def evaluate(self, genomes_BD: Tensor, first_index: int) -> TaskEvaluation:
        """Evaluate a batch that follows `first_index` earlier solutions."""
        del first_index
        return self._task.evaluate(genomes_BD)

    def close(self) -> None:
        """Release the evaluator's resources."""

    def __enter__(self) -> Self:
        """Return the evaluator."""
        return self

    def __exit__(self, *_: object) -> None:
        """Close the evaluator."""
        self.close()


def open_evaluator(config: RunConfig, task: QdTask, device: str) -> Evaluator:
    """Create the evaluator that the config selects."""
    del config, device
    return Evaluator(task)
