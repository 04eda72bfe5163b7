"""The layers of a model, run from one to the next without those before being run again.

Layers hand on hidden states, and some more that each passes through. One that returns what the last
finished one returned stands for all before it. Whether that holds is tried out: the output must be
the very same.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

import torch

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from torch import nn


@contextlib.contextmanager
def returning(given: Mapping[nn.Module, Any]) -> Iterator[None]:
    """Let modules return what is given, without computing anything."""
    for module, output in given.items():
        module.forward = lambda *args, output=output, **kwargs: output
    try:
        yield
    finally:
        for module in given:
            del module.forward


@contextlib.contextmanager
def remembering(modules: Sequence[nn.Module], outputs: dict[nn.Module, Any]) -> Iterator[None]:
    """Keep the last output of modules while a model runs."""

    def remember(module: nn.Module, inputs: Any, output: Any) -> None:
        outputs[module] = output

    handles = [module.register_forward_hook(remember) for module in modules]
    try:
        yield
    finally:
        for handle in handles:
            handle.remove()


def can_be_skipped(stacks: Sequence[Sequence[nn.Module]], run: Callable[[], Any]) -> bool:
    """Return whether each stack's last output can stand for all of its layers.

    Args:
        stacks: Layers that run one after another.
        run: Runs the model, and returns a tensor.
    """
    lasts = [stack[-1] for stack in stacks]
    outputs: dict[nn.Module, Any] = {}
    with remembering(lasts, outputs):
        exact = run()
    if len(outputs) < len(lasts):
        return False
    given = {one: outputs[stack[-1]] for stack in stacks for one in stack}
    try:
        with returning(given):
            return torch.equal(run(), exact)
    except Exception:  # noqa: BLE001 - a layer may be asked for anything
        return False
