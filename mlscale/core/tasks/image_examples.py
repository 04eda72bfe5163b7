"""Images held in memory as bytes, made into floats batch by batch, and random changes of them.

Bytes take a quarter of the memory of floats, which counts where every rank holds the whole set.

Shape letters: N images; B images, all leading axes together; C channels; H, W height and width;
V values of a pixel.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from mlscale.core.data.images import Images


CHUNK = 4096
"""Images counted at a time, since counting takes eight times their memory."""


@dataclass(frozen=True, slots=True, eq=False)
class Scale:
    """Takes pixels to (pixel - shift_C) / scale_C, channel by channel.

    Args:
        shift_C: (C,) what becomes 0.
        scale_C: (C,) what is one unit.
    """

    shift_C: NDArray[np.float32]
    scale_C: NDArray[np.float32]

    def __call__(self, pixels_NCHW: Tensor) -> Tensor:
        """Return float32 for (..., C, H, W) of uint8."""
        import torch

        shift, scale = (torch.from_numpy(v)[:, None, None] for v in (self.shift_C, self.scale_C))
        return (pixels_NCHW.float() - shift) / scale


def up_to(largest: int, num_channels: int = 1) -> Scale:
    """Return the scale that takes 0..largest to 0..1."""
    ones_C = np.ones(num_channels, np.float32)
    return Scale(0 * ones_C, largest * ones_C)


def standardised(pixels_NCHW: NDArray[np.uint8]) -> Scale:
    """Return the scale that gives every channel of these images mean 0 and deviation 1."""
    num_channels = pixels_NCHW.shape[1]
    counts_CV = np.zeros((num_channels, 256), np.int64)
    for begin in range(0, len(pixels_NCHW), CHUNK):
        chunk = pixels_NCHW[begin : begin + CHUNK]
        for channel in range(num_channels):
            counts_CV[channel] += np.bincount(chunk[:, channel].ravel(), minlength=256)
    # Counts are whole numbers: the order of the images makes no difference to the last bit.
    values_V = np.arange(256)
    num_values = pixels_NCHW.size // num_channels
    mean_C = counts_CV @ values_V / num_values
    mean_square_C = counts_CV @ values_V**2 / num_values
    deviation_C = np.sqrt(np.maximum(mean_square_C - mean_C**2, 0))
    deviation_C[deviation_C == 0] = 1  # a constant channel stays finite
    return Scale(mean_C.astype(np.float32), deviation_C.astype(np.float32))


class InMemory:
    """Labeled images as examples.

    Attributes:
        x_N: (N, C, H, W) uint8.
        y_N: (N,) int64 classes.
    """

    def __init__(self, images: Images, scale: Scale) -> None:
        import torch

        self.x_N = torch.tensor(images.pixels_NCHW)  # copied: what was read may be read-only
        self.y_N = torch.tensor(images.labels_N)
        self._labels_N, self._scale = images.labels_N, scale

    @property
    def labels(self) -> NDArray[np.int64]:
        """(N,) classes."""
        return self._labels_N

    def __len__(self) -> int:
        """Return N."""
        return len(self._labels_N)

    def take(self, index: NDArray[np.int64]) -> tuple[Tensor, Tensor]:
        """Return images (*index.shape, C, H, W) as floats and their classes (*index.shape)."""
        import torch

        rows = torch.from_numpy(np.asarray(index, np.int64))
        return self._scale(self.x_N[rows]), self.y_N[rows]


@dataclass(frozen=True, slots=True)
class CropAndFlip:
    """Shifts an image by up to `padding` pixels each way, zeros coming in, and mirrors half.

    Source: He et al. 2016 (arXiv 1512.03385), section 4.2.
    """

    padding: int

    def __call__(self, x_B: Tensor, rng: torch.Generator) -> Tensor:
        """Return images (..., C, H, W) of the same size."""
        import torch
        from torch.nn import functional as F

        x_BCHW = x_B.reshape(-1, *x_B.shape[-3:])
        num_images, _, height, width = x_BCHW.shape
        device = x_BCHW.device
        shifts_2B = _integers(2 * self.padding + 1, (2, num_images), rng).to(device)
        mirrored_B = _integers(2, (num_images,), rng).to(device, torch.bool)
        rows_BH = shifts_2B[0, :, None] + torch.arange(height, device=device)
        columns_BW = shifts_2B[1, :, None] + torch.arange(width, device=device)
        columns_BW = torch.where(mirrored_B[:, None], columns_BW.flip(1), columns_BW)
        padded_BCHW = F.pad(x_BCHW, (self.padding,) * 4)
        images_B = torch.arange(num_images, device=device)
        # Around a slice, indexing puts the axes of the indices first: (B, H, W, C).
        x_BHWC = padded_BCHW[images_B[:, None, None], :, rows_BH[:, :, None], columns_BW[:, None]]
        return x_BHWC.permute(0, 3, 1, 2).reshape(x_B.shape)


@dataclass(frozen=True, slots=True)
class ResizedCrop:
    """Cuts out a part of random area and shape, brings it to one size and mirrors half.

    Args:
        size: Height and width afterwards, in pixels.
        min_area: Of the part, as a share of the image.
        max_ratio: Of the part's width to its height, and of its height to its width.

    Source: Szegedy et al. 2015 (arXiv 1409.4842), section 6.
    """

    size: int
    min_area: float = 0.08
    max_ratio: float = 4 / 3

    def __call__(self, x_B: Tensor, rng: torch.Generator) -> Tensor:
        """Return images (..., C, size, size)."""
        import torch
        from torch.nn import functional as F

        x_BCHW = x_B.reshape(-1, *x_B.shape[-3:])
        num_images, num_channels = x_BCHW.shape[:2]
        draws_5B = torch.rand((5, num_images), generator=rng, device=rng.device).to(x_BCHW.device)
        area_B = self.min_area + (1 - self.min_area) * draws_5B[0]
        root_ratio_B = torch.exp((draws_5B[1] - 0.5) * math.log(self.max_ratio))
        # A part that would stick out is cut back to the image.
        width_B = (area_B.sqrt() * root_ratio_B).clamp(max=1)
        height_B = (area_B.sqrt() / root_ratio_B).clamp(max=1)
        sign_B = torch.where(draws_5B[4] < 0.5, -1.0, 1.0)
        # In torch's coordinates an image goes from -1 to 1.
        theta_B23 = torch.zeros((num_images, 2, 3), device=x_BCHW.device)
        theta_B23[:, 0, 0] = width_B * sign_B
        theta_B23[:, 1, 1] = height_B
        theta_B23[:, 0, 2] = (2 * draws_5B[2] - 1) * (1 - width_B)
        theta_B23[:, 1, 2] = (2 * draws_5B[3] - 1) * (1 - height_B)
        shape = num_images, num_channels, self.size, self.size
        grid = F.affine_grid(theta_B23, list(shape), align_corners=False)
        cut = F.grid_sample(
            x_BCHW, grid, mode="bilinear", padding_mode="border", align_corners=False
        )
        return cut.reshape(*x_B.shape[:-2], self.size, self.size)


def _integers(below: int, shape: tuple[int, ...], rng: torch.Generator) -> Tensor:
    import torch

    return torch.randint(below, shape, generator=rng, device=rng.device)
