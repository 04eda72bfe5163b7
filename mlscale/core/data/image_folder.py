"""Image directories with one subdirectory per class, read lazily as fixed-size square crops.

Shape letters: N images.
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import IO, TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from PIL import Image

IMAGE_SUFFIXES = frozenset({".jpg", ".jpeg", ".png", ".bmp", ".webp", ".ppm"})


@dataclass(frozen=True, slots=True, eq=False)
class ImageFolder:
    """The files and labels of an image directory.

    Args:
        paths: N image files, sorted by class and then by name.
        labels_N: (N,) class indices.
        classes: Names of the class subdirectories, sorted.
    """

    paths: tuple[Path, ...]
    labels_N: NDArray[np.int64]
    classes: tuple[str, ...]

    def load_center_crop(self, index: int, size: int, crop_fraction: float) -> NDArray[np.uint8]:
        """Load an image by index, center-cropped and resized to `size` x `size` pixels."""
        return read_center_crop(self.paths[index], size, crop_fraction)


def list_images(directory: Path) -> ImageFolder:
    """List the images in `directory`, which has one subdirectory per class.

    Raises:
        UserError: The directory does not exist, or a class has no images.
    """
    if not directory.is_dir():
        raise UserError(
            f"{directory} is not a directory", "expected images in train/CLASS and val/CLASS"
        )
    paths: list[Path] = []
    labels: list[int] = []
    subfolders = sorted(
        entry for entry in directory.iterdir() if entry.is_dir() and not entry.name.startswith(".")
    )
    for label, subdirectory in enumerate(subfolders):
        class_paths = sorted(
            path
            for path in subdirectory.iterdir()
            if path.suffix.lower() in IMAGE_SUFFIXES and not path.name.startswith(".")
        )
        if not class_paths:
            raise UserError(
                f"no images found in {subdirectory}",
                f"supported extensions: {', '.join(sorted(IMAGE_SUFFIXES))}",
            )
        paths += class_paths
        labels += [label] * len(class_paths)
    if not paths:
        raise UserError(
            f"{directory} has no subdirectories", "expected one subdirectory of images per class"
        )
    return ImageFolder(
        tuple(paths), np.array(labels, np.int64), tuple(entry.name for entry in subfolders)
    )


def read_rgb_image(image: Path | IO[bytes] | Image.Image, name: str = "") -> Image.Image:
    """Decode an image and convert it to RGB. See `read_center_crop` for the arguments.

    Raises:
        UserError: The file is not an image or is truncated.
    """
    from PIL import Image, UnidentifiedImageError

    try:
        with nullcontext(image) if isinstance(image, Image.Image) else Image.open(image) as opened:
            return opened.convert("RGB")
    except (OSError, UnidentifiedImageError, SyntaxError, ValueError) as error:
        raise UserError(f"{name or image} cannot be read as an image: {error}") from error


def read_center_crop(
    image: Path | IO[bytes] | Image.Image, size: int, crop_fraction: float, name: str = ""
) -> NDArray[np.uint8]:
    """Read an image, crop a square from its center and resize it.

    Args:
        image: A path, an open file or a Pillow image. Any mode is converted to RGB. EXIF
            orientation is ignored.
        size: Output height and width in pixels.
        crop_fraction: Side of the crop as a fraction of the image's shorter side, in (0, 1].
        name: Name of the image in error messages. Default: its path.

    Returns:
        Pixels of shape (3, size, size).

    Raises:
        UserError: The file is not an image or is truncated.
    """
    from PIL import Image

    rgb = read_rgb_image(image, name)
    half = crop_fraction * min(rgb.size) / 2
    x, y = rgb.width / 2, rgb.height / 2
    box = (x - half, y - half, x + half, y + half)
    square = rgb.resize((size, size), Image.Resampling.BILINEAR, box=box)
    return np.ascontiguousarray(np.asarray(square).transpose(2, 0, 1))
