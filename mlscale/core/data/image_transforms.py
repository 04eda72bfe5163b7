"""The crops of the standard ImageNet recipe, on Pillow images.

They equal torchvision's pixel for pixel, and consume torch's global generator in the same way.
"""

from __future__ import annotations

import math

import torch
from PIL import Image

CROP_AREA_RANGE = (0.08, 1.0)
MAX_CROP_RATIO = 4 / 3
MAX_CROP_ATTEMPTS = 10
LOG_RATIO_RANGE = torch.tensor([1 / MAX_CROP_RATIO, MAX_CROP_RATIO], device="cpu").log().tolist()
BILINEAR = Image.Resampling.BILINEAR


def sample_crop_box(width: int, height: int) -> tuple[int, int, int, int]:
    """Sample the (left, top, right, bottom) of a crop with random area and aspect ratio.

    If no sample fits, this returns the largest central crop that has an allowed aspect ratio.

    Source: Szegedy et al. 2015 (arXiv 1409.4842), section 6.
    """
    sample = torch.empty(1, dtype=torch.float32)
    for _ in range(MAX_CROP_ATTEMPTS):
        area = width * height * float(sample.uniform_(*CROP_AREA_RANGE))
        ratio = float(sample.uniform_(*LOG_RATIO_RANGE).exp_())
        columns, rows = round(math.sqrt(area * ratio)), round(math.sqrt(area / ratio))
        if 0 < columns <= width and 0 < rows <= height:
            top, left = (
                int(torch.randint(slack + 1, ())) for slack in (height - rows, width - columns)
            )
            break
    else:
        columns = min(width, round(height * MAX_CROP_RATIO))
        rows = min(height, round(width * MAX_CROP_RATIO))
        top, left = (height - rows) // 2, (width - columns) // 2
    return left, top, left + columns, top + rows


def crop_and_flip_randomly(image: Image.Image, size: int) -> Image.Image:
    """Apply the equivalent of `RandomResizedCrop(size)` and `RandomHorizontalFlip()`."""
    crop = image.crop(sample_crop_box(*image.size)).resize((size, size), BILINEAR)
    return crop.transpose(Image.Transpose.FLIP_LEFT_RIGHT) if float(torch.rand(())) < 0.5 else crop


def resize_and_crop_center(image: Image.Image, short_side: int, size: int) -> Image.Image:
    """Apply the equivalent of `Resize(short_side)` and `CenterCrop(size)`."""
    width, height = (short_side * side // min(image.size) for side in image.size)
    left, top = round((width - size) / 2), round((height - size) / 2)
    return image.resize((width, height), BILINEAR).crop((left, top, left + size, top + size))
