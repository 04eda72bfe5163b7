"""Search for the scales and offsets of a GGML block type that minimize a weighted squared error.

Each trial rounds a group on a slightly different grid and fits the scale and offset to the
resulting levels by weighted least squares. The best fit is then rounded to what the type can store.

Shape letters: I input and O output features; G groups per row, of S values each; B blocks per row,
of M groups each; C trials.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable
from typing import NamedTuple

import torch
from torch import Tensor

from mlscale.core.streaming.chunked import GPU_CHUNK_NUMEL
from mlscale.quant.schemes.ggml.block_types import BlockType
from mlscale.quant.schemes.gptq import invert_scales
from mlscale.quant.schemes.quantizers import divide_exactly

CPU_TILE_NUMEL = 1 << 18
"""Values that are searched at a time on a CPU, few enough to stay in its cache."""
CPU_TILE_ROWS, GPU_TILE_ROWS = 1024, 32768
PEAK_SHIFTS = (-1.2, -0.9, -0.6, -0.4, -0.2, 0.0, 0.2, 0.4, 0.7, 1.0, 1.4)
"""Distances, in steps, by which trials move a group's largest value inside the outermost level."""
END_SHIFTS = (-0.6, -0.2, 0.2, 0.6)
"""The same for the minimum and the maximum of a group with an offset. All pairs are tried."""
MAX_FLOAT16 = torch.finfo(torch.float16).max


class BlockScales(NamedTuple):
    """The scales and offsets of a matrix, each a float16 factor times an integer multiplier.

    All tensors are float32. Multipliers are 1 in types that do not store them, and offset factors
    are 0 in types without offsets.
    """

    scale_factor_BO: Tensor
    scale_multiplier_GO: Tensor
    offset_factor_BO: Tensor
    offset_multiplier_GO: Tensor

    @property
    def scale_GO(self) -> Tensor:  # noqa: N802 - shape suffix
        """The scale of each group."""
        return _multiply(self.scale_factor_BO, self.scale_multiplier_GO)

    @property
    def offset_GO(self) -> Tensor:  # noqa: N802 - shape suffix
        """The offset of each group."""
        return _multiply(self.offset_factor_BO, self.offset_multiplier_GO)


