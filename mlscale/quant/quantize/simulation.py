"""Turn a model into its export for the length of a measurement.

Fake quantization is not close enough for that. A difference in the last bit of a sum changes how
some activations of the next layer round, and the export also stores its other weights in 16 bits.
A measurement therefore runs the layers that `quant quantize` builds.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Collection, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from mlscale.core.streaming.files import load_unless_chunked
from mlscale.quant.analysis.calibration import CalibrationStats
from mlscale.quant.quantize.layer_schemes import LayerSchemes
from mlscale.quant.quantize.unfuse import restore_kept_experts, unfuse_experts
from mlscale.quant.runtime.convert import (
    find_modules_sharing_weight,
    get_half_precision_params,
    is_lossless_in,
    make_quantized_linear,
    to_half_precision,
)
from mlscale.quant.runtime.convolution import make_replacement
from mlscale.quant.runtime.standalone import replace_modules
from mlscale.quant.structure.linears import LinearRef, find_linears


class _DeferredLayer(nn.Module):
    """Builds a quantized layer on each use, so that only one of them is in memory at a time."""

    def __init__(self, build: Callable[[], nn.Module]) -> None:
        super().__init__()
        self._build = build

    def forward(self, x: Tensor) -> Any:
        return self._build()(x)

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the quantized layer, such as the `weight` that T5 reads."""
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._build(), name)


@contextlib.contextmanager
def unfuse_layers(model: nn.Module, names: Collection[str]) -> Iterator[list[LinearRef]]:
    """Yield the named layers, with fused experts split into modules as in `quant quantize`."""
    unfused = unfuse_experts(model)
    linears = [x for x in find_linears(model).linears if x.name in names and x.kind != "expert"]
    restore_kept_experts(dict(unfused), linears)
    try:
        yield linears
    finally:
        for name in unfused.keys() & {linear.experts_module_name for linear in linears}:
            unfused[name].restore()


@contextlib.contextmanager
def simulate_export(
    model: nn.Module,
    assigned: LayerSchemes,
    calibration: CalibrationStats | None,
    *,
    max_bytes: int,
) -> Iterator[None]:
    """Make a model compute as its export does within this context.

    Args:
        model: The unquantized model.
        assigned: What the export quantizes, with schemes that round to nearest.
        calibration: The statistics of the export's calibration data, if the scheme needs any.
        max_bytes: Memory for the quantized layers. Those that do not fit are built on each call.
    """

    @torch.no_grad()
    def build(linear: LinearRef, module: nn.Module) -> nn.Module:
        bias = getattr(module, "bias", None)
        layer = make_quantized_linear(
            assigned.schemes[linear.name],
            load_unless_chunked(linear.weight).contiguous(),
            None if bias is None else bias.detach(),
            maxima_I=calibration.inputs.by_name[linear.name].maxima_I if calibration else None,
            divisor_I=calibration.scales[linear.name] if calibration else None,
        )
        return make_replacement(module, layer)

    replacements: dict[nn.Module, nn.Module] = {}
    num_bytes = 0
    for linear in assigned.layers:
        for _, module in find_modules_sharing_weight(model, linear):
            num_bytes += linear.num_weights
            if num_bytes <= max_bytes:
                replacements[module] = build(linear, module)
            else:
                replacements[module] = _DeferredLayer(functools.partial(build, linear, module))
    originals: dict[nn.Parameter, Tensor] = {}
    replace_modules(model, replacements)
    try:
        rounded = {
            weight.parameter: weight.quantize().dequantize() for weight in assigned.weight_only
        }
        for param in get_half_precision_params(model):
            values = originals[param] = param.data
            if param in rounded:
                param.data = rounded[param]
            elif not any(is_lossless_in(values, x) for x in (torch.bfloat16, torch.float16)):
                param.data = to_half_precision(values).float()
        yield
    finally:
        for param, values in originals.items():
            param.data = values
        replace_modules(model, {new: old for old, new in replacements.items()})
