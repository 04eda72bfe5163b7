"""Hooks that notice when a script runs, copies, saves or loads a model, or any part of it."""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

_LISTENERS: weakref.WeakKeyDictionary[nn.Module, weakref.ref[ModelHooks]] = (
    weakref.WeakKeyDictionary()
)
"""The hooks find their listener here, so the model can be copied and pickled."""


class ModelHooks:
    """Calls functions before a forward pass, `state_dict`, and other reads of the weights.

    The hooks exist only while they are enabled, because TorchScript cannot compile a model with
    them, and a pickled model would need mlscale.

    Args:
        model: The model.
        on_forward: Receives the model or a trainable part of it, outside compiled code.
        on_state_dict: Receives each module whose own tensors are about to be read.
        on_load: Called before `load_state_dict`.
        on_read: Receives the name of any other call that is about to use the weights.
    """

    def __init__(
        self,
        model: nn.Module,
        on_forward: Callable[[nn.Module], None],
        on_state_dict: Callable[[nn.Module], None],
        on_load: Callable[[], None],
        on_read: Callable[[str], None],
    ) -> None:
        self._model = model
        self.on_forward = on_forward
        self.on_state_dict = on_state_dict
        self.on_load = on_load
        self.on_read = on_read
        self._overridden: list[nn.Module] = []
        self._model_hook: RemovableHandle | None = None
        self._owner = os.getpid(), threading.get_ident()
        self._forward_hooks: list[RemovableHandle] = []
        self._state_dict_hooks: list[RemovableHandle] = []
        for module in model.modules():
            _LISTENERS[module] = weakref.ref(self)

    @property
    def is_owner(self) -> bool:
        """Whether this is the thread that trains, and not e.g. a worker of a data loader."""
        return self._owner == (os.getpid(), threading.get_ident())

    def watch_all_passes(self, on_forward: Callable[[nn.Module], None]) -> None:
        """Replace `on_forward`, and always call it before the model itself, even if compiled."""
        self.on_forward = on_forward
        self._model_hook = self._model.register_forward_pre_hook(_before_compiled_forward)

    def release(self) -> None:
        """Remove all hooks."""
        self.enable(forward=False, state_dict=False)
        if self._model_hook is not None:
            self._model_hook.remove()

    def enable(self, *, forward: bool, state_dict: bool) -> None:
        """Add or remove the hooks for `state_dict`, and for forward passes and all else."""
        if forward and not self._forward_hooks:
            self._forward_hooks = [
                module.register_forward_pre_hook(_before_forward)
                for module in _list_entry_points(self._model)
            ]
            self._override_methods()
        while self._overridden and not forward:
            attributes = vars(self._overridden.pop())
            for name in _find_overrides(attributes):
                del attributes[name]
        if state_dict and not self._state_dict_hooks:
            self._state_dict_hooks = [
                module.register_state_dict_pre_hook(_before_state_dict)  # type: ignore[no-untyped-call]
                for module in self._model.modules()
            ]
        for hooks, is_enabled in (
            (self._forward_hooks, forward),
            (self._state_dict_hooks, state_dict),
        ):
            while hooks and not is_enabled:
                hooks.pop().remove()

    def _override_methods(self) -> None:
        """Watch the calls for which torch has no hook.

        Merging an adapter, which some libraries do in `eval()`, must see the weights that the
        later unmerging sees. Otherwise it would leave their difference in the base model.
        """
        adapters = [module for module in self._model.modules() if hasattr(type(module), "unmerge")]
        self._overridden = [*dict.fromkeys([*_list_entry_points(self._model), *adapters])]
        for module in self._overridden:
            attributes = vars(module)
            attributes.setdefault("__getstate__", _Override(_get_state, module))
            attributes.setdefault("load_state_dict", _Override(_load_state_dict, module))
            if module is self._model:
                attributes.setdefault("train", _Override(_train, module))
            if module in adapters and hasattr(type(module), "merge"):
                attributes.setdefault("merge", _Override(_merge, module))


class _Override(partial[Any]):
    """An instance attribute that replaces a method."""


def _find_overrides(attributes: dict[str, Any]) -> list[str]:
    return [name for name, value in attributes.items() if isinstance(value, _Override)]


def _announce_read(module: nn.Module, name: str) -> None:
    if listener := _find_listener(module):
        listener.on_read(name)


def _get_state(module: nn.Module) -> Any:
    _announce_read(module, "the copying or pickling of the model")
    state = type(module).__getstate__(module)  # type: ignore[no-untyped-call]
    if not isinstance(state, dict):
        return state
    return {name: value for name, value in state.items() if not isinstance(value, _Override)}


def _load_state_dict(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
    if listener := _find_listener(module):
        listener.on_load()
    return type(module).load_state_dict(module, *args, **kwargs)


def _train(module: nn.Module, mode: bool = True) -> Any:
    if module.training and not mode:
        _announce_read(module, "an evaluation of the model")
    return type(module).train(module, mode)


def _merge(module: Any, *args: Any, **kwargs: Any) -> Any:
    _announce_read(module, "the merging of an adapter")
    return type(module).merge(module, *args, **kwargs)


def _list_entry_points(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the trainable modules that a script may call. It does not call a stack's layers."""
    if isinstance(module, torch.jit.ScriptModule):  # which accepts no forward hooks
        return
    if any(param.requires_grad for param in module.parameters()):
        yield module
        if not isinstance(module, nn.Sequential | nn.ModuleList):
            for child in module.children():
                yield from _list_entry_points(child)


def _find_listener(module: nn.Module) -> ModelHooks | None:
    listener = _LISTENERS[module]() if module in _LISTENERS else None
    return listener if listener is not None and listener.is_owner else None


def _before_forward(module: nn.Module, _inputs: object) -> None:
    if not torch.compiler.is_compiling() and (listener := _find_listener(module)):
        listener.on_forward(module)


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _before_compiled_forward(module: nn.Module, _inputs: object) -> None:
    if listener := _find_listener(module):
        listener.on_forward(module)


def _before_state_dict(module: nn.Module, _prefix: str, keep_vars: bool) -> None:
    # With `keep_vars`, the result is the parameters themselves, and no snapshot of their values.
    if not keep_vars and (listener := _find_listener(module)):
        listener.on_state_dict(module)
