"""Image directories with one subdirectory per class, whose files are decoded on demand.

Shape letters: N images.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import IO, TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from mlscale.core.errors import UserError
from mlscale.core.inputs.file_filter import pause_file_tracking

if TYPE_CHECKING:
    from PIL import Image

IMAGE_SUFFIXES = frozenset({".jpg", ".jpeg", ".png", ".bmp", ".webp", ".ppm"})
TIFF_BITS_PER_SAMPLE = 258
TIFF_SAMPLE_FORMAT = 339


@dataclass(frozen=True, slots=True, eq=False)
class ImageFolder:
    """The files and labels of an image directory.

    The names are one array: a million path objects would be copied into every forked loader worker.

    Args:
        directory: Contains the class subdirectories.
        names_N: (N,) encoded file names, sorted by class and then by name.
        labels_N: (N,) class indices.
        classes: Names of the class subdirectories, sorted.
    """

    directory: Path
    names_N: NDArray[np.bytes_]
    labels_N: NDArray[np.int64]
    classes: tuple[str, ...]

    @property
    def paths(self) -> _Paths:
        """The image files, by index."""
        return _Paths(self)

    def load_image(self, index: int) -> Image.Image:
        """Decode an image by index. See `read_rgb_image`."""
        with pause_file_tracking():  # the directory is tracked as a whole
            return read_rgb_image(self.paths[index])

    def iter_file_sizes(self) -> Iterator[tuple[str, int]]:
        """Yield each image's path relative to the directory, and its size in bytes.

        Raises:
            UserError: A file is unreadable, e.g. a broken link.
        """
        root = str(self.directory)
        for label, name in zip(self.labels_N, self.names_N, strict=True):
            path = f"{self.classes[label]}/{os.fsdecode(name)}"
            try:
                yield path, os.stat(f"{root}/{path}").st_size  # noqa: PTH116 - faster
            except OSError as error:
                raise UserError(f"cannot read {root}/{path}: {error.strerror}") from None


@dataclass(frozen=True, slots=True)
class _Paths:
    folder: ImageFolder

    def __getitem__(self, index: int) -> Path:
        folder = self.folder
        class_name = folder.classes[folder.labels_N[index]]
        return Path(folder.directory, class_name, os.fsdecode(folder.names_N[index]))


def list_images(directory: Path) -> ImageFolder:
    """List the images in `directory`, which has one subdirectory per class.

    Raises:
        UserError: The directory does not exist, or a class has no images.
    """
    if not directory.is_dir():
        raise UserError(
            f"{directory} is not a directory", "expected images in train/CLASS and val/CLASS"
        )
    names = []
    suffixes = tuple(IMAGE_SUFFIXES)
    subfolders = sorted(
        entry for entry in directory.iterdir() if entry.is_dir() and not entry.name.startswith(".")
    )
    for subdirectory in subfolders:
        class_names = sorted(
            name
            for name in os.listdir(subdirectory)  # noqa: PTH208 - faster
            if name.lower().endswith(suffixes) and not name.startswith(".")
        )
        if not class_names:
            raise UserError(
                f"no images found in {subdirectory}",
                f"supported extensions: {', '.join(sorted(IMAGE_SUFFIXES))}",
            )
        names.append(np.array([os.fsencode(name) for name in class_names]))
    if not names:
        raise UserError(
            f"{directory} has no subdirectories", "expected one subdirectory of images per class"
        )
    labels_N = np.repeat(np.arange(len(names), dtype=np.int64), [len(part) for part in names])
    return ImageFolder(
        directory, np.concatenate(names), labels_N, tuple(entry.name for entry in subfolders)
    )


def read_rgb_image(image: Path | IO[bytes] | Image.Image, name: str = "") -> Image.Image:
    """Decode an image and convert it to RGB. The extension and the EXIF orientation are ignored.

    Args:
        image: A path, an open file or a Pillow image.
        name: Name of the image in error messages. Default: its path.

    Raises:
        UserError: The file is not an image or is truncated.
    """
    from PIL import Image, UnidentifiedImageError

    try:
        with nullcontext(image) if isinstance(image, Image.Image) else Image.open(image) as opened:
            opened.load()
            is_ready = opened.mode == "RGB" and opened is not image
            return opened if is_ready else convert_to_rgb(opened)
    except (OSError, UnidentifiedImageError, SyntaxError, ValueError) as error:
        raise UserError(f"{name or image} cannot be read as an image: {error}") from error


def convert_to_rgb(image: Image.Image) -> Image.Image:
    """Convert an image to 8-bit RGB, scaling the full range of a 16-bit image to [0, 255].

    Pillow scales 16-bit color images as it decodes them, but would clip grayscale images at 255.

    Raises:
        ValueError: The image has 32-bit integers or floats.
    """
    from PIL import Image

    if image.mode not in ("I", "F") and not image.mode.startswith("I;16"):
        return image.convert("RGB")
    tags = getattr(image, "tag_v2", {})
    (num_bits,) = tags.get(TIFF_BITS_PER_SAMPLE, (16,))
    if image.mode == "F" or num_bits > 16:
        raise ValueError("its 32-bit values have no defined range; save it with 8 or 16 bits")
    values = np.asarray(image, np.float32)
    if tags.get(TIFF_SAMPLE_FORMAT) == (2,):  # signed integers
        values = values + 2 ** (num_bits - 1)
    gray = np.rint(values * 255 / (2**num_bits - 1)).clip(0, 255).astype(np.uint8)
    return Image.fromarray(gray).convert("RGB")
