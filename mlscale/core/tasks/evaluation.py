"""Evaluation of models on a task's test set."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from mlscale.core.errors import UserError
from mlscale.core.seeding import derive_seed
from mlscale.core.tasks.objective import get_logits
from mlscale.core.tasks.user_metrics import MAX_STORED_OUTPUTS, MetricAccumulator
from mlscale.core.training.loader import BatchLoader, BatchRequest
from mlscale.core.training.precision import autocast

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Sequence

    from torch import Tensor

    from mlscale.core.tasks.base import TrainingTask
    from mlscale.core.tasks.batch import Batch

MAX_EVAL_LOGITS = 1 << 25
"""Maximum number of logits per evaluation batch, which bounds memory for large vocabularies."""
MIN_BATCHES_FOR_WORKERS = 8
"""A test set with fewer batches is read faster than worker processes start."""


def evaluate(
    task: TrainingTask,
    models: Sequence[Callable[..., Any]],
    device: str = "cpu",
    *,
    dtype: str = "float32",
    loader_workers: int | None = 0,
    on_batch: Callable[[], None] | None = None,
) -> list[dict[str, float]]:
    """Evaluate several models on the test set, reading it once.

    Args:
        task: Defines the test set, the loss and the metrics.
        models: Models in evaluation mode, on `device`.
        device: Device to evaluate on.
        dtype: Autocast dtype.
        loader_workers: Number of data loading processes, or None for the default.
        on_batch: Called after each batch.

    Returns:
        The values of `task.metric_names` for each model.

    Raises:
        UserError: The test set cannot be read, or all its labels are ignored.
    """
    steps = iter_evaluation(task, models, device, dtype=dtype, loader_workers=loader_workers)
    while True:
        try:
            next(steps)
        except StopIteration as finished:
            metrics: list[dict[str, float]] = finished.value
            return metrics
        if on_batch is not None:
            on_batch()


def iter_evaluation(
    task: TrainingTask,
    models: Sequence[Callable[..., Any]],
    device: str = "cpu",
    *,
    dtype: str = "float32",
    loader_workers: int | None = 0,
) -> Generator[None, None, list[dict[str, float]]]:
    """Like `evaluate`, but yield after each batch, so that a worker can send heartbeats."""
    if not models:
        return []
    size, batch_size = len(task.test), _choose_batch_size(task)
    requests = [
        BatchRequest(np.arange(start, min(start + batch_size, size)), derive_seed(0, "test", start))
        for start in range(0, size, batch_size)
    ]
    num_workers = loader_workers if len(requests) >= MIN_BATCHES_FOR_WORKERS else 0
    scores = [_ModelScores(task, MAX_STORED_OUTPUTS // len(models)) for _ in models]
    with BatchLoader(task, device, num_workers, split="test") as loader:
        for batch in loader.iterate(requests):
            for model, model_scores in zip(models, scores, strict=True):
                with torch.no_grad(), autocast(dtype, device):
                    model_scores.update(task.forward(model, batch), batch)
            yield
    return [model_scores.compute() for model_scores in scores]


def _choose_batch_size(task: TrainingTask) -> int:
    num_outputs = task.outputs_per_example
    if num_outputs is None:
        num_outputs = task.num_classes * task.test.take(np.zeros(1, np.int64))[1].numel()
    return max(1, min(task.max_eval_batch_size, MAX_EVAL_LOGITS // num_outputs))


class _ModelScores:
    """One model's per-batch scores, which stay on the device until all batches are done."""

    def __init__(self, task: TrainingTask, max_stored: int) -> None:
        self._task, self._metrics = task, MetricAccumulator(task.metrics, max_stored)
        self._losses: list[Tensor] = []
        self._weights: list[int] = []
        self._label_counts: list[Tensor] = []

    def update(self, outputs: Any, batch: Batch) -> None:
        objective = self._task.objective
        self._losses.append(objective.compute_loss(outputs, batch))
        self._weights.append(batch.num_targets)
        self._metrics.update(outputs, batch)
        if objective.labels is not None and (logits := get_logits(outputs)) is not None:
            num_correct = objective.labels.count_correct(logits, batch.targets)
            num_labels = objective.labels.count_labels(batch.targets)
            self._label_counts.append(torch.stack([num_correct, num_labels]))

    def compute(self) -> dict[str, float]:
        if not sum(self._weights):
            raise UserError("the test set has no labels: all of them are -100")
        losses = torch.stack([loss.float() for loss in self._losses]).tolist()
        total = sum(loss * weight for loss, weight in zip(losses, self._weights, strict=True))
        metrics = {"test_loss": total / sum(self._weights)}
        if self._label_counts:
            num_correct, num_labels = torch.stack(self._label_counts).sum(0).tolist()
            metrics["accuracy"] = num_correct / num_labels if num_labels else math.nan
        return metrics | self._metrics.compute()
