"""Images as a model takes them: from a folder, or views of photographs that come along.

The checkpoint's own processor scales and cuts them, each alone, so that none is padded.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.data.image_folder import SUFFIXES
from mlscale.core.data.source import Source, hash_arrays
from mlscale.core.errors import UserError, one_line
from mlscale.core.transformers_models import quiet_transformers
from mlscale.quant.calibration.examples import Examples
from mlscale.quant.loading.words import printable

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from mlscale.quant.loading.checkpoint import Checkpoint

    Picture = NDArray[np.uint8]

PROCESSOR = "preprocessor_config.json"
MOST_PIXELS = 50_000_000
"""An image of more is refused before it is unpacked."""


def images_of(folder: Path | None, checkpoint: Checkpoint, num_wanted: int) -> Examples:
    """Return images as the model's arguments.

    Args:
        folder: With images, in subfolders or not; None for views of photographs.
        checkpoint: Of a model of images, with its processor.
        num_wanted: How many.

    Raises:
        UserError: There is no processor, or no image, or one cannot be read.
    """
    process = processor_of(checkpoint)
    if folder is None:
        pictures, origin = views(num_wanted), "scikit-learn and matplotlib"
        name, notes = "views of three photographs", list[str]()
    else:
        paths = files_below(folder, SUFFIXES, "images")
        pictures = [read_picture(path) for path in paths[:num_wanted]]
        origin, name = str(folder), f"images of {folder.name or folder}"
        notes = fewer(len(paths), num_wanted, "image")
    inputs = []
    for picture in pictures:
        with quiet_transformers():
            processed = process(images=picture, return_tensors="pt")
        inputs.append({"pixel_values": processed["pixel_values"][0]})
    source = Source(
        name=name,
        origin=origin,
        version="",
        licence="",
        sha256=hash_arrays(pictures),
        hashed="type, shape and bytes of the images",
    )
    return Examples(inputs=tuple(inputs), source=source, kind="images", notes=tuple(notes))


def processor_of(checkpoint: Checkpoint, *, sounds: bool = False) -> Any:
    """Return what makes a model's arguments of images, or of sounds.

    Raises:
        UserError: None is beside the checkpoint, or it cannot be read.
    """
    from transformers import AutoFeatureExtractor, AutoImageProcessor

    what = "sounds" if sounds else "images"
    hint = f"put the {PROCESSOR} of the model beside it; it says how {what} are scaled"
    if not (checkpoint.folder / PROCESSOR).is_file():
        raise UserError(f"{checkpoint.path} comes without a processor for {what}", hint)
    kind: Any = AutoFeatureExtractor if sounds else AutoImageProcessor
    try:
        with quiet_transformers():
            return kind.from_pretrained(
                checkpoint.folder, local_files_only=True, trust_remote_code=False
            )
    except Exception as error:  # noqa: BLE001 - files of any content raise any kind
        reason = printable(one_line(error), 160)
        raise UserError(f"{checkpoint.folder / PROCESSOR} cannot be used: {reason}", hint) from None


def files_below(folder: Path, suffixes: frozenset[str], what: str) -> list[Path]:
    """Return the files of some kinds in a folder and below, in the order of their paths.

    Raises:
        UserError: There is no such folder, or no such file in it.
    """
    if folder.is_file():
        return [folder]
    if not folder.is_dir():
        raise UserError(f"{folder}: no such folder", f"name a folder with {what}")
    found = sorted(one for one in folder.rglob("*") if one.suffix.lower() in suffixes)
    found = [one for one in found if one.is_file() and not one.name.startswith(".")]
    if not found:
        raise UserError(f"{folder} has no {what}", f"they end in {', '.join(sorted(suffixes))}")
    return found


def fewer(found: int, wanted: int, what: str) -> list[str]:
    """Return what is to be said where there are fewer examples than asked for."""
    return [] if found >= wanted else [f"{found} {what}s in place of {wanted}: there are no more"]


def read_picture(path: Path) -> Picture:
    """Return an image in colors (H, W, 3), turned as its camera was.

    Raises:
        UserError: It is none, or damaged, or too large.
    """
    from PIL import Image, ImageOps

    try:
        with Image.open(path) as opened:
            width, height = opened.size
            if width * height > MOST_PIXELS:
                raise UserError(
                    f"{path} has {width:,} x {height:,} pixels, more than {MOST_PIXELS:,}",
                    "make it smaller: models see a few hundred a side",
                )
            return np.asarray(ImageOps.exif_transpose(opened).convert("RGB"))
    except (OSError, SyntaxError, ValueError, Image.DecompressionBombError) as error:
        raise UserError(f"{path} cannot be read as an image: {one_line(error)}") from None


def views(number: int) -> list[Picture]:
    """Return parts of photographs, the whole ones first, then smaller and smaller ones."""
    photographs = _photographs()
    found: list[Picture] = []
    split = 1
    while len(found) < number:
        for row in range(split):
            for column in range(split):
                found += [_part(one, row, column, split) for one in photographs]
        split += 1
    return found[:number]


def _photographs() -> list[Picture]:
    from matplotlib import cbook
    from sklearn.datasets import load_sample_image

    landscapes = [np.asarray(load_sample_image(name)) for name in ("china.jpg", "flower.jpg")]
    portrait = Path(str(cbook.get_sample_data("grace_hopper.jpg", asfileobj=False)))
    return [*landscapes, read_picture(portrait)]


def _part(picture: Picture, row: int, column: int, split: int) -> Picture:
    height, width = (side // split for side in picture.shape[:2])
    return picture[row * height : (row + 1) * height, column * width : (column + 1) * width]
