"""The validation examples on which sweeps choose, so that the test set only reports.

Shape letters: N training examples.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.holdout import HELD_OUT_FRACTION, assign_splits
from mlscale.core.errors import DivergenceError, UserError
from mlscale.core.seeding import make_rng
from mlscale.supervised.tasks.base import IndexedDataset, TrainingTask, sample_subset_indices
from mlscale.supervised.tasks.datasets import CollatedDataset
from mlscale.supervised.tasks.example_digest import hash_examples, track_examples
from mlscale.supervised.tasks.image_examples import InMemoryImageDataset, NormalizedImages

BLOCK_SIZE = round(1 / HELD_OUT_FRACTION)
MIN_VALIDATION_CAP = 500
"""`--max-train-samples` also limits the validation examples, but not to fewer than this."""


@dataclass(frozen=True, slots=True, eq=False)
class _Subset:
    dataset: IndexedDataset
    indices: NDArray[np.int64]

    @property
    def labels(self) -> NDArray[np.int64] | None:
        labels_N = self.dataset.labels
        return None if labels_N is None else labels_N[self.indices]

    def __len__(self) -> int:
        return len(self.indices)

    def take(self, index: NDArray[np.int64]) -> tuple[Any, Any]:
        return self.dataset.take(self.indices[index])


def hold_out_validation(
    task: TrainingTask, max_train_samples: int | None, seed: int
) -> TrainingTask:
    """Return the task with its own validation examples, or else a tenth of its training examples.

    Args:
        task: The task.
        max_train_samples: Size of a random subset of the remaining training examples.
        seed: Seed of that subset. It does not affect the validation examples.

    Raises:
        UserError: There are too few training examples to hold out any.
    """
    train, validation = task.train, task.validation
    notes: list[str] = []
    if validation is None:
        is_held_out_N, notes = _mark_held_out(task)
        if not is_held_out_N.any():
            raise UserError(
                f"{task.name} has too few training examples to hold out validation data",
                "add examples, or provide a validation split",
            )
        validation = _select(train, np.flatnonzero(is_held_out_N))
        train = _select(train, np.flatnonzero(~is_held_out_N))
        origin = "held out of the training data"
    else:
        assert isinstance(validation, CollatedDataset)  # noqa: S101 - no built-in task has any
        digest = hash_examples(validation)
        track_examples(f"the validation data of task {task.name}", digest)
        task = replace(task, has_random_examples=task.has_random_examples or digest.is_random)
        origin = "of the validation split"
    if max_train_samples is not None:
        train = _select(train, sample_subset_indices(len(train), max_train_samples, seed))
        cap = max(max_train_samples, MIN_VALIDATION_CAP)
        validation = _select(validation, sample_subset_indices(len(validation), cap, seed=0))
    notes.append(
        f"training on {len(train):,} examples, and choosing on {len(validation):,} {origin}"
    )
    return replace(
        task, train=train, validation=validation, list_split_keys=None, notes=(*task.notes, *notes)
    )


def _mark_held_out(task: TrainingTask) -> tuple[NDArray[np.bool_], list[str]]:
    """Return whether each training example is held out (N,), and notes."""
    train = task.train
    if task.list_split_keys is not None and isinstance(train, CollatedDataset):
        keys = task.list_split_keys()
        indices = train.indices.tolist()
        positions = [keys.positions[index] for index in indices]
        classes = keys.classes and [keys.classes[index] for index in indices]
        splits, notes = assign_splits(positions, validation=HELD_OUT_FRACTION, classes=classes)
        if "dev" in splits:
            return np.array(splits) == "dev", notes
    # Other inputs may be random or slow to read. One example of every ten suits sorted and growing
    # datasets, and its random offset avoids any period in the order of the classes.
    size = len(train)
    offsets = make_rng(0, "validation").random(max(1, size // BLOCK_SIZE)) * min(size, BLOCK_SIZE)
    is_held_out_N = np.zeros(size, bool)
    if size > 1:  # A single example is needed for training.
        is_held_out_N[BLOCK_SIZE * np.arange(len(offsets)) + offsets.astype(np.int64)] = True
    return is_held_out_N, []


def _select(dataset: IndexedDataset, indices: NDArray[np.int64]) -> IndexedDataset:
    if isinstance(dataset, CollatedDataset):
        return replace(dataset, indices=dataset.indices[indices])
    if isinstance(dataset, NormalizedImages):
        return NormalizedImages(_select(dataset.pixels, indices), dataset.normalize)
    if isinstance(dataset, InMemoryImageDataset):
        return dataset.select(indices)
    return _Subset(dataset, indices)


def make_validation_task(task: TrainingTask) -> TrainingTask:
    """Return a task whose evaluation gives the loss on the validation examples of `task`."""
    assert task.validation is not None  # noqa: S101 - `load_task` holds them out for sweeps
    reload = None if task.reload is None else functools.partial(_reload, task.reload)
    return replace(task, test=task.validation, metrics={}, reload=reload)


def _reload(reload: Callable[[], TrainingTask]) -> TrainingTask:
    return make_validation_task(reload())


def get_validation_loss(metrics: Mapping[str, float]) -> float:
    """Return the loss from an evaluation of the result of `make_validation_task`.

    Raises:
        UserError: All labels were ignored.
        DivergenceError: The loss is not finite.
    """
    if not metrics:
        raise UserError("the validation set has no labels: all of them are -100")
    if not math.isfinite(metrics["test_loss"]):
        raise DivergenceError("training diverged: the validation loss is not finite")
    return metrics["test_loss"]
