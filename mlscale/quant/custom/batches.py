"""The example batches of a custom module.

A batch is passed to the module exactly as the user built it. It is never split or merged, because
its layout (batch first, sequence first, a graph) is unknown. The probe's passes therefore refer to
each batch only by its index.
"""

from __future__ import annotations

import contextlib
import inspect
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from mlscale.core.data.source import DataSource, hash_arrays
from mlscale.core.errors import UserError
from mlscale.core.system.signatures import read_signature
from mlscale.core.trees import list_tensors, map_tensors
from mlscale.core.user_code.loading import translate_user_errors
from mlscale.quant.calibration.examples import (
    BATCH_INDEX_KEY,
    CalibrationBatch,
    CalibrationData,
    ModelInputs,
    PaddingNote,
)

MAX_GRADIENT_BATCHES = 2
PADDING_NOTE = PaddingNote("the batches contain padding, which is measured like any other position")
POSITIONAL_PARAMETER_KINDS = (
    inspect.Parameter.POSITIONAL_ONLY,
    inspect.Parameter.POSITIONAL_OR_KEYWORD,
)


@dataclass(frozen=True, slots=True)
class ForwardArguments:
    """The arguments of one forward pass, and whether the batch's labels, if any, are integers."""

    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    has_integer_labels: bool | None = None

    @property
    def tensors(self) -> list[Tensor]:
        """All tensors among the arguments, at any depth."""
        return list_tensors((self.args, self.kwargs))

    @property
    def size(self) -> int:
        """Number of examples: the first dimension of the first tensor."""
        return next((len(tensor) for tensor in self.tensors if tensor.dim()), 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class UserBatches(CalibrationData):
    """Calibration data in which each entry of `inputs` is the index of a user-supplied batch.

    Args:
        calls: The batches, by index. All selections share the list, which can grow. It may end
            with a reserve of batches that are only for evaluation.
        data: The iterable that the factory returned.
        unread: Its batches after those that were read first, if more may be needed.
        num_gradient_batches: Number of leading batches on which gradients are computed.
    """

    calls: list[ForwardArguments]
    data: Any = None
    unread: Iterable[Any] = ()
    num_gradient_batches: int = MAX_GRADIENT_BATCHES

    @property
    def num_examples(self) -> int:
        """Number of examples in all batches."""
        return sum(self.get_call(inputs).size for inputs in self.inputs)

    @property
    def num_positions(self) -> int:
        """Number of positions, counted as one per example because lengths are unknown."""
        return self.num_examples

    @property
    def takes_tokens(self) -> bool:
        """Whether the first tensor of a batch holds integers."""
        return not self.calls[0].tensors[0].is_floating_point()

    def with_reserve(self) -> UserBatches:
        """Return all batches that were read, including the reserve."""
        if len(self.calls) == len(self.inputs):
            return self
        return replace(self, inputs=_make_index_inputs(len(self.calls)))

    def get_call(self, inputs: ModelInputs) -> ForwardArguments:
        """Return the forward arguments of the user batch that an entry of `inputs` indexes."""
        return self.calls[int(inputs[BATCH_INDEX_KEY])]

    def batches(self, max_positions: int) -> Iterator[CalibrationBatch]:
        """Yield the user's batches unchanged, ignoring the size limit."""
        start = 0
        for inputs in self.inputs:
            size = self.get_call(inputs).size
            yield CalibrationBatch(tuple(range(start, start + size)), inputs)
            start += size

    def select_single_batches(self, max_seq_len: int, token_budget: int) -> list[ModelInputs]:
        """Return the batches on which gradients are computed."""
        return list(self.inputs[: self.num_gradient_batches])


def read_batches(
    batches: Any,
    model: nn.Module,
    max_batches: int,
    reference: str,
    *,
    keeps_rest: bool = False,
    min_held_out: int = 0,
) -> UserBatches:
    """Read the first batches that a `--model-factory` function returned.

    Args:
        batches: An iterable of batches, or a single tensor or dict. A batch is a tensor, a dict
            of keyword arguments, or a tuple or list of positional arguments.
        model: The module, whose signature decides which items of a batch are its inputs.
        max_batches: Maximum number of batches to select.
        reference: The factory's name.
        keeps_rest: Whether to keep the iterable, and any workers of it, for reading more.
        min_held_out: Without `keeps_rest`, a reserve is read until the batches that do not rank the
            layers have this many examples.

    Raises:
        UserError: There is no batch, or iterating fails.
    """
    label = f"--model-factory {reference}"
    if isinstance(batches, Tensor | Mapping):
        batches = [batches]
    if not is_batch_iterable(batches):
        raise UserError(
            f"{label} returned {type(batches).__name__} as its batches, expected an iterable",
            "return a list, DataLoader or generator of batches",
        )
    with translate_user_errors(f"reading the batches of {label}"):
        unread = iter(batches)
        items = list(itertools.islice(unread, max_batches))
    if not items:
        raise UserError(f"{label} returned no batches")
    notes: list[str] = []
    calls = [
        to_forward_arguments(map_tensors(to_cpu_float32, item, as_dicts=True), model, notes)
        for item in items
    ]
    if not all(call.tensors and call.size for call in calls):
        raise UserError(f"a batch of {label} is empty or contains no tensor")
    masks = [call.kwargs.get("attention_mask") for call in calls]
    if any(isinstance(mask, Tensor) and not mask.all() for mask in masks):
        notes.append(PADDING_NOTE)
    examples = make_user_batches(calls, "the factory's batches", reference, notes)
    if keeps_rest:
        return replace(examples, data=batches, unread=unread)
    # An error in a batch after the requested ones only ends the reserve.
    with contextlib.suppress(UserError), translate_user_errors(f"reading the batches of {label}"):
        _append_reserve(examples.calls, unread, model, min_held_out)
    return examples


def _append_reserve(
    calls: list[ForwardArguments], unread: Iterator[Any], model: nn.Module, min_held_out: int
) -> None:
    while sum(call.size for call in calls[MAX_GRADIENT_BATCHES:]) < min_held_out:
        item = map_tensors(to_cpu_float32, next(unread, ()), as_dicts=True)
        call = to_forward_arguments(item, model, [])
        if not (call.tensors and call.size):
            return
        calls.append(call)


def is_batch_iterable(batches: Any) -> bool:
    """Return whether a value can be iterated over for batches."""
    is_iterable = isinstance(batches, Iterable) or hasattr(batches, "__getitem__")
    return is_iterable and not isinstance(batches, str)


def make_user_batches(
    calls: Sequence[ForwardArguments], name: str, origin: str, notes: Iterable[str]
) -> UserBatches:
    """Wrap forward arguments on the CPU as calibration data with the given provenance."""
    return UserBatches(
        inputs=_make_index_inputs(len(calls)),
        calls=list(calls),
        source=describe_tensors(
            (tensor for call in calls for tensor in call.tensors), name, origin
        ),
        kind="batches",
        notes=tuple(dict.fromkeys(notes)),
    )


def _make_index_inputs(num_batches: int) -> tuple[ModelInputs, ...]:
    return tuple({BATCH_INDEX_KEY: torch.tensor(index)} for index in range(num_batches))


def describe_tensors(tensors: Iterable[Tensor], name: str, origin: str) -> DataSource:
    """Return the provenance of calibration data that consists of CPU tensors."""
    return DataSource(
        name=name,
        origin=origin,
        sha256=hash_arrays(tensor.numpy() for tensor in tensors),
        hashed="type, shape and bytes of the tensors",
    )


def to_cpu_float32(tensor: Tensor) -> Tensor:
    """Detach a tensor and move it to the CPU, in float32 if it is floating point."""
    tensor = tensor.detach().cpu()
    return tensor.float() if tensor.is_floating_point() else tensor


def to_forward_arguments(batch: Any, model: nn.Module, notes: list[str]) -> ForwardArguments:
    """Turn a batch into arguments, dropping the labels that `forward` does not take."""
    params = read_signature(model.forward).parameters
    kinds = {param.kind for param in params.values()}
    positional = [param for param in params.values() if param.kind in POSITIONAL_PARAMETER_KINDS]
    if isinstance(batch, Mapping):
        if inspect.Parameter.VAR_KEYWORD in kinds:
            return ForwardArguments((), batch)
        kwargs = {key: value for key, value in batch.items() if key in params}
        if not kwargs:  # forward takes the dict itself
            return ForwardArguments((batch,), {})
        if ignored := [str(key) for key in batch if key not in params]:
            notes.append(f"batch keys that forward() does not accept are ignored: {ignored}")
        return ForwardArguments((), kwargs, _are_integers([batch.get(key) for key in ignored]))
    if not isinstance(batch, tuple | list):
        return ForwardArguments((batch,), {})
    num_inputs = len(batch) if inspect.Parameter.VAR_POSITIONAL in kinds else len(positional)
    if isinstance(batch, list):  # a DataLoader yields [inputs, labels]
        num_inputs = max(1, sum(param.default is param.empty for param in positional))
    if num_inputs < len(batch):
        notes.append(
            f"only the first {num_inputs} of the {len(batch)} items in each batch are passed to "
            "forward(); use a dict of keyword arguments to choose them"
        )
    return ForwardArguments(tuple(batch[:num_inputs]), {}, _are_integers(batch[num_inputs:]))


def _are_integers(labels: Sequence[Any]) -> bool | None:
    tensors = list_tensors(labels)
    return not any(tensor.is_floating_point() for tensor in tensors) if tensors else None
