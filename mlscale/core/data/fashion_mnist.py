"""Fashion-MNIST: 70,000 gray images of clothes, 28 x 28 pixels, 10 classes.

Source: Xiao, Rasul and Vollgraf 2017 (arXiv 1708.07747).
"""

from __future__ import annotations

import gzip
import math
import zlib
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from mlscale.core.data.hub import FOLDER, images_of, load_split, version_of_split
from mlscale.core.data.images import Images, image_set
from mlscale.core.errors import UserError
from mlscale.core.inputs import track_input

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from mlscale.core.data.images import ImageSet

SIZE = 28
CLASSES = (
    "T-shirt/top", "trouser", "pullover", "dress", "coat", "sandal", "shirt", "sneaker", "bag",
    "ankle boot",
)  # fmt: skip

PACKAGE = Path("/usr/share/datasets/fashion-mnist")
"""Where Debian's package dataset-fashion-mnist installs the files."""

HUB = "zalando-datasets/fashion_mnist"
HINT = f"install Debian's package dataset-fashion-mnist, or {FOLDER}"
UNSIGNED_BYTE = 0x08
"""The code of the only type of value that image sets use."""
GZIP_MAGIC = b"\x1f\x8b"


def load_fashion_mnist(data_dir: Path | None) -> ImageSet:
    """Return the set from a folder, else from Debian's package, else from the hub.

    Args:
        data_dir: Folder with the four idx files, gzipped or not.

    Raises:
        UserError: A file is missing or wrong, or the hub cannot be reached.
    """
    version = ""
    if data_dir is not None:
        origin, train, test = f"folder {data_dir}", *_from_folder(data_dir)
    elif PACKAGE.is_dir():
        origin, train, test = f"package dataset-fashion-mnist ({PACKAGE})", *_from_folder(PACKAGE)
    else:
        splits = [load_split(HUB, None, split, HINT) for split in ("train", "test")]
        train, test = (images_of(split, "image", "label") for split in splits)
        origin, version = f"hub {HUB}", version_of_split(splits[0])
    return image_set(
        train, test, CLASSES, name="Fashion-MNIST", origin=origin, version=version, licence="MIT"
    )


def _from_folder(folder: Path) -> tuple[Images, Images]:
    return _read(folder, "train"), _read(folder, "t10k")


def _read(folder: Path, part: str) -> Images:
    images_path = _find(folder, f"{part}-images-idx3-ubyte")
    labels_path = _find(folder, f"{part}-labels-idx1-ubyte")
    pixels_NHW, labels_N = read_idx(images_path), read_idx(labels_path)
    if pixels_NHW.ndim != 3 or pixels_NHW.shape[1:] != (SIZE, SIZE) or not len(pixels_NHW):
        shape = " x ".join(map(str, pixels_NHW.shape))
        raise UserError(f"{images_path} holds {shape} bytes, not images of {SIZE} x {SIZE}")
    if labels_N.shape != (len(pixels_NHW),) or labels_N.max() >= len(CLASSES):
        raise UserError(
            f"{labels_path} does not hold one class of 0 to {len(CLASSES) - 1} for each of "
            f"{len(pixels_NHW)} images"
        )
    return Images(pixels_NHW[:, None], labels_N.astype("int64"))


def _find(folder: Path, name: str) -> Path:
    for path in (folder / f"{name}.gz", folder / name):
        if path.is_file():
            return path
    raise UserError(
        f"{folder} has no {name}.gz",
        "--data-dir takes the folder with Fashion-MNIST's four idx files",
    )


def read_idx(path: Path) -> NDArray[np.uint8]:
    """Return the array in an idx file, gzipped or not.

    Raises:
        UserError: It cannot be read, or is no idx file of bytes, whole and nothing more.
    """
    track_input(path)
    try:
        content = path.read_bytes()
        if content.startswith(GZIP_MAGIC):
            content = gzip.decompress(content)
    except (EOFError, zlib.error, gzip.BadGzipFile) as error:
        raise UserError(f"{path} is cut short or damaged: {error}", "download it again") from error
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}") from error
    try:
        return parse_idx(content)
    except ValueError as error:
        raise UserError(f"{path} {error}", "it must be an idx file as MNIST has them") from error


def parse_idx(content: bytes) -> NDArray[np.uint8]:
    """Return the array that `content` holds: two zeros, type, rank, sizes as uint32, values.

    Raises:
        ValueError: It is not such an array; the text goes on after the file's name.

    Source: LeCun, Cortes and Burges, the MNIST database, "The IDX file format".
    """
    if len(content) < 4 or content[:2] != b"\0\0":
        raise ValueError("is not an idx file")
    kind, num_axes = content[2], content[3]
    if kind != UNSIGNED_BYTE:
        raise ValueError(f"holds values of type 0x{kind:02x}, not unsigned bytes (0x08)")
    begin = 4 + 4 * num_axes
    if len(content) < begin:
        raise ValueError("is cut short within its sizes")
    sizes = [int.from_bytes(content[i : i + 4], "big") for i in range(4, begin, 4)]
    expected, found = math.prod(sizes), len(content) - begin
    if found != expected:
        shape = " x ".join(map(str, sizes)) or "one value"
        what = "is cut short" if found < expected else "goes on too long"
        raise ValueError(f"{what}: {found} bytes of values where {shape} take {expected}")
    return np.frombuffer(content, np.uint8, offset=begin).reshape(sizes)
