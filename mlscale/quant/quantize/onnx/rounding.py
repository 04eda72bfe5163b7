"""Round weights to the integers that are safe on every processor, with error compensation.

Without VNNI, ONNX Runtime adds two products of a uint8 activation and an int8 weight in 16 bits,
and the sum saturates without an error. With weights in [-64, 64], it is at most 2 * 255 * 64 =
32,640. GPTQ recovers most of the accuracy that the missing bit costs.

Shape letters: T rows of inputs; I input and O output features; S features per section of a Hessian.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from mlscale.quant.schemes.gptq import (
    MAX_HESSIAN_VALUES,
    HessianFactor,
    choose_section_width,
    factor_hessian,
    iter_sections,
    select_levels,
)

MAX_WEIGHT_CODE = 64
MAX_ACTIVATION_CODE = 255
MIN_SCALE = 1e-20
"""Keeps the scale of an all-zero row or token invertible."""


class Moments:
    """Accumulates the mean and the covariance of a layer's inputs, for each of G groups.

    Sums are taken around the mean of the first batch, which keeps float32 accurate if a feature is
    nearly constant. A covariance with more than `MAX_HESSIAN_VALUES` is divided into sections.

    Attributes:
        num_bytes: The memory that it takes from the first `add` until `clear`.
    """

    def __init__(self, num_groups: int, num_in: int) -> None:
        width = choose_section_width(num_in, MAX_HESSIAN_VALUES // num_groups)
        self._shape = (num_groups, num_in, width)
        self.num_bytes = 4 * num_groups * num_in * width
        self.clear()

    def clear(self) -> None:
        """Forget all rows."""
        self.count = 0
        self._origin_G1I = self._sum_G1I = self._products_GIS = torch.empty(0)

    def add(self, x_GTI: Tensor) -> None:
        """Add T rows for each group."""
        if not self.count:
            self._origin_G1I = x_GTI.mean(dim=1, keepdim=True)
            self._sum_G1I = torch.zeros_like(self._origin_G1I)
            self._products_GIS = torch.zeros(self._shape)
        x_GTI = x_GTI - self._origin_G1I
        self.count += x_GTI.shape[1]
        self._sum_G1I += x_GTI.sum(dim=1, keepdim=True)
        for features, square_GSS in iter_sections(self._products_GIS):
            square_GSS.baddbmm_(x_GTI[..., features].mT, x_GTI[..., features])

    def get_mean(self, group: int = 0) -> Tensor:
        """Return the mean (I,)."""
        return (self._origin_G1I[group] + self._sum_G1I[group] / self.count)[0]

    def factor(self, group: int, damping: float, *, is_centered: bool) -> HessianFactor:
        """Factor the covariance if a bias will correct the mean error, or else the second moment.

        Each diagonal entry grows by the fraction `damping` of itself and of the median entry.

        Raises:
            HessianError: The inputs are not finite.
        """
        offset_I = self._sum_G1I[group, 0] / self.count
        mean_I = self.get_mean(group)
        hessian_IS = self._products_GIS[group] / self.count
        for features, square_SS in iter_sections(hessian_IS):
            square_SS.addr_(offset_I[features], offset_I[features], alpha=-1)
            square_SS.diagonal().clamp_min_(0)
            if not is_centered:
                square_SS.addr_(mean_I[features], mean_I[features])
        return factor_hessian(hessian_IS, lambda d_I: damping * (d_I + d_I.median()))


class RoundedWeight(NamedTuple):
    """A weight for inputs that are divided by `divisor_I`."""

    codes_OI: Tensor
    scale_O: Tensor
    divisor_I: Tensor

    def dequantize(self) -> Tensor:
        """Return the weight (O, I) for the undivided inputs."""
        return self.codes_OI * self.scale_O[:, None] / self.divisor_I


def round_weight(
    w_OI: Tensor,
    divisor_I: Tensor,
    factor: HessianFactor,
    min_scale_O: Tensor | None = None,
    max_code: int = MAX_WEIGHT_CODE,
) -> RoundedWeight:
    """Round `w_OI * divisor_I` with one scale per output feature, given the undivided Hessian."""
    scale_O = ((w_OI * divisor_I).abs().amax(dim=1) / max_code).clamp_min(MIN_SCALE)
    if min_scale_O is not None:
        scale_O = scale_O.maximum(min_scale_O)
    levels_IO = select_levels(
        w_OI.T.contiguous(),
        scale_O / divisor_I[:, None],
        factor,
        lambda values: values.round_().clamp_(-max_code, max_code),
    )
    return RoundedWeight(levels_IO.to(torch.int8).T, scale_O, divisor_I)
