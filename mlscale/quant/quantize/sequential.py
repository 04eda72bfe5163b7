"""Sequential calibration for GPTQ: each block sees the outputs of the quantized blocks before it.

To limit memory, Hessians are kept for one block at a time, and only the output of the last finished
block is cached for each calibration batch.

Shape letters: T tokens; I input features.
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from mlscale.core.allocator import return_freed_memory
from mlscale.quant.analysis.block_replay import can_skip_blocks, capture_outputs, replay_outputs
from mlscale.quant.analysis.intercept import intercept_matmuls

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from torch import Tensor

    from mlscale.quant.analysis.intercept import MatmulCall
    from mlscale.quant.analysis.prober import Prober
    from mlscale.quant.calibration.examples import CalibrationBatch
    from mlscale.quant.linears import Linear


class StopForward(Exception):
    """Ends a forward pass early, once every layer of the current block has seen its input."""


class _HessianAccumulator:
    """A layer hook that accumulates the GPTQ Hessian, the sum of x x^T over the layer's inputs.

    Args:
        groups: Layer names, grouped by shared input. Each group has one Hessian.
        calls: Number of calls per forward pass, by layer name.
    """

    def __init__(self, groups: Sequence[Sequence[str]], calls: dict[str, int]) -> None:
        self._group_leader = {name: group[0] for group in groups for name in group}
        self._expected_calls = sum(calls[name] for name in self._group_leader)
        self._num_calls = 0
        self._hessians: dict[str, Tensor] = {}

    def start_forward(self) -> None:
        """Reset the call count before a forward pass."""
        self._num_calls = 0

    def __call__(self, product: MatmulCall) -> Tensor:
        """Add a layer's inputs to its Hessian, and stop the forward pass after the last layer."""
        name = product.linear.name
        if self._group_leader[name] == name and len(product.rows):
            x_TI = product.rows
            if name not in self._hessians:
                self._hessians[name] = x_TI.new_zeros(x_TI.shape[1], x_TI.shape[1])
            self._hessians[name].addmm_(x_TI.T, x_TI)
        self._num_calls += 1
        if self._num_calls == self._expected_calls:
            raise StopForward
        return product.exact()

    def get_hessian(self, name: str) -> Tensor | None:
        """Return a layer's Hessian (I, I), or None if it received no input."""
        return self._hessians.get(self._group_leader[name])


def quantize_sequentially(
    prober: Prober,
    linears: Sequence[Linear],
    batches: Sequence[CalibrationBatch],
    replace: Callable[[Linear, Tensor | None], None],
) -> None:
    """Accumulate Hessians and quantize linear layers one block at a time.

    Args:
        prober: Holds the model, which is modified.
        linears: Layers to quantize.
        batches: Calibration batches.
        replace: Called with each layer and its Hessian (I, I), or None if it received no input.
    """
    # Find the blocks, and those whose output can be cached instead of recomputed
    standalone_blocks = _find_standalone_blocks(prober.wiring.stacks, linears)
    block_names = (*prober.wiring.stacks, *((name,) for name in standalone_blocks))
    stacks = _find_cacheable_stacks(prober, block_names, batches[0]) or _find_cacheable_stacks(
        prober, prober.wiring.stacks, batches[0]
    )
    cacheable = {module for stack in stacks for module in stack}

    output_caches: list[dict[nn.Module, Any]] = [{} for _ in batches]
    finished: list[nn.Module] = []
    for block_name, group in _group_by_block(list(itertools.chain(*block_names)), prober, linears):
        names = {linear.name for linear in group}
        groups = [
            [name for name in same_input if name in names] for same_input in prober.wiring.groups()
        ]
        accumulator = _HessianAccumulator(
            [members for members in groups if members], prober.wiring.calls
        )
        for batch, outputs in zip(batches, output_caches, strict=True):
            accumulator.start_forward()
            cached_outputs = {
                block: _get_latest_cached_output(block, stacks, outputs) for block in finished[:-1]
            }
            try:
                with (
                    torch.inference_mode(),
                    capture_outputs(finished[-1:], outputs),
                    replay_outputs(cached_outputs),
                    intercept_matmuls(prober.model, group, accumulator),
                ):
                    prober.forward(batch.inputs)
            except StopForward:
                pass
            _evict_stale_outputs(stacks, outputs)
        for linear in group:
            replace(linear, accumulator.get_hessian(linear.name))
            return_freed_memory()
        if block_name and (module := prober.model.get_submodule(block_name)) in cacheable:
            finished.append(module)


@torch.inference_mode()
def _find_cacheable_stacks(
    prober: Prober, block_names: Sequence[Sequence[str]], batch: CalibrationBatch
) -> list[list[nn.Module]]:
    """Return the block stacks if a cached output can replace the blocks before it, or else []."""
    stacks = [[prober.model.get_submodule(name) for name in names] for names in block_names]
    is_cacheable = bool(stacks) and can_skip_blocks(
        stacks, lambda: prober.lazy_logits_forward(batch.inputs).values
    )
    return stacks if is_cacheable else []


def _get_latest_cached_output(
    module: nn.Module, stacks: Sequence[Sequence[nn.Module]], outputs: Any
) -> Any:
    """Return the cached output of the last finished block in the stack that contains `module`."""
    stack = next(stack for stack in stacks if module in stack)
    return next(outputs[block] for block in reversed(stack) if block in outputs)


def _evict_stale_outputs(
    stacks: Sequence[Sequence[nn.Module]], outputs: dict[nn.Module, Any]
) -> None:
    """Drop all cached outputs except that of the last finished block of each stack."""
    for stack in stacks:
        for block in [block for block in stack if block in outputs][:-1]:
            del outputs[block]


def _find_standalone_blocks(
    stacks: Sequence[Sequence[str]], linears: Sequence[Linear]
) -> list[str]:
    """Find the outermost modules with linear layers outside any block stack (DETR's backbone)."""
    prefixes = [f"{name}." for names in stacks for name in names]
    blocks: dict[str, None] = {}
    for linear in linears:
        parts = linear.module_name.split(".")
        ancestors = [".".join(parts[:size]) for size in range(1, len(parts))]
        if not linear.module_name.startswith(tuple(prefixes)):
            candidates = (
                name
                for name in ancestors
                if not any(prefix.startswith(f"{name}.") for prefix in prefixes)
            )
            blocks.update(dict.fromkeys(itertools.islice(candidates, 1)))
    return list(blocks)


def _group_by_block(
    blocks: Sequence[str], prober: Prober, linears: Sequence[Linear]
) -> Iterator[tuple[str, list[Linear]]]:
    """Yield (block name, linear layers) in execution order. The name is "" outside any block."""
    order = {name: index for index, name in enumerate(prober.wiring.order)}
    block_by_name = {
        linear.name: next((name for name in blocks if linear.name.startswith(f"{name}.")), "")
        for linear in linears
    }
    ordered = sorted(linears, key=lambda linear: order.get(linear.name, len(order)))
    for block, group in itertools.groupby(ordered, key=lambda linear: block_by_name[linear.name]):
        yield block, list(group)
