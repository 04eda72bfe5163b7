"""Calibrate linear layers and replace each with the quantized layer of its scheme.

Shape letters: O, I output and input features.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch import Tensor

from mlscale.core.errors import WorkFailed
from mlscale.core.resources.allocator import return_freed_memory
from mlscale.core.runs.run import Run
from mlscale.core.streaming.tensor import materialize
from mlscale.quant.analysis.calibration import calibrate
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.examples import CalibrationBatch
from mlscale.quant.equivalence import preserves_layer_output
from mlscale.quant.formatting import format_name_list
from mlscale.quant.planning.workload import count_allowed_hessian_values
from mlscale.quant.quantize.blocks import BlockStore, QuantizedPart
from mlscale.quant.quantize.config import GptqScales
from mlscale.quant.quantize.sequential import SequentialCalibrator, split_into_blocks
from mlscale.quant.quantize.transforms import SkippedLayer
from mlscale.quant.runtime.base import QuantizedLinear
from mlscale.quant.runtime.convert import (
    QuantizedLayerInfo,
    build_quantized_layers,
    choose_scheme_group_size,
    install_quantized_layers,
    make_quantized_linear,
)
from mlscale.quant.runtime.layers import Int4Linear, pack_int4
from mlscale.quant.schemes.declarations import (
    EXPORT_SCHEMES,
    HESSIAN_SCHEMES,
    MAXIMA_SCHEMES,
    PROXY_SCHEMES,
)
from mlscale.quant.schemes.gptq import (
    HessianError,
    HessianFactor,
    compute_mean_damping,
    compute_relative_damping,
    factor_hessian,
    iter_joint_batches,
)
from mlscale.quant.schemes.gptq_panel import free_panels
from mlscale.quant.schemes.int4 import compute_absmax_scales, quantize_int4, search_int4_scales
from mlscale.quant.schemes.quantizers import QuantizedTensor
from mlscale.quant.schemes.smoothquant import compute_smoothquant_scales
from mlscale.quant.structure.linears import LinearRef, is_expert

REASON_SCALES_CHANGE_OUTPUT = "the scales change the layer's output"


@dataclass(frozen=True, slots=True)
class QuantizedLayers:
    """The outcome of `quantize_layers`.

    Args:
        records: The quantized layers in processing order.
        unsmoothed: Layers that could not be smoothed.
        unreached: Names of the layers that needed calibration data but received none.
        kept: Names of the layers that stay in 16 bits because the format cannot store their shape.
    """

    records: list[QuantizedLayerInfo] = field(default_factory=list)
    unsmoothed: list[SkippedLayer] = field(default_factory=list)
    unreached: list[str] = field(default_factory=list)
    kept: list[str] = field(default_factory=list)


def quantize_layers(
    prober: Prober,
    layers: Sequence[LinearRef],
    schemes: Mapping[str, str],
    batches: Sequence[CalibrationBatch],
    *,
    alpha: float,
    run: Run,
    on_progress: Callable[[str], None],
    store: BlockStore | None = None,
    gptq_scales: GptqScales = "search",
) -> QuantizedLayers:
    """Quantize linear layers in place, one block at a time.

    Args:
        prober: Holds the model, which is modified.
        layers: Layers to quantize.
        schemes: Quantization scheme by layer name.
        batches: Calibration batches.
        alpha: SmoothQuant migration strength.
        run: Receives notes about resumed blocks, and layers that calibration never reached.
        on_progress: Progress callback, called after each layer.
        store: Receives each finished block, and supplies those of an interrupted run.
        gptq_scales: How GPTQ chooses its scales.

    Raises:
        WorkFailed: A layer's GPTQ Hessian is not finite or cannot be inverted, or the disk is full.
    """
    uses_hessians = any(scheme in HESSIAN_SCHEMES for scheme in schemes.values())
    blocks = split_into_blocks(prober, layers, uses_hessians=uses_hessians)
    if store is not None:
        begin_or_resume(store, [part for block in blocks for part in block.parts], schemes, run)
    quantizer = _PartQuantizer(prober, layers, schemes, alpha, run, on_progress, gptq_scales)
    calibrator = None
    if uses_hessians:
        max_values = count_allowed_hessian_values(prober.model)
        calibrator = SequentialCalibrator(prober, batches, max_values=max_values)
    outcome = QuantizedLayers(unsmoothed=quantizer.unsmoothed)
    indices = itertools.count()
    for block in blocks:
        replacements: dict[str, QuantizedLinear] = {}
        for linears in block.parts:
            index = next(indices)
            if store is not None and store.has(index):
                part = store.load(index, prober.device)
                for linear in linears:
                    on_progress(linear.name)
            else:
                part = quantizer.quantize(block.name, linears, calibrator)
                if store is not None:
                    store.save(index, part)
                    part = store.load(index, prober.device) if store.is_lazy else part
            replacements |= part.layers
            outcome.records.extend(part.records)
            outcome.unreached.extend(part.unreached)
        install_quantized_layers(prober.model, list(itertools.chain(*block.parts)), replacements)
        if calibrator is not None:
            calibrator.finish_block(block.name)
        return_freed_memory()
    free_panels()
    return outcome


def begin_or_resume(
    store: BlockStore, parts: Sequence[Sequence[LinearRef]], schemes: Mapping[str, str], run: Run
) -> None:
    """Bind a store to the layers of each part, and report which finished parts it has."""
    if store.begin([[(linear.name, schemes[linear.name]) for linear in part] for part in parts]):
        run.note("discarded unfinished work that is incomplete or had other inputs or options")
    if num_finished := sum(len(part) for index, part in enumerate(parts) if store.has(index)):
        run.note(f"resuming: {num_finished} of {len(schemes)} layers are already quantized")


class _PartQuantizer:
    """Builds quantized layers without modifying the model. Calibrates on construction if needed."""

    def __init__(
        self,
        prober: Prober,
        layers: Sequence[LinearRef],
        schemes: Mapping[str, str],
        alpha: float,
        run: Run,
        on_progress: Callable[[str], None],
        gptq_scales: GptqScales,
    ) -> None:
        self._gptq_scales = gptq_scales
        self._model = prober.model
        self._device = prober.device
        self._schemes = schemes
        self._on_progress = on_progress
        self._maxima: dict[str, Tensor] = {}
        self._divisors: dict[str, Tensor] = {}
        self.unsmoothed: list[SkippedLayer] = []
        if any(scheme in MAXIMA_SCHEMES for scheme in schemes.values()):
            self._maxima, self._divisors = calibrate_layers(prober, layers, alpha, run)
        for linear in layers:
            name = linear.name
            scheme = EXPORT_SCHEMES[schemes[name]]
            if scheme.smooths and not _can_smooth(linear, self._divisors[name]):
                self._divisors[name] = self._divisors[name].new_ones(linear.weight.shape[1])
                self.unsmoothed.append(SkippedLayer(name, "smoothing", REASON_SCALES_CHANGE_OUTPUT))

    def quantize(
        self, block_name: str, linears: Sequence[LinearRef], calibrator: SequentialCalibrator | None
    ) -> QuantizedPart:
        """Quantize the layers of one part of a block."""
        gptq_linears = [
            linear for linear in linears if self._schemes[linear.name] in HESSIAN_SCHEMES
        ]
        hessians: dict[str, Any] = {}
        if calibrator is not None and gptq_linears:
            hessians = calibrator.compute_hessians(block_name, gptq_linears)
        unreached = [linear.name for linear in gptq_linears if linear.name not in hessians] + [
            linear.name
            for linear in linears
            if linear.name in self._maxima and not bool(self._maxima[linear.name].any())
        ]
        built: list[tuple[QuantizedLinear, QuantizedLayerInfo]] = []
        for batch in iter_joint_batches(self._iter_factors(linears, hessians), self._device):
            built += self._build_layers(batch)
            del batch  # before the next Hessian is factored
        layers = {record.name: layer for layer, record in built}
        return QuantizedPart(layers, [record for _, record in built], unreached)

    def _iter_factors(
        self, linears: Sequence[LinearRef], hessians: dict[str, Any]
    ) -> Iterator[tuple[LinearRef, Tensor, HessianFactor | None]]:
        """Yield each layer with its weight and factor, and remove its Hessian from the mapping."""
        for linear in linears:
            try:
                _factor_shared_hessian(hessians, linear.name, self._gptq_scales)
            except HessianError as error:
                raise WorkFailed(
                    f"GPTQ failed for layer {linear.name}: {error}",
                    "check the checkpoint for divergence, or exclude the layer with --keep",
                ) from None
            yield linear, linear.weight, hessians.pop(linear.name, None)

    def _build_layers(
        self, batch: Sequence[tuple[LinearRef, Tensor, HessianFactor | None]]
    ) -> list[tuple[QuantizedLinear, QuantizedLayerInfo]]:
        """Quantize the layers that have a factor with GPTQ, and the others by rounding."""
        find_scales = search_int4_scales if self._gptq_scales == "search" else compute_absmax_scales
        weights = {}
        scaled = []
        for linear, w_OI, factor in batch:
            if factor is not None:
                weights[linear.name] = materialize(w_OI)
                group = choose_scheme_group_size(self._schemes[linear.name], w_OI.shape[1])
                scaled.append(find_scales(weights[linear.name].float(), factor, group))
        quantized = dict(zip(weights, quantize_int4(scaled), strict=True))
        del scaled
        built = []
        for linear, _, _ in batch:
            name = linear.name
            make_layer = self._get_layer_factory(name, quantized.get(name))
            built += build_quantized_layers(self._model, linear, make_layer, weights.get(name))
            self._on_progress(name)
        return built

    def _get_layer_factory(
        self, name: str, quantized: QuantizedTensor | None
    ) -> Callable[..., QuantizedLinear]:
        if quantized is not None:
            return partial(make_gptq_linear, quantized=quantized)
        # GPTQ falls back to round-to-nearest for a layer without calibration inputs
        scheme = PROXY_SCHEMES[self._schemes[name]]
        return partial(
            make_quantized_linear,
            scheme,
            maxima_I=self._maxima.get(name),
            divisor_I=self._divisors.get(name),
        )


def _can_smooth(linear: LinearRef, divisor_I: Tensor) -> bool:
    w_OI = materialize(linear.weight)
    return preserves_layer_output(w_OI, w_OI * divisor_I, lambda x_TI: x_TI / divisor_I)


def _factor_shared_hessian(hessians: dict[str, Any], name: str, scales: GptqScales) -> None:
    """Replace a layer's Hessian with its factor, also for the layers that have the same input."""
    hessian = hessians.get(name)
    if hessian is not None and not isinstance(hessian, HessianFactor):
        damping = compute_relative_damping if scales == "search" else compute_mean_damping
        factor = factor_hessian(hessian, damping)
        hessians |= {other: factor for other, value in hessians.items() if value is hessian}


