"""CUDA graphs on an emulated device: record a function's operators, and replay only those.

As on a GPU, a capture changes no tensor and no generator, Python values are frozen, tensors keep
their addresses, and waiting for the device is an error. So is any copy to or from the host.
Streams, memory pools and the workspaces of libraries are not modeled.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, NamedTuple

import strict_state
import torch
from strict_device import usage
from strict_state import get_label, get_storage, list_tensors, thread
from torch.utils._pytree import tree_map_only


class Launch(NamedTuple):
    """An operator, with the memory that it read and wrote during the capture."""

    run: Callable[..., Any]
    args: tuple
    kwargs: dict
    outputs: list[torch.Tensor | None]


def _freeze(tensor: torch.Tensor) -> torch.Tensor:
    """Keep the address and shape of a device tensor, or the value of a scalar on the host."""
    if get_label(tensor) != "cpu":
        return tensor.detach()
    if tensor.dim():
        raise RuntimeError("a tensor on the host cannot be used during a capture")
    return tensor.detach().clone()


class CUDAGraph:
    def __init__(self) -> None:
        self._launches: list[Launch] = []
        self._generators: list[torch.Generator] = []
        self._originals: dict[int, tuple[torch.UntypedStorage, torch.UntypedStorage | None]] = {}

    def register_generator_state(self, generator: torch.Generator) -> None:
        self._generators.append(generator)

    @contextlib.contextmanager
    def capture(self, **options):
        """Stand in for `torch.cuda.graph`. Operators run for their shapes, and are then undone."""
        strict_state.synchronize()
        self._device = strict_state.get_physical_name(strict_state.parse_label(None))
        generators = [*strict_state.default_generators, *self._generators]
        rng_states = [generator.get_state() for generator in generators]
        thread.graph = self
        try:
            yield
        finally:
            thread.graph = None
            with strict_state.bypass_emulation():
                for storage, original in self._originals.values():
                    if original is not None:
                        storage.copy_(original)
            self._originals.clear()
            for generator, state in zip(generators, rng_states, strict=True):
                generator.set_state(state)

    def record(self, run: Callable[..., Any], func, args, kwargs):
        """Call `run(args, kwargs)`, which runs the operator `func`, and keep it for replays."""
        if func.overloadpacket.__name__ == "lift_fresh" and args[0].dim():
            raise RuntimeError("a list or array cannot be copied to the device during a capture")
        generator = kwargs.get("generator")
        if generator is not None and all(generator._cdata != x._cdata for x in self._generators):
            raise RuntimeError("a generator must be registered with the graph that captures it")
        inputs = [get_storage(tensor) for tensor in list_tensors([args, list(kwargs.values())])]
        # Batch norm writes its statistics without declaring that, so all inputs are saved.
        for storage in inputs:
            if id(storage) not in self._originals:
                self._originals[id(storage)] = (storage, storage.clone())
        result = run(args, kwargs)
        outputs = [
            None if any(get_storage(output) is storage for storage in inputs) else output.detach()
            for output in list_tensors(result)
        ]
        new_storages = [get_storage(output) for output in outputs if output is not None]
        self._originals |= {id(storage): (storage, None) for storage in new_storages}
        writes = func._schema.is_mutable and torch.Tag.inplace_view not in func.tags
        if writes or (new_storages and "empty" not in func.__name__):
            args, kwargs = tree_map_only(torch.Tensor, _freeze, (args, kwargs))
            self._launches.append(Launch(run, args, kwargs, outputs))
        return result

    def replay(self) -> None:
        usage.ops[self._device] += 1
        with strict_state.bypass_emulation(), torch.inference_mode():
            for run, args, kwargs, outputs in self._launches:
                for output, value in zip(outputs, list_tensors(run(args, kwargs)), strict=True):
                    if output is not None:
                        output.copy_(value)


def check_capturable(optimizer: torch.optim.Optimizer, args, kwargs) -> None:
    """Raise as torch does if an optimizer that counts its steps is captured without this flag."""
    counts_steps = not isinstance(optimizer, torch.optim.SGD)
    if thread.graph and counts_steps and not all(x["capturable"] for x in optimizer.param_groups):
        raise RuntimeError("an optimizer is captured, but its capturable flag is False")
