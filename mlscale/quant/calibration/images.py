"""Calibration images, read from a directory or cropped from bundled sample photographs.

The checkpoint's image processor resizes and crops each image separately, so none is padded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from mlscale.core.data.image_folder import IMAGE_SUFFIXES, convert_to_rgb
from mlscale.core.data.source import DataSource, hash_arrays
from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.errors import UserError, summarize_error
from mlscale.core.report.numbers import format_count
from mlscale.quant.calibration.dataset_reader import mark_sampling
from mlscale.quant.calibration.examples import CalibrationData, ShortfallNote
from mlscale.quant.calibration.spread import spread_items
from mlscale.quant.formatting import sanitize_for_display
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.loading.identify.hub_files import PREPROCESSOR_FILE
from mlscale.quant.loading.identify.preprocessing import find_preprocessor_file
from mlscale.quant.loading.image_size import is_image_size_guessed

if TYPE_CHECKING:
    ImageArray = NDArray[np.uint8]

MAX_IMAGE_PIXELS = 50_000_000
"""Larger images are rejected before they are decoded."""
MAX_SMALL_IMAGE_FRACTION = 0.5
"""Images of at most this fraction of a guessed size suggest that the guess is wrong."""


def load_calibration_images(
    directory: Path | None, checkpoint: Checkpoint, num_examples: int, *, is_spread: bool = False
) -> CalibrationData:
    """Load and preprocess calibration images.

    Args:
        directory: Directory that is searched recursively; None to use the sample photographs.
        checkpoint: Checkpoint of a vision model, with its image processor.
        num_examples: Number of images to load.
        is_spread: Take them from all over the directory, which may be sorted by class.

    Raises:
        UserError: The image processor or the images are missing, or an image is unreadable.
    """
    preprocess = make_image_preprocessor(checkpoint)
    images: Iterable[ImageArray]
    if directory is None:
        images = crop_sample_photographs(num_examples)
        origin = "scikit-learn and matplotlib"
        name = "crops of three sample photographs"
        notes = list[str]()
    else:
        paths = find_media_files(directory, IMAGE_SUFFIXES, "images")
        check_image_size(checkpoint, paths, preprocess)
        paths = spread_items(paths) if is_spread else paths
        images = map(read_image, paths[:num_examples])
        origin = directory.as_posix()
        name = f"images in {directory.name or directory}"
        notes = describe_too_few_examples(len(paths), num_examples, "image")
    inputs = []

    def iter_images() -> Iterator[ImageArray]:  # a decoded photograph can take 100 MB
        for image in images:
            inputs.append({"pixel_values": preprocess(image)})
            yield image

    source = DataSource(
        name=name,
        origin=origin,
        sha256=hash_arrays(iter_images()),
        hashed="type, shape and bytes of the images",
    )
    if is_spread and directory is not None:
        source = mark_sampling(source, "spread")
    return CalibrationData(inputs=tuple(inputs), source=source, kind="images", notes=tuple(notes))


def make_image_preprocessor(checkpoint: Checkpoint) -> Callable[[ImageArray], Tensor]:
    """Return the function from an image (H, W, 3) to the `pixel_values` of a checkpoint's model."""
    from PIL import Image, ImageOps

    if checkpoint.module is not None and (transform := checkpoint.module.transform):
        return lambda image: transform(Image.fromarray(image))
    processor = load_processor(checkpoint)
    size = checkpoint.image_size
    options = {"do_resize": False, "do_center_crop": False} if size else {}

    def preprocess(image: ImageArray) -> Tensor:
        picture = Image.fromarray(image)  # an array that is 1 or 3 pixels high would be ambiguous
        if size:
            picture = ImageOps.fit(picture, (size, size))
        with quiet_transformers():
            features = processor(images=picture, return_tensors="pt", **options)
        pixels: Tensor = features["pixel_values"][0]
        return pixels

    return preprocess


def check_image_size(
    checkpoint: Checkpoint, paths: Iterable[Path], preprocess: Callable[[ImageArray], Tensor]
) -> None:
    """Ask for `--image-size` if the size is a guess, and all images are far smaller.

    Raises:
        UserError: They are.
    """
    from PIL import Image

    if not is_image_size_guessed(checkpoint):
        return
    crop = min(preprocess(np.zeros((64, 64, 3), np.uint8)).shape[-2:])
    longest = 0
    for path in paths:
        try:
            with Image.open(path) as image:
                longest = max(longest, *image.size)
        except (OSError, SyntaxError, ValueError, Image.DecompressionBombError):
            continue  # `read_image` reports it, if it is used
        if longest > MAX_SMALL_IMAGE_FRACTION * crop:
            return
    if longest:
        raise UserError(
            f"the images have at most {longest} pixels per side, but the architecture's default "
            f"is {crop}, and {checkpoint.path} does not record the size that it was trained on",
            f"pass --image-size {longest}, or --image-size {crop} if training enlarged the images",
        )


