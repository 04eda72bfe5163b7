"""GPTQ weight quantization with Hessian-based error compensation (act-order, static groups).

Input features are quantized one at a time, in order of decreasing Hessian diagonal. Each feature's
error is propagated to the remaining features to minimize the output error on the calibration data.
The group scales are fixed in advance and do not depend on the order, so the result is stored like
any other group-wise weight.

The updates are computed in their LDLQ form, which gives the same codes without inverting the
Hessian. With H = U D U^T and U unit upper triangular, the weights w_k of feature k become q_k:

    target_k = w_k + sum_{j < k} U_jk error_j
    q_k = scale * round(target_k / scale)
    error_k = w_k - q_k

Rounding feature k adds D_k (target_k - q_k)^2 to the squared output error.

A very wide layer's Hessian would not fit in memory. It is then approximated by the squares of S
consecutive features on its diagonal, which are stacked to a matrix (I, S). Errors are compensated
only within such a section. For a whole Hessian, S equals I.

Shape letters: I input and O output features; S features per section; G groups per row; E stacked
weights.

Source: Frantar et al. 2022 (GPTQ); Chee et al. 2023 (LDLQ). Static groups with act-order follow the
GPTQ authors' code.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.quant.schemes.gptq_panel import (
    GPTQ_PANEL_SIZE,
    Rounding,
    bind_error_feedback,
    get_panel,
)

MAX_JOINT_NUMEL = 1 << 27
"""Values of the weights and factors that a GPU rounds together: the gate and up projections of
Llama 3 8B."""
MAX_HESSIAN_VALUES = 2**25
"""The whole Hessian of 5,792 features. Factoring it takes about 0.7 GB."""
RELATIVE_DAMPING = 0.1
"""Each diagonal entry of a Hessian grows by this fraction of itself and of the median entry.

