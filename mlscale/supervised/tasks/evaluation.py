"""Evaluation of models on a task's test set."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Generator, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from mlscale.core.errors import DivergenceError, UserError
from mlscale.core.seeding import derive_seed
from mlscale.core.training.deferred import DeferredValues
from mlscale.core.training.precision import autocast
from mlscale.supervised.tasks.base import TrainingTask
from mlscale.supervised.tasks.batch import Batch
from mlscale.supervised.tasks.loader import BatchLoader, BatchRequest
from mlscale.supervised.tasks.metric_accumulator import MAX_STORED_OUTPUTS, MetricAccumulator
from mlscale.supervised.tasks.objective import IGNORE_INDEX, Objective, ScoredTargets, get_logits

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
    is_final: bool = True,
    on_batch: Callable[[], None] | None = None,
) -> list[dict[str, float]]:
    """Evaluate several models on the test set, reading it once.

    Args:
        task: Defines the test set, the loss and the metrics.
        models: Models in evaluation mode, on `device`.
        device: Device to evaluate on.
        dtype: Autocast dtype.
        loader_workers: Number of data loading processes, or None for the default.
        is_final: Whether non-finite outputs are an error. Otherwise all of the model's metrics are
            NaN, since training can recover, e.g. from early batch norm statistics in float16.
        on_batch: Called after each batch.

    Returns:
        The values of `task.metric_names` for each model.

    Raises:
        UserError: The test set cannot be read, or all its labels are ignored.
        DivergenceError: With `is_final`, a model's loss or outputs are not finite.
    """
    steps = iter_evaluation(
        task, models, device, dtype=dtype, loader_workers=loader_workers, is_final=is_final
    )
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
    is_final: bool = True,
) -> Generator[None, None, list[dict[str, float]]]:
    """Like `evaluate`, but yield after each batch, so that a worker can send heartbeats."""
    if not models:
        return []
    scores = [_ModelScores(task, MAX_STORED_OUTPUTS // len(models)) for _ in models]
    with contextlib.closing(iter_test_batches(task, device, loader_workers)) as batches:
        for batch in batches:
            for model, model_scores in zip(models, scores, strict=True):
                with torch.no_grad(), autocast(dtype, device):
                    model_scores.update(task.forward(model, batch), batch)
            yield
    return [model_scores.compute(is_final=is_final) for model_scores in scores]


def iter_test_batches(
    task: TrainingTask, device: str, loader_workers: int | None
) -> Generator[Batch]:
    """Yield the test set in batches on a device. Nothing is loaded before the first `next`."""
    size = len(task.test)
    batch_size = _choose_batch_size(task)
    requests = [
        BatchRequest(np.arange(start, min(start + batch_size, size)), derive_seed(0, "test", start))
        for start in range(0, size, batch_size)
    ]
    num_workers = loader_workers if len(requests) >= MIN_BATCHES_FOR_WORKERS else 0
    with BatchLoader(task, device, num_workers, split="test") as loader:
        yield from loader.iterate(requests)


def check_test_metrics(
    task: TrainingTask, metrics: dict[str, float], *, is_final: bool
) -> dict[str, float]:
    """Return the result of a `LossAccumulator`, or NaN for all metrics if the loss is not finite.

    Raises:
        UserError: All labels were ignored.
        DivergenceError: With `is_final`, the loss is not finite.
    """
    if not metrics:
        raise UserError("the test set has no labels: all of them are -100")
    if math.isfinite(loss := metrics["test_loss"]):
        return metrics
    if is_final:
        raise DivergenceError(
            f"training diverged: the test loss is {loss}",
            "try a lower --lr, and check the test set for NaN values",
        )
    return dict.fromkeys(task.metric_names, math.nan)


def _choose_batch_size(task: TrainingTask) -> int:
    num_outputs = task.outputs_per_example
    if num_outputs is None:
        num_outputs = task.num_classes * task.test.take(np.zeros(1, np.int64))[1].numel()
    return max(1, min(task.max_eval_batch_size, MAX_EVAL_LOGITS // num_outputs))


class LossAccumulator:
    """The loss and accuracy over several batches, which stay on the device until they are read."""

    def __init__(self, objective: Objective) -> None:
        self._objective = objective
        self._losses = DeferredValues()
        self._weights: list[float] = []
        self._label_counts = DeferredValues()

    def update(
        self,
        loss: Tensor,
        logits: Tensor | None,
        targets: Any,
        weight: float,
        num_correct: Tensor | None = None,
    ) -> None:
        """Add a batch's mean loss, given its denominator. NaN predictions make the loss NaN."""
        layout = self._objective.labels
        loss = loss.float()
        if logits is not None and not self._objective.is_cross_entropy:  # which propagates them
            is_nan = logits.isnan()
            if layout is not None:
                is_nan = is_nan.any(layout.class_dim).flatten()
                is_nan &= layout.align(targets).flatten() != IGNORE_INDEX
            loss = loss.masked_fill(is_nan.any(), math.nan)
        self._losses.append(loss)
        self._weights.append(weight)
        if layout is not None and logits is not None:
            num_correct = layout.count_correct(logits, targets)
        if layout is not None and num_correct is not None:
            self._label_counts.append(torch.stack([num_correct, layout.count_labels(targets)]))

    def compute(self) -> dict[str, float]:
        """Return `test_loss`, and `accuracy` if any, which is NaN if the loss is not finite.

        The result is empty if no batch had a target.
        """
        if not sum(self._weights):
            return {}
        losses = self._losses.tolist()
        total = sum(loss * weight for loss, weight in zip(losses, self._weights, strict=True))
        metrics = {"test_loss": total / sum(self._weights)}
        if self._label_counts:
            num_correct, num_labels = map(sum, zip(*self._label_counts.tolist(), strict=True))
            is_valid = num_labels and math.isfinite(total)
            metrics["accuracy"] = num_correct / num_labels if is_valid else math.nan
        return metrics


class _ModelScores:
    """One model's loss and metrics."""

    def __init__(self, task: TrainingTask, max_stored: int) -> None:
        self._task = task
        self._losses = LossAccumulator(task.objective)
        self._metrics = MetricAccumulator(task.metrics, task.objective.labels, max_stored)
        self._metric_error: UserError | None = None

    def update(self, outputs: Any, batch: Batch) -> None:
        loss = self._task.objective.compute_loss(outputs, batch)
        num_correct = outputs.num_correct if isinstance(outputs, ScoredTargets) else None
        self._losses.update(
            loss, get_logits(outputs), batch.targets, batch.num_targets, num_correct
        )
        if self._metric_error is None:
            try:
                self._metrics.update(outputs, batch)
            except UserError as error:  # non-finite outputs may be the cause
                self._metric_error = error

    def compute(self, *, is_final: bool) -> dict[str, float]:
        metrics = check_test_metrics(self._task, self._losses.compute(), is_final=is_final)
        if math.isnan(metrics["test_loss"]):
            return metrics
        if self._metric_error is not None:
            raise self._metric_error
        return metrics | self._metrics.compute()
