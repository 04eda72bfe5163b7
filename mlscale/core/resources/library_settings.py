"""The process-wide settings of torch and Transformers that a command changes while it runs.

The Python API runs commands in the user's process, so each change is undone when the command ends.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable, Iterator
from types import ModuleType

from mlscale.core.system.imports import call_after_import

_blocks: list[dict[str, Callable[[], object]]] = []
"""For each open `use_library_settings` block, the function that restores each changed setting."""


@contextlib.contextmanager
def use_library_settings() -> Iterator[None]:
    """Apply the settings that all commands share, and on exit undo every registered change.

    This does not import torch. It can also be used as a decorator.
    """
    _blocks.append({})
    try:
        if torch := sys.modules.get("torch"):
            _set_up_torch(torch)
        else:
            _watch_torch_import()
        yield
    finally:
        for restore in reversed(_blocks.pop().values()):
            restore()


def restore_after_command(setting: str, restore: Callable[[], object]) -> None:
    """Register how to undo a change when the innermost `use_library_settings` block ends.

    Only the first call for a setting counts, since later ones see the command's own value.
    """
    if _blocks:
        _blocks[-1].setdefault(setting, restore)


@functools.cache
def _watch_torch_import() -> None:
    call_after_import("torch", _set_up_torch)


def _set_up_torch(torch: ModuleType) -> None:
    if not _blocks:
        return
    # Commands change the thread count, and so may the user's code that they run.
    num_threads = torch.get_num_threads()
    restore_after_command("torch threads", lambda: torch.set_num_threads(num_threads))
    _disable_cudnn_attention(torch)


def _disable_cudnn_attention(torch: ModuleType) -> None:
    """Make attention use torch's other fused kernels, which accept a new shape at no cost.

    On Hopper and Blackwell GPUs, torch prefers cuDNN in 16 bits. cuDNN builds and keeps a plan for
    each shape, and nearly every batch of text and every generated token has a new one. The switch
    must also cover the backward pass, in which activation checkpointing repeats the attention.
    """
    backend = torch.backends.cuda
    was_enabled = backend.cudnn_sdp_enabled()
    restore_after_command("cuDNN attention", lambda: backend.enable_cudnn_sdp(was_enabled))
    backend.enable_cudnn_sdp(False)