Without damping, updates to rarely active features blow up. The mean entry, which GPTQ commonly
uses, is dominated by a few outlier features.
"""
HESSIAN_DAMPING = 0.05
"""Fraction of the mean Hessian diagonal that `factor_hessian` adds by default."""
MAX_HESSIAN_DAMPING_ATTEMPTS = 4
"""Cholesky attempts, each with ten times the damping of the previous one."""
MIN_INVERTED_SCALE = 1e-30
"""Inverses of larger scales stay finite when they are multiplied by a level."""


class HessianError(ArithmeticError):
    """Raised when the GPTQ Hessian of a layer cannot be factored."""


@dataclass(frozen=True, slots=True)
class HessianFactor:
    """The decomposition U D U^T of a damped Hessian.

    Args:
        order_I: The features in the order in which they are quantized.
        feedback_IS: U^T of each section, with rows and columns in that order.
        pivots_I: D in the original order: the output error per squared rounding error.
        diagonal_I: The damped diagonal in the original order: the same without compensation.
    """

    order_I: Tensor
    feedback_IS: Tensor
    pivots_I: Tensor
    diagonal_I: Tensor

    def compute_importance(self) -> Tensor:
        """Return a weight (I,) for each feature, between its errors with and without compensation.

        The pivots are exact only for the calibration data and without clipping.
        """
        return self.pivots_I.sqrt() * self.diagonal_I.sqrt()

    def permute(self, columns_I: Tensor) -> HessianFactor:
        """Return the factor for the weight `w_OI[:, columns_I]`."""
        columns_I = columns_I.to(self.order_I.device)
        return HessianFactor(
            columns_I.argsort()[self.order_I],
            self.feedback_IS,
            self.pivots_I[columns_I],
            self.diagonal_I[columns_I],
        )


def compute_relative_damping(diagonal_I: Tensor) -> Tensor:
    """Return the amount (I,) to add to the diagonal of a Hessian. See `RELATIVE_DAMPING`."""
    return RELATIVE_DAMPING * (diagonal_I + diagonal_I.median())


def compute_mean_damping(diagonal_I: Tensor) -> Tensor:
    """Return the amount to add to each diagonal entry of a Hessian. See `HESSIAN_DAMPING`."""
    return HESSIAN_DAMPING * diagonal_I.mean()


def choose_section_width(num_features: int, max_values: int) -> int:
    """Return S: all features if their Hessian has at most `max_values`, or else a power of two."""
    if num_features**2 <= max_values:
        return num_features
    return 1 << max(0, (max_values // num_features).bit_length() - 1)


def iter_sections(hessian_IS: Tensor) -> Iterator[tuple[slice, Tensor]]:
    """Yield the features of each section, and a view of its square. The last may be smaller."""
    num_features, width = hessian_IS.shape[-2:]
    for start in range(0, num_features, width):
        size = min(width, num_features - start)
        yield slice(start, start + size), hessian_IS[..., start : start + size, :size]


def factor_hessian(
    hessian_IS: Tensor, compute_damping: Callable[[Tensor], Tensor] = compute_mean_damping
) -> HessianFactor:
    """Damp and factor a Hessian. Features that were always zero are decoupled from the others.

    Args:
        hessian_IS: (I, S) sum or mean of x x^T over the inputs x.
        compute_damping: Maps the diagonal to the amount that is added to it.

    Raises:
        HessianError: The Hessian is not finite, or damping does not make it positive definite.
    """
    if not bool(hessian_IS.isfinite().all()):
        raise HessianError("the Hessian is NaN or infinite in float32")
    num_features, width = hessian_IS.shape
    if width == num_features:
        return _factor_square(hessian_IS, compute_damping)
    sections = list(iter_sections(hessian_IS))
    # A section of only zeros gets the scale of the others, so that their importances compare.
    mean = torch.cat([square_SS.diagonal() for _, square_SS in sections]).mean()
    factors = [
        _factor_square(x_SS if x_SS.any() else mean.expand(len(x_SS)).diag(), compute_damping)
        for _, x_SS in sections
    ]
    return HessianFactor(
        torch.cat([x.order_I + index * width for index, x in enumerate(factors)]),
        torch.cat([F.pad(x.feedback_IS, (0, width - len(x.order_I))) for x in factors]),
        torch.cat([x.pivots_I for x in factors]),
        torch.cat([x.diagonal_I for x in factors]),
    )


def _factor_square(
    hessian_II: Tensor, compute_damping: Callable[[Tensor], Tensor]
) -> HessianFactor:
    device = hessian_II.device
    order_I = hessian_II.diagonal().argsort(descending=True, stable=True)
    # The Cholesky factor in reverse order is the upper triangular factor in forward order
    reverse_I = order_I.flip(0)
    damped_II = hessian_II.index_select(0, reverse_I).index_select(1, reverse_I)
    if device.type == "mps":  # MPS lacks some factorization kernels
        damped_II = damped_II.cpu()
    diagonal_I = damped_II.diagonal()
    diagonal_I[diagonal_I == 0] = diagonal_I.mean() if diagonal_I.any() else 1
    damping = compute_damping(diagonal_I)
    for _ in range(MAX_HESSIAN_DAMPING_ATTEMPTS):
        diagonal_I += damping
        lower_II, failed = torch.linalg.cholesky_ex(damped_II)
        pivots_I = lower_II.diagonal().clone()
        if not failed and bool(pivots_I.isfinite().all()):
            positions_I = reverse_I.argsort()
            diagonal_I = diagonal_I.to(device)[positions_I]
            del damped_II
            # L L^T = (L / diag(L)) diag(L)^2 (L / diag(L))^T gives U and D, in reverse order.
            feedback_II = lower_II.div_(pivots_I).T.flip(0, 1).contiguous().to(device)
            pivots_I = pivots_I.square().to(device)[positions_I]
            return HessianFactor(order_I, feedback_II, pivots_I, diagonal_I)
        damping = 10 * damping
    raise HessianError(
        f"the Hessian is not positive definite after {MAX_HESSIAN_DAMPING_ATTEMPTS} rounds of "
        "damping"
    )


class ScaledWeight(NamedTuple):
    """A weight whose scales are fixed, and whose levels remain to be selected.

    Attributes:
        w_IO: (I, O) float32 weight, transposed so that each input feature is contiguous.
        scale_GO: (G, O) scale of each group of consecutive input features.
        factor: The factored Hessian.
        round_: Rounds to the levels. A GPU captures the loop again for each new function.
    """

    w_IO: Tensor
    scale_GO: Tensor
    factor: HessianFactor
    round_: Rounding


def select_levels(
    w_IO: Tensor, scale_GO: Tensor, factor: HessianFactor, round_: Rounding
) -> Tensor:
    """Return the level (I, O) of each weight, so that level * scale approximates the weight."""
    return _select_stacked_levels([ScaledWeight(w_IO, scale_GO, factor, round_)])[0]


def select_levels_jointly(weights: Sequence[ScaledWeight]) -> list[Tensor]:
    """Like `select_levels` for each weight, with as few loops over the features as possible.

    Weights with the same factor form one wider weight, and those of one shape are then stacked.
    """
    by_factor: dict[Hashable, list[int]] = defaultdict(list)
    for index, weight in enumerate(weights):
        by_factor[id(weight.factor), len(weight.scale_GO), weight.round_].append(index)
    by_shape: dict[Hashable, list[list[int]]] = defaultdict(list)
    for indices in by_factor.values():
        _, scale_GO, factor, round_ = weights[indices[0]]
        num_out = sum(weights[index].w_IO.shape[1] for index in indices)
        by_shape[factor.feedback_IS.shape, num_out, len(scale_GO), round_].append(indices)
    levels: dict[int, Tensor] = {}
    for stack in by_shape.values():
        wide = [_concatenate([weights[index] for index in indices]) for indices in stack]
        for indices, levels_IO in zip(stack, _select_stacked_levels(wide), strict=True):
            widths = [weights[index].w_IO.shape[1] for index in indices]
            levels.update(zip(indices, torch.split(levels_IO, widths, 1), strict=True))
    return [levels[index] for index in range(len(weights))]


def iter_joint_batches[T](
    items: Iterable[tuple[T, Tensor, HessianFactor | None]], device: torch.device
) -> Iterator[list[tuple[T, Tensor, HessianFactor | None]]]:
    """Batch consecutive items, each a key, a weight and its factor, for `select_levels_jointly`.

    A CPU takes one at a time, because its time goes into arithmetic instead of kernel launches.
    """
    if device.type == "cpu":
        yield from map(lambda item: [item], items)  # noqa: C417 - a generator would keep the factor
        return
    batch: list[tuple[T, Tensor, HessianFactor | None]] = []
    batch_numel = 0
    for _, group in itertools.groupby(items, key=lambda item: id(item[2])):
        sharing = list(group)
        numel = sharing[0][1].shape[1] ** 2 + sum(w_OI.numel() for _, w_OI, _ in sharing)
        if batch and batch_numel + numel > MAX_JOINT_NUMEL:
            yield batch
            batch = []
            batch_numel = 0
        if numel > MAX_JOINT_NUMEL:
            yield from ([item] for item in sharing)
        else:
            batch += sharing
            batch_numel += numel
    if batch:
        yield batch


def _concatenate(weights: Sequence[ScaledWeight]) -> ScaledWeight:
    if len(weights) == 1:
        return weights[0]
    return weights[0]._replace(
        w_IO=torch.cat([weight.w_IO for weight in weights], 1),
        scale_GO=torch.cat([weight.scale_GO for weight in weights], 1),
    )


def _stack(tensors: Sequence[Tensor], dim: int = 0) -> Tensor:
    """Like `torch.stack`, without copying a single tensor."""
    return torch.stack(list(tensors), dim) if len(tensors) > 1 else tensors[0].unsqueeze(dim)


@torch.no_grad()
def _select_stacked_levels(weights: Sequence[ScaledWeight]) -> Tensor:
    """Return the levels (E, I, O) of weights with the same shape, groups and levels."""
    w_IO, scale_GO, _, round_ = weights[0]
    num_in, num_out = w_IO.shape
    # Each row turns from weights into errors when it is quantized.
    errors_IEO = _stack([weight.w_IO[weight.factor.order_I] for weight in weights], 1)
    feedback_EIS = _stack([weight.factor.feedback_IS for weight in weights])
    width = feedback_EIS.shape[2]
    panel_size = min(GPTQ_PANEL_SIZE, width)  # no panel spans two sections
    # The rows of all weights are numbered consecutively, and so are their groups.
    rows_IE = _stack([item.factor.order_I + k * num_in for k, item in enumerate(weights)], 1)
    groups_IE = rows_IE // (num_in // len(scale_GO))
    scales = _stack([weight.scale_GO for weight in weights]).flatten(0, 1)
    inverses = invert_scales(scales)
    levels = errors_IEO.new_empty(len(weights) * num_in, num_out)
    panel = None
    for first in range(0, num_in, panel_size):
        features = slice(first, first + panel_size)
        errors_PEO = errors_IEO[features]
        if panel is None or len(errors_PEO) < panel_size:
            panel = get_panel((len(errors_PEO), len(weights), num_out), round_, w_IO.device)
        panel.errors_PEO.copy_(errors_PEO)
        panel.targets_PEO.copy_(errors_PEO)
        if column := first % width:
            earlier_EPS = feedback_EIS[:, features, :column]
            bind_error_feedback(
                panel.targets_PEO, earlier_EPS, errors_IEO[first - column : first]
            )()
        own_EPP = feedback_EIS[:, features, column : column + len(errors_PEO)]
        panel.feedback_EPP.copy_(own_EPP).tril_(-1)
        groups = groups_IE[features].flatten()
        torch.index_select(scales, 0, groups, out=panel.scales_PEO.flatten(0, 1))
        torch.index_select(inverses, 0, groups, out=panel.inverses_PEO.flatten(0, 1))
        panel.round()
        errors_PEO.copy_(panel.errors_PEO)
        levels.index_copy_(0, rows_IE[features].flatten(), panel.levels_PEO.flatten(0, 1))
    return levels.view(len(weights), num_in, num_out)


def invert_scales(scale: Tensor) -> Tensor:
    """Return 1 / scale, with 0 for scales that are too small to invert."""
    return scale.reciprocal().masked_fill_(scale.abs() < MIN_INVERTED_SCALE, 0)
