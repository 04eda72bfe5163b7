"""Conversion of a user's torch dataset and collate function into batches."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from numbers import Number
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import default_collate

from mlscale.core.errors import UserError, summarize_error
from mlscale.core.trees import map_tensors
from mlscale.core.user_code.loading import translate_user_errors
from mlscale.supervised.tasks.batch import DictArgument
from mlscale.supervised.tasks.objective import IGNORE_INDEX
from mlscale.supervised.tasks.tensor_subclasses import as_plain_tensor

LABEL_KEYS = ("labels", "label", "targets", "target", "y")
"""Keys of a dict batch that hold the targets, in order of precedence."""
LABEL_SCAN_BATCH_SIZE = 256


def collate_examples(examples: list[Any]) -> Any:
    """Stack examples like `default_collate`, but treat a field that lists numbers as a tensor."""
    try:
        return default_collate([_convert_number_lists(example) for example in examples])
    except (RuntimeError, TypeError, ValueError) as error:
        raise UserError(
            f"cannot stack the task's examples into a batch: {summarize_error(error)}",
            "return tensors of equal shape, or pass Task(collate=...) to pad or convert them",
        ) from error


def _convert_number_lists(example: Any) -> Any:
    if isinstance(example, tuple | list):
        return tuple(map(_convert_field, example))
    if isinstance(example, Mapping):
        return {key: _convert_field(field) for key, field in example.items()}
    return example


def _convert_field(field: Any) -> Any:
    if type(field) is Tensor:  # the usual case, for which the other checks would be slow
        return field
    if isinstance(field, Mapping):
        return _convert_number_lists(field)
    innermost = field
    while isinstance(innermost, list) and innermost:
        innermost = innermost[0]
    is_number_list = isinstance(field, list) and isinstance(innermost, Number)
    return torch.tensor(field) if is_number_list else field


def split_targets(collated: Any) -> tuple[Any, Any]:
    """Split a collated batch into its inputs and its targets, which may be None."""
    inputs: Any
    if isinstance(collated, Mapping):
        label_key = next((key for key in LABEL_KEYS if key in collated), None)
        inputs = {key: value for key, value in collated.items() if key != label_key}
        return inputs, None if label_key is None else collated[label_key]
    if not isinstance(collated, tuple | list):
        return collated, None
    if len(collated) == 1:
        return split_targets(collated[0])
    inputs = collated[0] if len(collated) == 2 else collated[:-1]
    if isinstance(inputs, Mapping):
        return dict(inputs), collated[-1]
    return tuple(inputs) if isinstance(inputs, tuple | list) else inputs, collated[-1]


@dataclass(frozen=True, slots=True, kw_only=True)
class InputFormat:
    """The way that a batch's inputs are passed to the model.

    Args:
        keys: The keys of dict inputs that are used. Default: all.
        as_tensor: Whether the only used value of dict inputs is passed positionally.
        as_one_argument: Whether dict or tuple inputs are passed whole instead of being unpacked.
    """

    keys: tuple[str, ...] | None = None
    as_tensor: bool = False
    as_one_argument: bool = False

    def apply(self, inputs: Any) -> Any:
        """Convert collated inputs to `Batch.inputs`."""
        if not isinstance(inputs, dict):
            return (inputs,) if self.as_one_argument else inputs
        if self.keys is not None:
            inputs = {key: inputs[key] for key in self.keys if key in inputs}
        if self.as_tensor:
            return next(iter(inputs.values()))
        return DictArgument(inputs) if self.as_one_argument else inputs


@dataclass(frozen=True, eq=False, kw_only=True)
class CollatedDataset:
    """A subset of a map-style dataset whose examples are fetched as collated batches.

    Args:
        name: The dataset's name in error messages, e.g. "Task.train".
        dataset: The user's dataset.
        indices: The dataset indices of the subset.
        collate: Merges a list of examples.
        input_format: How the inputs are passed to the model.
        keeps_float64: Whether float64 tensors are kept instead of being converted to float32.
        keeps_subclasses: Whether tensor subclasses are kept instead of becoming plain tensors.
        num_classes: If set, labels outside this range are rejected.
    """

    name: str
    dataset: Any
    indices: NDArray[np.int64]
    collate: Callable[[list[Any]], Any]
    input_format: InputFormat
    keeps_float64: bool = False
    keeps_subclasses: bool = False
    num_classes: int | None = None

    def __len__(self) -> int:
        """Return the number of examples."""
        return len(self.indices)

    @functools.cached_property
    def labels(self) -> NDArray[np.int64] | None:
        """(N,) class labels, or None unless each example has one. This may read all examples."""
        first_label = self.take(np.zeros(1, np.int64))[1]
        if not is_integer_tensor(first_label) or first_label.numel() != 1:
            return None
        if (listed := _read_listed_labels(self.dataset)) is not None:
            return listed[self.indices]
        chunks = np.array_split(np.arange(len(self)), -(-len(self) // LABEL_SCAN_BATCH_SIZE))
        labels = (as_plain_tensor(self.take(chunk)[1]) for chunk in chunks)
        return torch.cat([part.flatten().long() for part in labels]).numpy()

    def take(self, index: NDArray[np.int64]) -> tuple[Any, Any]:
        """Fetch the inputs and targets of the examples at `index` (B,).

        Raises:
            UserError: The dataset or the collate function raised, or a label is out of range.
        """
        return self.collate_batch(self.fetch(index))

    def fetch_each(self, index: NDArray[np.int64]) -> list[Any]:
        """Return the examples at `index` (B,) one by one, even if the dataset batches them."""
        with translate_user_errors(f"reading {self.name}"):
            return [self.dataset[i] for i in self.indices[index].tolist()]

    def fetch(self, index: NDArray[np.int64]) -> Any:
        """Return the examples at `index` (B,), before they are collated."""
        indices = self.indices[index].tolist()
        with translate_user_errors(f"reading {self.name}"):
            get_items = getattr(self.dataset, "__getitems__", None)
            return get_items(indices) if get_items else [self.dataset[i] for i in indices]

    def collate_batch(self, examples: Any) -> tuple[Any, Any]:
        """Merge the result of `fetch` into inputs and targets."""
        with translate_user_errors("Task.collate"):
            inputs, targets = split_targets(self.collate(examples))
        if not self.keeps_subclasses:
            inputs, targets = map_tensors(as_plain_tensor, (inputs, targets))
        if self.num_classes is not None:
            check_label_range(targets, self.num_classes, self.name)
        inputs = self.input_format.apply(inputs)
        if not self.keeps_float64:
            inputs, targets = map_tensors(_downcast_float64, (inputs, targets))
        return inputs, targets


def _read_listed_labels(dataset: Any) -> NDArray[np.int64] | None:
    """Return the dataset's `targets` (torchvision's convention), if it has one number per example.

    Other datasets list class names or one-hot rows there, and convert them in `__getitem__`.
    """
    try:
        listed = np.asarray(dataset.targets, np.int64)
    except (AttributeError, OverflowError, TypeError, ValueError):
        return None
    return listed.reshape(-1) if listed.size == len(dataset) else None


def is_integer_tensor(value: Any) -> bool:
    """Return whether a value is a tensor of integers, such as class labels."""
    is_float = isinstance(value, Tensor) and (value.is_floating_point() or value.is_complex())
    return isinstance(value, Tensor) and not is_float


def check_label_range(labels: Tensor, num_classes: int, dataset_name: str) -> None:
    """Reject invalid class labels on the host, since on a GPU they trigger an opaque assertion."""
    values = labels.numpy().astype(np.int64, copy=False)
    invalid = values[((values < 0) | (values >= num_classes)) & (values != IGNORE_INDEX)]
    if invalid.size:
        raise UserError(
            f"{dataset_name} has the label {invalid[0]}, but the model predicts {num_classes:,} "
            "classes",
            f"use labels from 0 to {num_classes - 1}, or {IGNORE_INDEX} to ignore a position",
        )


def _downcast_float64(tensor: Tensor) -> Tensor:
    return tensor.float() if tensor.dtype == torch.float64 else tensor