def search_scales(w_IO: Tensor, importance_I: Tensor, block_type: BlockType) -> BlockScales:
    """Return the scales with the lowest sum of importance * error^2 under round-to-nearest.

    Args:
        w_IO: (I, O) finite float32 weight, with I a multiple of the block size.
        importance_I: (I,) positive weight of each input feature's squared error.
        block_type: The type to search scales for.
    """
    num_rows = min(w_IO.shape[1], CPU_TILE_ROWS if w_IO.is_cpu else GPU_TILE_ROWS)
    tile_numel = CPU_TILE_NUMEL if w_IO.is_cpu else GPU_CHUNK_NUMEL
    num_features = block_type.block_size * (tile_numel // num_rows // block_type.block_size)
    strips = [
        _concatenate(
            [
                _search_tile(tile, importance, block_type)
                for tile in torch.split(strip, num_rows, 1)
            ],
            1,
        )
        for strip, importance in zip(
            torch.split(w_IO, num_features), torch.split(importance_I, num_features), strict=True
        )
    ]
    return _concatenate(strips, 0)


def _concatenate(parts: list[BlockScales], dim: int) -> BlockScales:
    return BlockScales(*(torch.cat(values, dim) for values in zip(*parts, strict=True)))


def _multiply(factor_BO: Tensor, multiplier_GO: Tensor) -> Tensor:
    return (torch.unflatten(multiplier_GO, 0, (len(factor_BO), -1)) * factor_BO[:, None]).flatten(
        0, 1
    )


def _search_tile(w_IO: Tensor, importance_I: Tensor, block_type: BlockType) -> BlockScales:
    w_GSO = torch.unflatten(w_IO.contiguous(), 0, (-1, block_type.group_size))
    importance_G1S = importance_I.view(len(w_GSO), 1, -1)
    importance_G1S = importance_G1S / importance_G1S.sum(2, keepdim=True)
    fit = _fit_with_offset if block_type.has_offset else _fit_without_offset
    scale_GO, offset_GO = fit(w_GSO, importance_G1S, block_type)
    if block_type.multipliers is None:
        ones_GO = torch.ones_like(scale_GO)
        return BlockScales(_to_float16(scale_GO), ones_GO, _to_float16(offset_GO), ones_GO)
    scales = BlockScales(*_factorize(scale_GO, block_type), *_factorize(offset_GO, block_type))
    return _refine_multipliers(w_GSO, importance_G1S, scales, block_type)


def _fit_without_offset(
    w_GSO: Tensor, importance_G1S: Tensor, block_type: BlockType
) -> tuple[Tensor, Tensor]:
    """Map the peak of each group near the lowest level, which has the largest magnitude."""
    lowest = block_type.levels[0]
    step = block_type.levels[1] - block_type.levels[0]
    inverse_peak_G1O = invert_scales(_find_peak(w_GSO))[:, None]
    targets = [lowest + step * shift for shift in PEAK_SHIFTS]
    if not isinstance(block_type.levels, range):  # mirrored levels form a different grid
        targets += [block_type.levels[-1] - step * shift for shift in PEAK_SHIFTS[1::2]]
    inverses = (inverse_peak_G1O * target for target in targets)
    scale_GO = fit_scales(w_GSO, importance_G1S, inverses, block_type.round_)
    return scale_GO, torch.zeros_like(scale_GO)


def fit_scales(
    w_GSO: Tensor,
    importance_G1S: Tensor,
    inverses: Iterable[Tensor],
    round_: Callable[[Tensor], Tensor],
) -> Tensor:
    """Round with each trial's inverse scales (G, 1, O), and return the best fitted scales."""
    levels_GSO = torch.empty_like(w_GSO)
    products_GSO = torch.empty_like(w_GSO)
    cross = []
    energy = []
    for inverse_G1O in inverses:
        round_(torch.mul(w_GSO, inverse_G1O, out=levels_GSO))
        cross.append(importance_G1S @ torch.mul(levels_GSO, w_GSO, out=products_GSO))
        energy.append(importance_G1S @ levels_GSO.mul_(levels_GSO))
    cross_GCO = torch.cat(cross, 1)
    scale_GCO = cross_GCO * invert_scales(torch.cat(energy, 1))
    (scale_GO,) = _select_best(-scale_GCO * cross_GCO, scale_GCO)
    return scale_GO


def _fit_with_offset(
    w_GSO: Tensor, importance_G1S: Tensor, block_type: BlockType
) -> tuple[Tensor, Tensor]:
    """Map the minimum and maximum of each group near the lowest and the highest level."""
    is_offset_negative = block_type.multipliers is not None  # the multipliers are unsigned
    min_G1O = w_GSO.amin(1, keepdim=True)
    mean_G1O = importance_G1S @ w_GSO
    if is_offset_negative:
        min_G1O.clamp_(max=0)
    unit_GSO = (w_GSO - min_G1O).mul_(invert_scales(w_GSO.amax(1, keepdim=True) - min_G1O))
    centered_GSO = w_GSO - mean_G1O
    levels_GSO = torch.empty_like(w_GSO)
    products_GSO = torch.empty_like(w_GSO)
    means = []
    cross = []
    energy = []
    for low, high in itertools.product(END_SHIFTS, repeat=2):
        span = block_type.levels[-1] - low - high
        block_type.round_(torch.mul(unit_GSO, span, out=levels_GSO).add_(low))
        means.append(importance_G1S @ levels_GSO)
        levels_GSO.sub_(means[-1])
        cross.append(importance_G1S @ torch.mul(levels_GSO, centered_GSO, out=products_GSO))
        energy.append(importance_G1S @ levels_GSO.mul_(levels_GSO))
    mean_GCO, cross_GCO, energy_GCO = (torch.cat(values, 1) for values in (means, cross, energy))
    scale_GCO = (cross_GCO * invert_scales(energy_GCO)).clamp_(min=0)
    offset_GCO = mean_G1O - scale_GCO * mean_GCO
    if is_offset_negative:
        through_zero_GCO = (cross_GCO + mean_G1O * mean_GCO) / (energy_GCO + mean_GCO.square())
        scale_GCO = torch.where(offset_GCO > 0, through_zero_GCO.nan_to_num_(0, 0, 0), scale_GCO)
        offset_GCO.clamp_(max=0)
    bias_GCO = scale_GCO * mean_GCO + offset_GCO - mean_G1O
    error_GCO = scale_GCO * (scale_GCO * energy_GCO - 2 * cross_GCO) + bias_GCO.square()
    scale_GO, offset_GO = _select_best(error_GCO, scale_GCO, offset_GCO)
    return scale_GO, offset_GO


def _factorize(values_GO: Tensor, block_type: BlockType) -> tuple[Tensor, Tensor]:
    """Express the values of each block as a float16 factor (B, O) times integers (G, O)."""
    assert block_type.multipliers is not None  # noqa: S101 - checked by the caller
    low, high = block_type.multipliers[0], block_type.multipliers[-1]
    values_BMO = torch.unflatten(values_GO, 0, (-1, block_type.block_size // block_type.group_size))
    factor_BO = _to_float16(divide_exactly(_find_peak(values_BMO), low or high))
    multiplier_BMO = (values_BMO * invert_scales(factor_BO)[:, None]).round_().clamp_(low, high)
    return factor_BO, multiplier_BMO.flatten(0, 1)


def _refine_multipliers(
    w_GSO: Tensor, importance_G1S: Tensor, scales: BlockScales, block_type: BlockType
) -> BlockScales:
    """Replace each group's rounded multipliers with adjacent ones if those have a lower error."""
    assert block_type.multipliers is not None  # noqa: S101 - checked by the caller
    low, high = block_type.multipliers[0], block_type.multipliers[-1]
    changes = [(0, 0), (-1, 0), (1, 0)]
    if block_type.has_offset:
        changes += [(0, -1), (0, 1), (-1, -1), (1, 1)]
    trials = [
        scales._replace(
            scale_multiplier_GO=(scales.scale_multiplier_GO + scale).clamp_(low, high),
            offset_multiplier_GO=(scales.offset_multiplier_GO + offset).clamp_(low, high),
        )
        for scale, offset in changes
    ]
    errors = [
        importance_G1S @ compute_rounding_errors(w_GSO, trial, block_type).square_()
        for trial in trials
    ]
    scale_GO, offset_GO = _select_best(
        torch.cat(errors, 1),
        torch.stack([trial.scale_multiplier_GO for trial in trials], 1),
        torch.stack([trial.offset_multiplier_GO for trial in trials], 1),
    )
    return scales._replace(scale_multiplier_GO=scale_GO, offset_multiplier_GO=offset_GO)


def compute_rounding_errors(w_GSO: Tensor, scales: BlockScales, block_type: BlockType) -> Tensor:
    """Return the difference (G, S, O) between each weight and its nearest decoded value."""
    scale_G1O = scales.scale_GO[:, None]
    if block_type.has_offset:
        w_GSO = w_GSO - scales.offset_GO[:, None]
    return block_type.round_(w_GSO * invert_scales(scale_G1O)).mul_(scale_G1O).sub_(w_GSO)


def _select_best(error_GCO: Tensor, *trials_GCO: Tensor) -> list[Tensor]:
    best_G1O = error_GCO.min(1, keepdim=True).indices
    return [values.gather(1, best_G1O)[:, 0] for values in trials_GCO]


def _find_peak(values: Tensor) -> Tensor:
    """Return the value with the largest magnitude along the second dimension, with its sign."""
    low, high = values.amin(1), values.amax(1)
    return torch.where(high > -low, high, low)


def _to_float16(values: Tensor) -> Tensor:
    return values.clamp(-MAX_FLOAT16, MAX_FLOAT16).half().float()
