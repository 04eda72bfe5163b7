"""In-memory uint8 image datasets, per-batch normalization and data augmentation.

uint8 takes a quarter of the memory of float32, which matters because every rank holds the whole
dataset.

Shape letters: N images; B images with all leading axes flattened; C channels; H, W height and
width; V possible pixel values.
"""

from __future__ import annotations

import copy
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional as F

from mlscale.core.data.images import LabeledImages
from mlscale.core.training.transfers import upload

if TYPE_CHECKING:
    from mlscale.supervised.tasks.base import IndexedDataset


HISTOGRAM_CHUNK_IMAGES = 4096
"""Number of images per histogram chunk. `np.bincount` needs eight times their memory."""


@dataclass(frozen=True, slots=True, eq=False)
class PixelNormalizer:
    """Per-channel pixel normalization, `(pixel - shift_C) / scale_C`.

    Args:
        shift_C: (C,) value subtracted from each channel.
        scale_C: (C,) divisor of each channel.
    """

    shift_C: NDArray[np.float32]
    scale_C: NDArray[np.float32]

    def __call__(self, pixels_NCHW: Tensor) -> Tensor:
        """Normalize uint8 images of shape (..., C, H, W) to float32."""
        pixels = pixels_NCHW.to(torch.float32, copy=True)
        shift, scale = (
            upload(torch.from_numpy(values), pixels.device)[:, None, None]
            for values in (self.shift_C, self.scale_C)
        )
        return pixels.sub_(shift).div_(scale)


class NormalizedImages:
    """A dataset of uint8 images with their normalization.

    `BatchLoader` separates the two: workers send a quarter of the bytes, and the device normalizes.
    """

    def __init__(self, pixels: IndexedDataset, normalize: PixelNormalizer) -> None:
        self.pixels = pixels
        self.normalize = normalize

    @property
    def labels(self) -> NDArray[np.int64] | None:
        """(N,) class indices."""
        return self.pixels.labels

    def __len__(self) -> int:
        """Return the number of images."""
        return len(self.pixels)

    def take(self, index: NDArray[np.int64]) -> tuple[Tensor, Tensor]:
        """Return normalized images (*index.shape, C, H, W) and their labels."""
        pixels, labels = self.pixels.take(index)
        return self.normalize(pixels), labels


def make_unit_range_normalizer(max_value: int, num_channels: int = 1) -> PixelNormalizer:
    """Create a normalizer that maps pixel values from [0, `max_value`] to [0, 1]."""
    ones_C = np.ones(num_channels, np.float32)
    return PixelNormalizer(0 * ones_C, max_value * ones_C)


def fit_standard_normalizer(pixels_NCHW: NDArray[np.uint8]) -> PixelNormalizer:
    """Fit a normalizer that gives each channel of the images zero mean and unit variance."""
    num_channels = pixels_NCHW.shape[1]
    counts_CV = np.zeros((num_channels, 256), np.int64)
    for start in range(0, len(pixels_NCHW), HISTOGRAM_CHUNK_IMAGES):
        chunk = pixels_NCHW[start : start + HISTOGRAM_CHUNK_IMAGES]
        for channel in range(num_channels):
            counts_CV[channel] += np.bincount(chunk[:, channel].ravel(), minlength=256)
    # Integer counts make the result bitwise independent of the order of the images.
    values_V = np.arange(256)
    num_values = pixels_NCHW.size // num_channels
    mean_C = counts_CV @ values_V / num_values
    mean_square_C = counts_CV @ values_V**2 / num_values
    std_C = np.sqrt(np.maximum(mean_square_C - mean_C**2, 0))
    std_C[std_C == 0] = 1  # a constant channel stays finite
    return PixelNormalizer(mean_C.astype(np.float32), std_C.astype(np.float32))


class InMemoryImageDataset:
    """A dataset of labeled uint8 images held in memory and normalized per batch.

    Attributes:
        x_N: (N, C, H, W) uint8.
        y_N: (N,) int64 classes.
    """

    def __init__(self, images: LabeledImages, scale: PixelNormalizer) -> None:
        self.x_N = torch.tensor(images.pixels_NCHW)  # Copy, since the source may be read-only.
        self.y_N = torch.tensor(images.labels_N)
        self._labels_N = images.labels_N
        self._scale = scale

    @property
    def labels(self) -> NDArray[np.int64]:
        """(N,) class indices."""
        return self._labels_N

    def __len__(self) -> int:
        """Return the number of images."""
        return len(self._labels_N)

    def take(self, index: NDArray[np.int64]) -> tuple[Tensor, Tensor]:
        """Return normalized images (*index.shape, C, H, W) and their labels (*index.shape)."""
        rows = upload(torch.from_numpy(np.asarray(index, np.int64)), self.x_N.device)
        return self._scale(self.x_N[rows]), self.y_N[rows]

    def select(self, indices: NDArray[np.int64]) -> InMemoryImageDataset:
        """Return a dataset of some of the images."""
        images = LabeledImages(self.x_N.numpy()[indices], self._labels_N[indices])
        return InMemoryImageDataset(images, self._scale)

    def to(self, device: str) -> InMemoryImageDataset:
        """Return a copy whose images are on a device, where `take` then gathers them."""
        moved = copy.copy(self)
        moved.x_N = self.x_N.to(device)
        moved.y_N = self.y_N.to(device)
        return moved


@dataclass(frozen=True, slots=True)
class RandomCropAndFlip:
    """Random crop after zero-padding by `padding` pixels, and a random horizontal flip.

    Source: He et al. 2016 (arXiv 1512.03385), section 4.2.
    """

    padding: int

    def __call__(self, x_B: Tensor, *rngs: torch.Generator) -> Tensor:
        """Augment images of shape (..., C, H, W), preserving their size. See `Augment`."""
        x_BCHW = x_B.reshape(-1, *x_B.shape[-3:])
        num_images, _, height, width = x_BCHW.shape
        device = x_BCHW.device
        size = num_images // len(rngs)
        shifts = [_randint(2 * self.padding + 1, (2, size), rng) for rng in rngs]
        shifts_2B = upload(torch.cat(shifts, dim=1), device)
        flipped_B = upload(torch.cat([_randint(2, (size,), rng) for rng in rngs]).bool(), device)
        rows_BH = shifts_2B[0, :, None] + torch.arange(height, device=device)
        columns_BW = shifts_2B[1, :, None] + torch.arange(width, device=device)
        columns_BW = torch.where(flipped_B[:, None], columns_BW.flip(1), columns_BW)
        padded_BCHW = F.pad(x_BCHW, (self.padding,) * 4)
        images_B = torch.arange(num_images, device=device)
        # Advanced indices separated by a slice move to the front: (B, H, W, C).
        x_BHWC = padded_BCHW[images_B[:, None, None], :, rows_BH[:, :, None], columns_BW[:, None]]
        return x_BHWC.permute(0, 3, 1, 2).reshape(x_B.shape)


def _randint(high: int, shape: tuple[int, ...], rng: torch.Generator) -> Tensor:
    return torch.randint(high, shape, generator=rng, device=rng.device)