def load_processor(checkpoint: Checkpoint, *, audio: bool = False) -> Any:
    """Load a checkpoint's image processor, or its audio feature extractor.

    Raises:
        UserError: The preprocessor config is missing or invalid.
    """
    from transformers import AutoFeatureExtractor, AutoImageProcessor

    modality = "audio" if audio else "images"
    hint = (
        f"copy the model's {PREPROCESSOR_FILE} next to the checkpoint; it defines how to "
        f"preprocess {modality}"
    )
    file = find_preprocessor_file(checkpoint.folder)
    if file is None:
        raise UserError(f"{checkpoint.path} has no preprocessor config for {modality}", hint)
    auto_class: Any = AutoFeatureExtractor if audio else AutoImageProcessor
    try:
        with quiet_transformers():
            return auto_class.from_pretrained(
                checkpoint.folder, local_files_only=True, trust_remote_code=False
            )
    except Exception as error:  # noqa: BLE001 - a malformed file can raise any exception
        reason = sanitize_for_display(summarize_error(error), 160)
        raise UserError(f"cannot load {file}: {reason}", hint) from None


def find_media_files(directory: Path, suffixes: frozenset[str], description: str) -> list[Path]:
    """Recursively find the files with the given suffixes, sorted by path.

    Raises:
        UserError: The directory does not exist or contains no matching file.
    """
    if directory.is_file():
        return [directory]
    if not directory.is_dir():
        raise UserError(
            f"directory not found: {directory}", f"pass a directory that contains {description}"
        )
    paths = sorted(path for path in directory.rglob("*") if path.suffix.lower() in suffixes)
    paths = [path for path in paths if path.is_file() and not path.name.startswith(".")]
    if not paths:
        raise UserError(
            f"no {description} found in {directory}",
            f"supported file extensions: {', '.join(sorted(suffixes))}",
        )
    return paths


def describe_too_few_examples(num_available: int, num_requested: int, noun: str) -> list[str]:
    """Return a note if fewer examples are available than requested, or an empty list."""
    if num_available >= num_requested:
        return []
    return [
        ShortfallNote(
            f"using {format_count(num_available, noun)} instead of {num_requested}: no more are "
            "available"
        )
    ]


def read_image(path: Path) -> ImageArray:
    """Read an image as an RGB array (H, W, 3), applying its EXIF orientation.

    Raises:
        UserError: The file is not an image, is corrupt, or is too large.
    """
    from PIL import Image, ImageOps

    try:
        with Image.open(path) as opened:
            width, height = opened.size
            if width * height > MAX_IMAGE_PIXELS:
                raise UserError(
                    f"{path} has {width:,} x {height:,} pixels, which exceeds the limit of "
                    f"{MAX_IMAGE_PIXELS:,}",
                    "downscale the image; models use only a few hundred pixels per side",
                )
            ImageOps.exif_transpose(opened, in_place=True)  # a copy would lack the TIFF tags
            return np.asarray(convert_to_rgb(opened))
    except (OSError, SyntaxError, ValueError, Image.DecompressionBombError) as error:
        raise UserError(f"{path} cannot be read as an image: {summarize_error(error)}") from None


def crop_sample_photographs(num_crops: int) -> list[ImageArray]:
    """Return `num_crops` crops of the sample photographs, from whole images to finer tiles."""
    photographs = _load_sample_photographs()
    crops: list[ImageArray] = []
    grid_size = 1
    while len(crops) < num_crops:
        for row in range(grid_size):
            for column in range(grid_size):
                crops += [
                    _crop_tile(photograph, row, column, grid_size) for photograph in photographs
                ]
        grid_size += 1
    return crops[:num_crops]


def _load_sample_photographs() -> list[ImageArray]:
    from matplotlib import cbook
    from sklearn.datasets import load_sample_image

    landscapes = [np.asarray(load_sample_image(name)) for name in ("china.jpg", "flower.jpg")]
    portrait = Path(str(cbook.get_sample_data("grace_hopper.jpg", asfileobj=False)))
    return [*landscapes, read_image(portrait)]


def _crop_tile(image: ImageArray, row: int, column: int, grid_size: int) -> ImageArray:
    height, width = (side // grid_size for side in image.shape[:2])
    return image[row * height : (row + 1) * height, column * width : (column + 1) * width]
