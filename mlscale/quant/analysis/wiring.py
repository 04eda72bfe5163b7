"""How a model is wired, found by one run: which norm feeds which matrix, what its layers are.

A layer is fed by a norm if its input lies in the memory that the norm wrote, however the modules
are named and nested. An equal copy of the latest norm's output also counts: Mamba multiplies it by
the padding mask first. All norm outputs are kept until the run ends, so that no address is reused;
a few tokens are enough.

Shape letters: I features.
"""

from __future__ import annotations

import weakref
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from mlscale.quant.analysis.intercept import Product, intercepted
from mlscale.quant.fused import Group, find_fused_groups

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from mlscale.quant.linears import Linear


@dataclass(frozen=True, slots=True)
class Wiring:
    """What was seen.

    Args:
        fed_by: By the name of a matrix, the name of the norm that feeds it; "" without one.
        calls: By the name of a matrix, how often one example is multiplied by it.
        gains: By the name of a norm, its gains (I,); norms without any are missing.
        stacks: Names of the layers that hidden states go through one after another, of an encoder
            and of a decoder apart.
        order: The names of matrices in the order of their first use.
        fused: Groups of layer names that inference engines fuse, and that need one scheme.
    """

    fed_by: dict[str, str]
    calls: dict[str, int]
    gains: dict[str, Tensor]
    stacks: tuple[tuple[str, ...], ...]
    order: tuple[str, ...]
    fused: tuple[Group, ...] = ()

    @property
    def blocks(self) -> tuple[str, ...]:
        """The names of the layers of the longest stack."""
        return max(self.stacks, key=len, default=())

    def groups(self) -> list[list[str]]:
        """Return the names of matrices that are fed the same, alone where no norm feeds them."""
        together: dict[tuple[str, int], list[str]] = {}
        for name, norm in self.fed_by.items():
            key = (norm, self.calls[name]) if norm else (f"alone: {name}", 0)
            together.setdefault(key, []).append(name)
        return list(together.values())


def find_wiring(
    model: nn.Module,
    linears: Sequence[Linear],
    run: Callable[[], Any],
) -> Wiring:
    """Run a model once and return how it is wired.

    Args:
        model: The model.
        linears: Its matrices.
        run: Runs it on something small.
    """
    # Where norms write, and from where matrices read
    written: dict[tuple[int, int, int], str] = {}
    kept: list[tuple[str, Tensor]] = []
    fed_by = {linear.name: "" for linear in linears}
    calls = dict.fromkeys(fed_by, 0)
    order: dict[str, None] = {}
    first_readers: dict[int, tuple[weakref.ref[Tensor], str]] = {}
    same_input_as: dict[str, str] = {}
    norms = dict(_norms(model))

    def remember(module: nn.Module, inputs: Any, output: Any) -> None:
        if isinstance(output, Tensor):
            kept.append((names[module], output))
            written[_identify(output)] = names[module]

    def handler(product: Product) -> Tensor:
        x, name = product.x, product.linear.name
        calls[name] += 1
        order[name] = None
        fed_by[name] = fed_by[name] or written.get(_identify(x), "")
        if not fed_by[name] and kept and torch.equal(x, kept[-1][1]):
            fed_by[name] = kept[-1][0]
        if id(x) not in first_readers or first_readers[id(x)][0]() is not x:  # IDs are reused
            first_readers[id(x)] = weakref.ref(x), name
        same_input_as.setdefault(name, first_readers[id(x)][1])
        return product.exact()

    # One run of the model
    names = {module: name for name, module in norms.items()}
    handles = [module.register_forward_hook(remember) for module in norms.values()]
    try:
        with torch.inference_mode(), intercepted(model, linears, handler):
            run()
    finally:
        for handle in handles:
            handle.remove()
    feeding = set(fed_by.values())
    gains = {
        name: gain.detach()
        for name, module in norms.items()
        if name in feeding and (gain := dict(module.named_parameters()).get("weight")) is not None
    }
    fused = tuple(find_fused_groups(linears, same_input_as))
    return Wiring(fed_by, calls, gains, tuple(_stacks(model)), tuple(order), fused)


def _identify(x: Tensor) -> tuple[int, int, int]:
    """Return a key shared by views with the same features; a transposed view has other features."""
    return x.data_ptr(), x.numel(), x.shape[-1] * x.stride(-1) if x.dim() else 0


def _norms(model: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """Yield the normalizations: they say so in the names of their classes and have no parts."""
    for name, module in model.named_modules():
        if "norm" in type(module).__name__.lower() and not any(module.children()):
            yield name, module


def _stacks(model: nn.Module) -> Iterator[tuple[str, ...]]:
    """Yield the names of layers: lists of modules alike that are in no other."""
    lists = {
        name: module
        for name, module in model.named_modules()
        if isinstance(module, nn.ModuleList)
        or (isinstance(module, nn.Sequential) and len(module) > 1 and _are_alike(module))
    }
    for name, module in lists.items():
        if _are_alike(module) and not any(name.startswith(f"{other}.") for other in lists):
            prefix = f"{name}." if name else ""
            yield tuple(f"{prefix}{child}" for child in module._modules)


def _are_alike(modules: nn.ModuleList | nn.Sequential) -> bool:
    """Whether modules are of one class and have parts, as layers are and have."""
    return len({type(one) for one in modules}) == 1 and any(modules[0].children())
