"""Check that a module can be replaced by a plain linear layer, before quantizing it.

Each module is first tested in isolation. Then the model runs with float stand-ins in place of the
modules, which exposes parent modules that do more than call them.
"""

from __future__ import annotations

import contextlib
import functools
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from mlscale.quant.analysis.prober import Prober
from mlscale.quant.quantize.transforms import ReferenceOutput, SkippedLayer, bisect_failing_items
from mlscale.quant.runtime.convert import find_modules_sharing_weight, is_layer_replaceable
from mlscale.quant.runtime.convolution import QuantizedConv
from mlscale.quant.runtime.standalone import replace_modules
from mlscale.quant.structure.linears import Convolution, LinearRef, is_expert

REASON_PART_OF_FUSED_MODULE = "the weight is part of a fused module"
REASON_UNSUPPORTED_EXPERTS = "these fused experts cannot be run as separate linear layers"
REASON_CUSTOM_FORWARD = "the module computes more than a linear map"
REASON_WEIGHT_READ_DIRECTLY = "the model uses the weight without calling the module"
REASON_OUTPUT_CHANGED = "replacing the module changes the model's output"


class FloatStandInLinear(nn.Module):
    """A float linear layer with the attributes of a quantized layer, used to test replacement.

    Args:
        w_OI: (O, I) weight used by `forward`.
        bias: (O,) or None.
        hide_weight: Whether `weight` is NaN. A parent may read its dtype, as T5 does, but
            computing with it would bypass the integer layer.
    """

    input_rounding = "none"

    def __init__(self, w_OI: Tensor, bias: Tensor | None, *, hide_weight: bool) -> None:
        super().__init__()
        self.out_features, self.in_features = w_OI.shape
        self._w_OI = w_OI
        nan = torch.full((), torch.nan, dtype=w_OI.dtype, device=w_OI.device)
        self.weight = nan.expand(w_OI.shape) if hide_weight else w_OI
        self.bias = None if bias is None else bias.detach()

    def forward(self, x: Tensor) -> Tensor:
        """Return the outputs (..., O) for inputs (..., I)."""
        return F.linear(x, self._w_OI, self.bias)


def find_irreplaceable_layers(prober: Prober, reference: ReferenceOutput) -> list[SkippedLayer]:
    """Return the layers that a quantized layer cannot replace. The model is left unchanged."""
    linears = prober.coverage.linears
    reasons = {
        linear.name: _get_irreplaceable_reason(linear)
        for linear in linears
        if not is_layer_replaceable(linear)
    }

    candidates = [linear for linear in linears if linear.name not in reasons]
    if not are_all_replaceable(prober, reference, candidates):
        reasons |= _explain_failed_replacement(prober, reference, candidates)
    return [
        SkippedLayer(linear.name, "replacement", reasons[linear.name])
        for linear in linears
        if linear.name in reasons
    ]


def are_all_replaceable(
    prober: Prober, reference: ReferenceOutput, linears: Sequence[LinearRef]
) -> bool:
    """Return whether the model calls all stand-ins and keeps its output, in one forward pass."""
    with (
        _use_stand_ins(prober.model, linears) as stand_ins,
        _count_calls(stand_ins) as calls,
    ):
        return reference.is_preserved() and not _find_bypassed_layers(prober, linears, calls)


def _explain_failed_replacement(
    prober: Prober, reference: ReferenceOutput, linears: Sequence[LinearRef]
) -> dict[str, str]:
    """Return the reason by name for each layer that breaks the model if it is replaced."""
    # The bisection would find these too, but with several forward passes for each.
    modules = {
        module: linear.name
        for linear in linears
        for _, module in find_modules_sharing_weight(prober.model, linear)
    }
    with _count_calls(modules) as calls:
        reference.measure_error()
    bypassed = _find_bypassed_layers(prober, linears, calls)
    reasons = dict.fromkeys(bypassed, REASON_WEIGHT_READ_DIRECTLY)
    passes = functools.partial(can_replace_together, prober, reference)
    others = [linear for linear in linears if linear.name not in reasons]
    return reasons | {
        linear.name: REASON_OUTPUT_CHANGED for linear in bisect_failing_items(others, passes)
    }


def _find_bypassed_layers(
    prober: Prober, linears: Sequence[LinearRef], calls: Counter[str]
) -> list[str]:
    """Return the used layers whose module was not called. An expert may have had no tokens."""
    return [
        linear.name
        for linear in linears
        if prober.wiring.calls[linear.name] and not calls[linear.name] and not is_expert(linear)
    ]


def can_replace_together(
    prober: Prober, reference: ReferenceOutput, linears: Sequence[LinearRef]
) -> bool:
    """Return whether the model computes the same output with stand-ins for all of these layers."""
    with _use_stand_ins(prober.model, linears):
        return reference.is_preserved()


def _get_irreplaceable_reason(linear: LinearRef) -> str:
    if linear.kind == "expert":
        return REASON_UNSUPPORTED_EXPERTS
    is_out_proj = isinstance(linear.module, nn.modules.linear.NonDynamicallyQuantizableLinear)
    is_part = is_out_proj or linear.kind in ("attention", "recurrent")
    return REASON_PART_OF_FUSED_MODULE if is_part else REASON_CUSTOM_FORWARD


@contextlib.contextmanager
def _count_calls(names: Mapping[nn.Module, str]) -> Iterator[Counter[str]]:
    """Count the calls of some modules in this context, under their layer names."""
    calls: Counter[str] = Counter()
    with contextlib.ExitStack() as hooks:
        for module, name in names.items():
            hooks.enter_context(
                module.register_forward_pre_hook(lambda *_, name=name: calls.update([name]))
            )
        yield calls


@contextlib.contextmanager
def _use_stand_ins(
    model: nn.Module, linears: Sequence[LinearRef]
) -> Iterator[dict[nn.Module, str]]:
    """Replace the layers in this context, and provide the layer name of each stand-in."""
    owners = {
        module: linear
        for linear in linears
        for _, module in find_modules_sharing_weight(model, linear)
    }
    stand_ins = {module: _make_stand_in(module, linear.weight) for module, linear in owners.items()}
    replace_modules(model, stand_ins)
    try:
        yield {stand_ins[module]: linear.name for module, linear in owners.items()}
    finally:
        replace_modules(model, {stand_in: module for module, stand_in in stand_ins.items()})


def _make_stand_in(module: nn.Module, w_OI: Tensor) -> nn.Module:
    bias = getattr(module, "bias", None)
    if isinstance(module, Convolution):
        # An integer convolution computes with the `weight` of its inner layer
        matrix: Any = FloatStandInLinear(w_OI, bias, hide_weight=False)
        return QuantizedConv.from_conv(module, matrix)
    return FloatStandInLinear(w_OI, bias, hide_weight=True)
