"""Logit metrics computed from the hidden states, one tile of the vocabulary at a time.

On a CPU, writing and rereading the logits of a large vocabulary takes as long as computing them.
Here each tile is reduced while it is in the cache, with a running maximum as in online softmax.

Shape letters: K models, of which the first is the reference; T positions; H hidden features; V
vocabulary entries, and C of those in a tile.

Source: Milakov and Gimelshein 2018 (online softmax).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from mlscale.quant.streaming.tensor import LazyTensor, materialize

if TYPE_CHECKING:
    from collections.abc import Iterator

TILE_ENTRIES = 512
TILE_ROWS = 4096


class PositionMetrics(NamedTuple):
    """Metrics (K, T) of each model at each position.

    Attributes:
        kl: KL divergence from the reference, in nats.
        top_token: Index of the largest logit.
        nll: Negative log-likelihood of the target; undefined where the target is negative.
    """

    kl: Tensor
    top_token: Tensor
    nll: Tensor


def compare_logits(head: nn.Linear, hidden_KTH: Tensor, targets_T: Tensor) -> PositionMetrics:
    """Compute the metrics of the logits `head(hidden_KTH)`, which must be finite."""
    weight_VH = _get_sliceable_weight(head)
    size = max(1, TILE_ROWS // len(hidden_KTH))
    chunks = zip(torch.split(hidden_KTH, size, 1), torch.split(targets_T, size), strict=True)
    parts = [
        _compare_chunk(weight_VH, head.bias, hidden.contiguous(), targets)
        for hidden, targets in chunks
    ]
    return PositionMetrics(*(torch.cat(values, 1) for values in zip(*parts, strict=True)))


@torch.no_grad()
def compute_logits(head: nn.Linear, hidden_TH: Tensor) -> Tensor:
    """Return the logits (T, V). In MKL, tiles are faster than one very wide matmul."""
    logits_TV = hidden_TH.new_empty(len(hidden_TH), head.out_features)
    for tile, weight_CH, bias_C in _iter_tiles(_get_sliceable_weight(head), head.bias):
        logits_TV[:, tile] = F.linear(hidden_TH, weight_CH, bias_C)
    return logits_TV


@torch.no_grad()
def compute_hidden_gradient(head: nn.Linear, gradient_TV: Tensor) -> Tensor:
    """Backpropagate a gradient of the logits to the head's input (T, H)."""
    gradient_TH = gradient_TV.new_zeros(len(gradient_TV), head.in_features)
    for tile, weight_CH, _ in _iter_tiles(_get_sliceable_weight(head), None):
        gradient_TH.addmm_(gradient_TV[:, tile], weight_CH)
    return gradient_TH


def _get_sliceable_weight(head: nn.Linear) -> Tensor:
    weight_VH: Tensor = head.weight
    if isinstance(weight_VH, LazyTensor) and not weight_VH.lazy_storage.source.is_seekable:
        return materialize(weight_VH)  # otherwise, every tile would compute all of it
    return weight_VH


def _iter_tiles(
    weight_VH: Tensor, bias_V: Tensor | None
) -> Iterator[tuple[slice, Tensor, Tensor | None]]:
    """Yield each tile's range of the vocabulary, weight (C, H) and bias (C,)."""
    for start in range(0, len(weight_VH), TILE_ENTRIES):
        tile = slice(start, start + TILE_ENTRIES)
        bias_C = None if bias_V is None else materialize(bias_V[tile])
        yield tile, materialize(weight_VH[tile]), bias_C


def _compare_chunk(
    weight_VH: Tensor, bias_V: Tensor | None, hidden_KTH: Tensor, targets_T: Tensor
) -> PositionMetrics:
    shape = hidden_KTH.shape[:2]
    max_KT, target_KT = torch.full(shape, -torch.inf), torch.zeros(shape)
    top_KT = torch.zeros(shape, dtype=torch.int64)
    sum_KT, gap_KT = torch.zeros((2, *shape), dtype=torch.float64)
    for tile, weight_CH, bias_C in _iter_tiles(weight_VH, bias_V):
        logits_KTC = F.linear(hidden_KTH, weight_CH, bias_C)
        (rows,) = ((targets_T >= tile.start) & (targets_T < tile.stop)).nonzero(as_tuple=True)
        target_KT[:, rows] = logits_KTC[:, rows, targets_T[rows] - tile.start]

        # Update the maxima, and rescale the sums that are relative to them.
        new_max_KT = torch.maximum(max_KT, logits_KTC.amax(2))
        is_higher_KT = new_max_KT > max_KT
        top_KT[is_higher_KT] = logits_KTC[is_higher_KT].argmax(1) + tile.start
        factor_KT = (max_KT.double() - new_max_KT).exp()
        max_KT = new_max_KT

        gaps_KTC = logits_KTC[0] - logits_KTC[1:]
        weights_KTC = logits_KTC.sub_(max_KT[..., None]).exp_()
        sum_KT.mul_(factor_KT).add_(weights_KTC.sum(2))
        gap_KT[1:].mul_(factor_KT[0]).add_(gaps_KTC.mul_(weights_KTC[0]).sum(2))
    log_partition_KT = max_KT + sum_KT.log()
    kl_KT = gap_KT / sum_KT[0] + log_partition_KT - log_partition_KT[0]
    return PositionMetrics(kl_KT.float(), top_KT, (log_partition_KT - target_KT).float())
