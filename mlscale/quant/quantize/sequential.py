"""Quantizing layer after layer, each on what the quantized ones before it hand on.

The products of inputs that GPTQ needs are kept for one layer at a time, and of the calibration
batches only what the last finished layer returned.

Shape letters: T tokens; I input features.
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from mlscale.core.allocator import return_freed_memory
from mlscale.quant.analysis.intercept import intercepted
from mlscale.quant.analysis.layers import can_be_skipped, remembering, returning

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from torch import Tensor

    from mlscale.quant.analysis.intercept import Product
    from mlscale.quant.analysis.prober import Prober
    from mlscale.quant.calibration.examples import Batch
    from mlscale.quant.linears import Linear


class EnoughError(Exception):
    """All matrices of a layer were fed; the rest of the model need not run."""


class _Feed:
    """Handles the products of a run by summing up what some matrices are fed.

    Args:
        groups: Names of matrices, those that are fed the same together.
        calls: How often each is used in a run.
    """

    def __init__(self, groups: Sequence[Sequence[str]], calls: dict[str, int]) -> None:
        self._first = {name: group[0] for group in groups for name in group}
        self._expected = sum(calls[name] for name in self._first)
        self._seen = 0
        self._sums: dict[str, Tensor] = {}

    def begin(self) -> None:
        """Begin another run."""
        self._seen = 0

    def __call__(self, product: Product) -> Tensor:
        """Take in what a matrix is fed, and end the run after the last of them."""
        name = product.linear.name
        if self._first[name] == name and len(product.rows):
            x_TI = product.rows
            if name not in self._sums:
                self._sums[name] = x_TI.new_zeros(x_TI.shape[1], x_TI.shape[1])
            self._sums[name].addmm_(x_TI.T, x_TI)
        self._seen += 1
        if self._seen == self._expected:
            raise EnoughError
        return product.exact()

    def of(self, name: str) -> Tensor | None:
        """Return the sums (I, I) of a matrix, None where it was fed nothing."""
        return self._sums.get(self._first[name])


def in_turn(
    prober: Prober,
    linears: Sequence[Linear],
    batches: Sequence[Batch],
    replace: Callable[[Linear, Tensor | None], None],
) -> None:
    """Replace matrices layer by layer.

    Args:
        prober: Of the model, which changes.
        linears: The matrices.
        batches: Of the calibration.
        replace: Called with a matrix and the sums (I, I) of x x^T over what it was fed, None where
            it never was.
    """
    # What is quantized at a time, and what of it need not run again once it is
    beside = _beside(prober.wiring.stacks, linears)
    layers = (*prober.wiring.stacks, *((one,) for one in beside))
    stacks = _skipped(prober, layers, batches[0]) or _skipped(
        prober, prober.wiring.stacks, batches[0]
    )
    can_be_finished = {one for stack in stacks for one in stack}

    # One layer after another
    handed_on: list[dict[nn.Module, Any]] = [{} for _ in batches]
    finished: list[nn.Module] = []
    for layer, group in _layers(list(itertools.chain(*layers)), prober, linears):
        names = {one.name for one in group}
        groups = [[name for name in fed if name in names] for fed in prober.wiring.groups()]
        feed = _Feed([one for one in groups if one], prober.wiring.calls)
        for batch, outputs in zip(batches, handed_on, strict=True):
            feed.begin()
            done = {one: _last(one, stacks, outputs) for one in finished[:-1]}
            try:
                with (
                    torch.inference_mode(),
                    remembering(finished[-1:], outputs),
                    returning(done),
                    intercepted(prober.model, group, feed),
                ):
                    prober.forward(batch.inputs)
            except EnoughError:
                pass
            _forget(stacks, outputs)
        for one in group:
            replace(one, feed.of(one.name))
            return_freed_memory()
        if layer and (module := prober.model.get_submodule(layer)) in can_be_finished:
            finished.append(module)


@torch.inference_mode()
def _skipped(
    prober: Prober, layers: Sequence[Sequence[str]], batch: Batch
) -> list[list[nn.Module]]:
    """Return the modules of layers where what the last returned can stand for all, else none."""
    stacks = [[prober.model.get_submodule(name) for name in names] for names in layers]
    skips = bool(stacks) and can_be_skipped(
        stacks, lambda: prober.lean_forward(batch.inputs).values
    )
    return stacks if skips else []


def _last(module: nn.Module, stacks: Sequence[Sequence[nn.Module]], outputs: Any) -> Any:
    """Return what the last layer returned that is finished in the stack of a module."""
    stack = next(stack for stack in stacks if module in stack)
    return next(outputs[one] for one in reversed(stack) if one in outputs)


def _forget(stacks: Sequence[Sequence[nn.Module]], outputs: dict[nn.Module, Any]) -> None:
    """Drop what layers returned that were not the last finished one of their stack."""
    for stack in stacks:
        for one in [one for one in stack if one in outputs][:-1]:
            del outputs[one]


def _beside(stacks: Sequence[Sequence[str]], linears: Sequence[Linear]) -> list[str]:
    """Return the largest modules with matrices that have no part in a stack, as DETR's backbone."""
    layers = [f"{name}." for names in stacks for name in names]
    found: dict[str, None] = {}
    for linear in linears:
        parts = linear.module_name.split(".")
        above = [".".join(parts[:size]) for size in range(1, len(parts))]
        if not linear.module_name.startswith(tuple(layers)):
            alone = (
                name for name in above if not any(one.startswith(f"{name}.") for one in layers)
            )
            found.update(dict.fromkeys(itertools.islice(alone, 1)))
    return list(found)


def _layers(
    blocks: Sequence[str], prober: Prober, linears: Sequence[Linear]
) -> Iterator[tuple[str, list[Linear]]]:
    """Yield matrices by the layer they are in, "" for those outside, in the order of their use."""
    order = {name: place for place, name in enumerate(prober.wiring.order)}
    layer_of = {
        one.name: next((name for name in blocks if one.name.startswith(f"{name}.")), "")
        for one in linears
    }
    used = sorted(linears, key=lambda one: order.get(one.name, len(order)))
    for layer, group in itertools.groupby(used, key=lambda one: layer_of[one.name]):
        yield layer, list(group)
