"""A batch of inputs and targets, and the convention for passing its inputs to a model."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.core.trees import list_tensors, map_tensors

if TYPE_CHECKING:
    from collections.abc import Callable


class DictArgument(dict[str, Any]):
    """Inputs for a model that takes the whole dict as its only argument."""


@dataclass(frozen=True, slots=True, eq=False)
class Batch:
    """A batch of examples.

    Args:
        inputs: A tensor, a tuple of positional arguments or a dict of keyword arguments.
        targets: Usually a tensor. None if the model computes its loss from the inputs only.
        size: Number of examples.
        num_targets: The denominator of the mean loss, which is the batch's weight when losses or
            gradients are accumulated: usually the number of labels other than -100, which may be
            0, or the sum of their class weights.
    """

    inputs: Any
    targets: Any
    size: int
    num_targets: float

    def map(self, function: Callable[[Tensor], Tensor]) -> Batch:
        """Return a batch in which `function` has been applied to every tensor."""
        return replace(
            self,
            inputs=map_tensors(function, self.inputs),
            targets=map_tensors(function, self.targets),
        )

    def to(self, device: str | torch.device) -> Batch:
        """Copy the batch to a device. A copy to a CUDA device does not block the host."""
        non_blocking = str(device).startswith("cuda")
        return self.map(lambda tensor: tensor.to(device, non_blocking=non_blocking))

    def select(self, rows: slice) -> Batch:
        """Return some of the examples. `num_targets` is unchanged.

        Raises:
            UserError: The first dimension of a tensor is not the batch size.
        """
        for tensor in list_tensors((self.inputs, self.targets)):
            if tensor.shape[:1] != (self.size,):
                raise UserError(
                    f"cannot split a batch of {self.size} examples that contains a tensor of "
                    f"{describe_shapes(tensor)}",
                    "remove --micro-batch-size",
                )
        return replace(self.map(lambda tensor: tensor[rows]), size=len(range(self.size)[rows]))

    def pin_memory(self) -> Batch:
        """Copy the batch to page-locked memory. `DataLoader` calls this."""
        return self.map(lambda tensor: tensor.contiguous().pin_memory())


def call_model(model: Callable[..., Any], inputs: Any, **kwargs: Any) -> Any:
    """Call a model on `Batch.inputs`, with additional keyword arguments."""
    if isinstance(inputs, tuple):
        return model(*inputs, **kwargs)
    if isinstance(inputs, Mapping) and not isinstance(inputs, DictArgument):
        return model(**inputs, **kwargs)
    return model(inputs, **kwargs)


def describe_shapes(value: Any) -> str:
    """Describe a value for an error message, e.g. "float32 (4, 10)" for a tensor."""
    if isinstance(value, Tensor):
        return f"{str(value.dtype).removeprefix('torch.')} {tuple(value.shape)}"
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}: {describe_shapes(value[key])}" for key in value) + "}"
    if isinstance(value, tuple | list) and list_tensors(value) and len(value) <= 4:
        return "(" + ", ".join(map(describe_shapes, value)) + ")"
    return "None" if value is None else type(value).__name__
