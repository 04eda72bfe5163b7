"""Learning from a rollout's pictures, with each distinct patch computed once.

Most of an Atari screen is the same in many samples of a batch. A convolution's output at a position
depends on the patch under it alone, and so does what a compact network does next: normalization
over channels, and ReLU. So both convolutions run on the distinct patches of a batch, a tenth to a
half of all. Values and gradients are the network's own, to rounding.

Shape letters: N samples of a rollout; B of a batch; H, W rows and columns of positions; F stacked
frames; U distinct patches; K positions or numbers of a patch; P positions of a sample; C channels;
A actions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.lib.stride_tricks import sliding_window_view
from torch import Tensor, nn

if TYPE_CHECKING:
    from collections.abc import Callable

    from numpy.typing import NDArray

    from mlscale.rl.dqn.atari.networks import CompactNetwork

    Index = NDArray[np.int64]

MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)
"""Of the hash of a patch: 2**64 over the golden ratio, which is odd."""


class Patches(NamedTuple):
    """The distinct patches of some pictures.

    Attributes:
        ids_NHW: (N, H, W) which of them lies at each position of each picture.
        content_UK: (U, K) what each holds, row by row.
        position_U: (U,) where each lies, counted row by row.
    """

    ids_NHW: Index
    content_UK: NDArray[Any]
    position_U: Index


def distinct_patches(pictures_NHW: NDArray[np.integer[Any]], size: int, stride: int) -> Patches:
    """Return the distinct patches at each position of a convolution without padding.

    Patches are told apart by a hash of 64 bits.

    Args:
        pictures_NHW: (N, H, W) a whole number for each pixel.
        size: Pixels of a side of a patch.
        stride: Pixels between two patches.
    """
    # Samples last, so that every operation runs along rows of N numbers
    pictures_HWN = np.ascontiguousarray(pictures_NHW.transpose(1, 2, 0))
    keys_WHN = _hashed(_hashed(pictures_HWN, size, stride).swapaxes(0, 1), size, stride)
    width, height, num = keys_WHN.shape
    keys_PN = keys_WHN.swapaxes(0, 1).reshape(-1, num)

    # Number the runs of equal keys at each position
    order_PN = keys_PN.argsort(axis=1) + num * np.arange(len(keys_PN))[:, None]
    sorted_PN = keys_PN.take(order_PN)
    is_new_PN = np.ones(keys_PN.shape, np.bool_)
    is_new_PN[:, 1:] = sorted_PN[:, 1:] != sorted_PN[:, :-1]
    ids = np.empty(keys_PN.size, np.int64)
    ids[order_PN.ravel()] = is_new_PN.cumsum() - 1

    position_U, sample_U = np.divmod(order_PN[is_new_PN], num)
    content = _windows(pictures_NHW, size, stride)[sample_U, *np.divmod(position_U, width)]
    ids_NHW = ids.reshape(height, width, num).transpose(2, 0, 1)
    return Patches(ids_NHW, content.reshape(len(content), -1), position_U)


def _hashed(x_HWN: NDArray[Any], size: int, stride: int) -> NDArray[np.uint64]:
    """Return a hash of each stretch of `size` rows, one every `stride` rows."""
    starts = range(0, len(x_HWN) - size + 1, stride)
    keys = np.zeros((len(starts), *x_HWN.shape[1:]), np.uint64)
    for key_WN, start in zip(keys, starts, strict=True):  # one at a time stays in the cache
        for row_WN in x_HWN[start : start + size]:
            key_WN ^= row_WN.astype(np.uint64, copy=False)
            key_WN *= MULTIPLIER
        key_WN ^= key_WN >> np.uint64(32)
    return keys


def _windows(x_NHW: NDArray[Any], size: int, stride: int) -> NDArray[Any]:
    """Return a view (N, H', W', size, size) of all patches."""
    return sliding_window_view(x_NHW, (size, size), axis=(1, 2))[:, ::stride, ::stride]


class PatchValues:
    """Action values of batches of a rollout's states, recorded for gradients; for CPUs.

    Args:
        network: Computes in float32; updates in place are seen.
        frames_NFHW: (N, 4, 42, 42) uint8 states; fastest with the frames last in memory.
    """

    def __init__(self, network: CompactNetwork, frames_NFHW: Tensor) -> None:
        layers: list[Any] = list(network.encoder.children())
        self._first, self._second = (layers[0], layers[1]), (layers[3], layers[4])  # and a ReLU
        self._rest = [*layers[6:], network.head]
        first, second = ((conv.kernel_size[0], conv.stride[0]) for conv in (layers[0], layers[3]))

        # The four frames of a pixel are one number, as the id of a patch is to the next layer
        frames_NHWF = frames_NFHW.permute(0, 2, 3, 1).contiguous().numpy()
        self._pixels = distinct_patches(frames_NHWF.view(np.uint32)[..., 0], *first)
        self._features = distinct_patches(self._pixels.ids_NHW, *second)
        still = _windows(network.background.numpy()[None], *first).reshape(-1, first[0] ** 2)
        self._still_PK = still.repeat(frames_NHWF.shape[-1], axis=1)

    def __call__(self, index_B: Tensor) -> Tensor:
        """Return the values (B, A) of the states with these indices (B,)."""
        # From the last layer down: which patches does the batch need?
        pixels, features = self._pixels, self._features
        needed_U, rows_BHW = _needed(features.ids_NHW[index_B.numpy()], len(features.content_UK))
        needed_U, rows_UK = _needed(features.content_UK.take(needed_U, 0), len(pixels.content_UK))

        x_UK = pixels.content_UK.take(needed_U, 0).view(np.uint8).astype(np.float32)
        x_UK -= self._still_PK.take(pixels.position_U[needed_U], 0)
        y_UC = _convolved(torch.from_numpy(x_UK), *self._first, scale=1 / 255)
        y_UC = _convolved(_rows(y_UC, rows_UK).flatten(1), *self._second)
        y = _rows(y_UC, rows_BHW).permute(0, 3, 1, 2)
        for layer in self._rest:
            y = layer(y)
        return y


def _needed(ids: Index, num_ids: int) -> tuple[Index, Index]:
    """Return the distinct ids and where each id is among them: `np.unique` without its sort."""
    is_needed = np.zeros(num_ids, np.bool_)
    is_needed[ids] = True
    needed_U = np.flatnonzero(is_needed)
    rows = np.empty(num_ids, np.int64)
    rows[needed_U] = np.arange(len(needed_U))
    return needed_U, rows.take(ids)


def _convolved(x_UK: Tensor, conv: nn.Conv2d, norm: nn.LayerNorm, scale: float = 1.0) -> Tensor:
    """Return a stage's output (U, C) for `scale` times some patches, whose channels come last."""
    weight_CK = conv.weight.permute(0, 2, 3, 1).flatten(1) * scale
    y_UC = nn.functional.linear(x_UK, weight_CK, conv.bias)
    return torch.layer_norm(y_UC, norm.normalized_shape, norm.weight, norm.bias, norm.eps).relu_()


class _Rows(torch.autograd.Function):
    """`table[rows]`, with a gradient summed by a sparse product."""

    @staticmethod
    def forward(ctx: Any, table_UC: Tensor, rows: Index) -> Tensor:
        ctx.rows, ctx.num_rows = rows.ravel(), len(table_UC)
        return nn.functional.embedding(torch.from_numpy(rows), table_UC)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        from scipy.sparse import csc_array

        num = len(ctx.rows)
        ones = np.ones(num, np.float32), ctx.rows, np.arange(num + 1)
        summed_UC = csc_array(ones, (ctx.num_rows, num)) @ gradient.reshape(num, -1).numpy()
        return torch.from_numpy(summed_UC), None


_rows: Callable[[Tensor, Index], Tensor] = _Rows.apply