def make_gptq_linear(
    w_OI: Tensor, bias_O: Tensor | None, *, quantized: QuantizedTensor
) -> Int4Linear:
    """Build a layer from GPTQ's result. Layers with tied weights get their own tensors."""
    pairs_OP = pack_int4(quantized.codes)
    return Int4Linear(pairs_OP, quantized.scale.clone(), w_OI.shape[1], quantized.group, bias_O)


def calibrate_layers(
    prober: Prober, linears: Sequence[LinearRef], alpha: float, run: Run
) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Return the per-channel activation maxima and the SmoothQuant scales, each by layer name."""
    inputs = calibrate(prober).inputs.by_name
    layers = {linear.name: linear for linear in linears}
    maxima = {name: inputs[name].maxima_I for name in layers}
    # Experts have their own report
    dense = [linear.name for linear in linears if not is_expert(linear)]
    if unseen := [name for name in dense if not inputs[name].num_rows]:
        run.note(f"layers that the calibration data never reached: {format_name_list(unseen, 3)}")
    divisors: dict[str, Tensor] = {}
    for group in prober.wiring.groups():
        members = [name for name in group if name in layers]
        if members:
            weights = (materialize(layers[name].weight) for name in members)
            divisors |= dict.fromkeys(
                members, compute_smoothquant_scales(maxima[members[0]], weights, alpha)
            )
    return maxima, divisors
