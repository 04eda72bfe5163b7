"""The size of the int8 model that `quant quantize` writes, and the best use of additional bytes."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping

from mlscale.quant.analysis.prober import Prober
from mlscale.quant.probe.config import DEFAULT_KEEP_BUDGET, DOMINANT_GROUP_BUDGET
from mlscale.quant.quantize.allocation import Candidate, SizeErrorFrontier
from mlscale.quant.quantize.formats.compressed_support import find_layers_to_exclude
from mlscale.quant.quantize.mixed_precision import INT8_SCHEME, UNQUANTIZED, compute_layer_bytes
from mlscale.quant.quantize.module_plan import ModulePlan
from mlscale.quant.quantize.replacement import find_irreplaceable_layers
from mlscale.quant.quantize.results import compute_stored_bytes
from mlscale.quant.quantize.transforms import ReferenceOutput
from mlscale.quant.structure.fused import expand_to_fused_groups, split_into_fused_units


class Int8Layout:
    """The layers of an int8 model, and the cost of keeping each of them in 16 bits.

    Args:
        prober: Holds the unquantized model.
        is_exportable: Whether `quant quantize` can load the model.
        module_plan: How it exports a module that Transformers did not build.

    Attributes:
        unsupported: The layers that `quant quantize` leaves in 16 bits in any case.
        plain_bytes: The size with all other layers in int8, as in its `bytes` metric.
    """

    def __init__(
        self, prober: Prober, *, is_exportable: bool, module_plan: ModulePlan | None = None
    ) -> None:
        self.is_exportable = is_exportable
        self.module_plan = module_plan
        is_transformers_export = is_exportable and module_plan is None
        self._prober = prober
        self._irreplaceable = _find_irreplaceable_layers(prober) if is_transformers_export else []
        self.unsupported = self.list_unquantized(INT8_SCHEME) if is_transformers_export else []
        self._groups = prober.wiring.fused
        self._task_heads = prober.coverage.task_heads
        self._extra_bytes = {
            name: compute_layer_bytes(layer, UNQUANTIZED) - compute_layer_bytes(layer, INT8_SCHEME)
            for name, layer in prober.linears.items()
            if name not in self.unsupported
        }
        self.plain_bytes = compute_stored_bytes(prober.model)
        for weight in module_plan.weight_only if module_plan else ():
            if weight.layers[0] not in prober.linears:  # no error is predicted for an embedding
                self.plain_bytes -= weight.saved_bytes
                continue
            self._extra_bytes |= dict.fromkeys(weight.layers, 0)
            self._extra_bytes[weight.layers[0]] = weight.saved_bytes
            if len(weight.layers) > 1:  # e.g. the packed q, k and v of `nn.MultiheadAttention`
                self._groups += (weight.layers,)
        self.plain_bytes -= sum(self._extra_bytes.values())

    def list_unquantized(
        self, scheme: str, kept: Collection[str] = (), export_format: str = "auto"
    ) -> list[str]:
        """Return the layers that the export of a Transformers model leaves in 16 bits."""
        names = [*self._irreplaceable, *kept]
        if export_format == "auto":
            layers = [layer for name, layer in self._prober.linears.items() if name not in names]
            names += find_layers_to_exclude(self._prober.model, layers, scheme)
        return names

    def count_extra_bytes(self, kept: Iterable[str]) -> int:
        """Return the bytes that keeping some layers in 16 bits adds to `plain_bytes`."""
        names = expand_to_fused_groups(kept, self._groups) if self.module_plan else set(kept)
        return sum(self._extra_bytes.get(name, 0) for name in names)

    def quantizes_any(self, kept: Iterable[str]) -> bool:
        """Return whether any layer remains to be quantized."""
        return bool(self._extra_bytes.keys() - set(kept))

    def compute_budget(self, errors: Mapping[str, float], keep_budget: float | None) -> int:
        """Return the bytes that the kept layers may add.

        Args:
            errors: Predicted error of quantizing each layer.
            keep_budget: The user's budget in percent. Without one, the default grows to fit a fused
                group that causes more error than all others together.
        """
        if keep_budget is not None:
            return int(self.plain_bytes * keep_budget / 100)
        budget = int(self.plain_bytes * DEFAULT_KEEP_BUDGET / 100)
        heads = expand_to_fused_groups(self._task_heads, self._groups)
        errors = _replace_nonfinite(errors)
        names = [name for name in self._extra_bytes if name not in heads]
        total = sum(errors[name] for name in names)
        for unit in split_into_fused_units(names, self._groups):
            if sum(errors[name] for name in unit) > total / 2:
                needed = self.count_extra_bytes([*heads, *unit])
                if needed <= self.plain_bytes * DOMINANT_GROUP_BUDGET / 100:
                    return max(budget, needed)
        return budget

    def select_layers(self, errors: Mapping[str, float], max_extra_bytes: int) -> list[str]:
        """Return the task head, and the fused groups that remove the most error within a budget.

        At least one group stays in int8. The layers are sorted by decreasing error.

        Args:
            errors: Predicted error of quantizing each layer.
            max_extra_bytes: Limit on `count_extra_bytes`, which only the task head may exceed.
        """
        errors = _replace_nonfinite(errors)
        kept = expand_to_fused_groups(self._task_heads, self._groups)
        names = (name for name in self._extra_bytes if errors[name] > 0 and name not in kept)
        units = split_into_fused_units(names, self._groups)
        candidates = [
            [
                Candidate(INT8_SCHEME, 0, sum(errors[name] for name in unit)),
                Candidate(UNQUANTIZED, max(1, self.count_extra_bytes(unit)), 0.0),
            ]
            for unit in units
        ]
        all_bytes = sum(half.num_bytes for _, half in candidates)
        budget = max(0, min(max_extra_bytes - self.count_extra_bytes(kept), all_bytes - 1))
        chosen = SizeErrorFrontier(candidates, 0).select_for_size(budget)
        for unit, candidate in zip(units, chosen, strict=True):
            kept += unit if candidate.name == UNQUANTIZED else ()
        return sorted(kept, key=lambda name: -errors[name])


def _replace_nonfinite(errors: Mapping[str, float]) -> dict[str, float]:
    total = sum(filter(math.isfinite, errors.values()))
    return {name: x if math.isfinite(x) else 1 + total for name, x in errors.items()}


def _find_irreplaceable_layers(prober: Prober) -> list[str]:
    with prober.memory.cache_products():
        skipped = find_irreplaceable_layers(prober, ReferenceOutput(prober))
    # `quant quantize` splits fused experts into linear layers first.
    names = (layer.name for layer in skipped if prober.linears[layer.name].kind != "expert")
    return expand_to_fused_groups(names, prober.wiring.fused)
