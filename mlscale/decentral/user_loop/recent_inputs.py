"""A model's latest training inputs, from which the mean model gets its batch norm statistics.

The script owns the data loader, and iterating over it again would disturb its order and workers.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from mlscale.core.trees import list_tensors, map_tensors

MAX_CALLS = 20
"""A running average with the default momentum of 0.1 is as precise as the mean of 19 batches."""
MAX_BYTES = 256_000_000
"""The inputs stay on their device. The latest call is kept even if it is larger."""

_RECORDERS: weakref.WeakKeyDictionary[nn.Module, weakref.ref[RecentInputs]] = (
    weakref.WeakKeyDictionary()
)
"""The hooks find their recorder here, so the model can be copied and pickled."""


class _Call(NamedTuple):
    module: nn.Module
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    num_bytes: int
    autocast_dtype: torch.dtype | None


class RecentInputs:
    """Records the latest forward passes that train a model, so that they can be repeated.

    A Lightning module often calls its submodules instead of itself. Their calls are recorded until
    the model itself is called.

    Args:
        model: The model.
        norms: Its batch norm layers.
        device_type: The type of the model's device.
    """

    def __init__(self, model: nn.Module, norms: Collection[nn.Module], device_type: str) -> None:
        self._model = model
        self._device_type = device_type
        self._calls: deque[_Call] = deque(maxlen=MAX_CALLS)
        self._is_expired = False
        parts = [part for part in _list_parts(model) if set(norms) & set(part.modules())]
        self._hooks = {module: _register_hook(module) for module in (model, *parts)}
        for module in self._hooks:
            _RECORDERS[module] = weakref.ref(self)

    def __len__(self) -> int:
        return len(self._calls)

    def record(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Keep a copy of a forward pass's inputs, and drop the oldest ones beyond the limits."""
        if module is self._model:
            for part in [part for part in self._hooks if part is not module]:
                self._hooks.pop(part).remove()
        tensors = list_tensors((args, kwargs))
        if any(tensor.grad_fn is not None for tensor in tensors):
            return  # The mean model would compute other activations than the replica did.
        if self._is_expired:
            self.clear()
        # The forward pass may modify its inputs.
        args, kwargs = map_tensors(lambda tensor: tensor.detach().clone(), (args, kwargs))
        num_bytes = sum(tensor.numel() * tensor.element_size() for tensor in tensors)
        uses_autocast = torch.is_autocast_enabled(self._device_type)
        dtype = torch.get_autocast_dtype(self._device_type) if uses_autocast else None
        self._calls.append(_Call(module, args, kwargs, num_bytes, dtype))
        while len(self._calls) > 1 and sum(call.num_bytes for call in self._calls) > MAX_BYTES:
            self._calls.popleft()

    def replay(self, num_calls: int) -> None:
        """Repeat the latest `num_calls` forward passes."""
        for call in list(self._calls)[len(self._calls) - num_calls :]:
            args, kwargs = map_tensors(torch.clone, (call.args, call.kwargs))
            dtype = call.autocast_dtype
            with torch.autocast(self._device_type, dtype, enabled=dtype is not None):
                call.module(*args, **kwargs)

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Remove the hooks inside the block, where the model may be scripted or pickled."""
        for hook in self._hooks.values():
            hook.remove()
        modules, self._hooks = list(self._hooks), {}
        try:
            yield
        finally:
            self._hooks = {module: _register_hook(module) for module in modules}

    def expire(self) -> None:
        """Drop the recorded inputs when the next ones arrive."""
        self._is_expired = True

    def clear(self) -> None:
        """Drop the recorded inputs."""
        self._calls.clear()
        self._is_expired = False

    def release(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks.values():
            hook.remove()
        self._hooks = {}


def _register_hook(module: nn.Module) -> RemovableHandle:
    return module.register_forward_pre_hook(_record, with_kwargs=True, prepend=True)


def _list_parts(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the children of a module, and those of its containers that cannot be called."""
    for child in module.children():
        if isinstance(child, nn.ModuleList | nn.ModuleDict):
            yield from _list_parts(child)
        else:
            yield child


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _record(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    recorder = _RECORDERS[module]() if module in _RECORDERS else None
    if recorder is not None and module.training and torch.is_grad_enabled():
        recorder.record(module, args, kwargs)
