"""Skip the leading blocks of a model by replaying their cached outputs.

Blocks pass on hidden states, and sometimes extra values that each block forwards unchanged. The
output of the last finished block can then replace every block before it. `can_skip_blocks` verifies
this by checking that the model's output is bitwise identical.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

import torch

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from torch import nn


@contextlib.contextmanager
def replay_outputs(outputs: Mapping[nn.Module, Any]) -> Iterator[None]:
    """Temporarily make each module return a cached output instead of running its forward pass."""
    for module, output in outputs.items():
        module.forward = lambda *args, output=output, **kwargs: output
    try:
        yield
    finally:
        for module in outputs:
            del module.forward


@contextlib.contextmanager
def capture_outputs(modules: Sequence[nn.Module], outputs: dict[nn.Module, Any]) -> Iterator[None]:
    """Temporarily record each module's most recent forward output in `outputs`."""

    def store_output(module: nn.Module, inputs: Any, output: Any) -> None:
        outputs[module] = output

    handles = [module.register_forward_hook(store_output) for module in modules]
    try:
        yield
    finally:
        for handle in handles:
            handle.remove()


def can_skip_blocks(stacks: Sequence[Sequence[nn.Module]], run: Callable[[], Any]) -> bool:
    """Return whether replaying each block stack's cached output preserves the model's output.

    Args:
        stacks: Sequences of blocks that run consecutively.
        run: Runs the model and returns a tensor.
    """
    last_blocks = [stack[-1] for stack in stacks]
    outputs: dict[nn.Module, Any] = {}
    with capture_outputs(last_blocks, outputs):
        reference = run()
    if len(outputs) < len(last_blocks):
        return False
    replayed = {block: outputs[stack[-1]] for stack in stacks for block in stack}
    try:
        with replay_outputs(replayed):
            return torch.equal(run(), reference)
    except Exception:  # noqa: BLE001 - the model may use a block's output in any way
        return False
