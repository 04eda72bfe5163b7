"""ResNet-50 classification of ImageNet from the Hub, or of a directory with the same layout.

Shape letters: N images.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from mlscale.core.data.hub_images import load_hub_images
from mlscale.core.data.image_folder import list_images
from mlscale.core.data.source import DataSource, hash_arrays, hash_texts
from mlscale.core.errors import UserError
from mlscale.core.inputs import track_inputs
from mlscale.core.tasks.base import TrainingTask, sample_subset_indices
from mlscale.core.tasks.image_examples import PixelNormalizer, RandomResizedCrop
from mlscale.core.tasks.image_models import make_resnet50

if TYPE_CHECKING:
    from pathlib import Path

    from numpy.typing import NDArray
    from torch import Tensor

    from mlscale.core.data.hub_images import HubImages
    from mlscale.core.data.image_folder import ImageFolder

    LabelledImages = ImageFolder | HubImages


TRAIN_DECODE_SIZE = 256
"""Height and width in pixels at which training images are decoded, before random cropping."""

MODEL_INPUT_SIZE = 224
"""Height and width of the network's input, in pixels."""

IMAGENET_MEAN = (0.485, 0.456, 0.406)
IMAGENET_STD = (0.229, 0.224, 0.225)
"""The standard ImageNet channel statistics, for pixel values in [0, 1]."""

HUB_DATASET_ID = "ILSVRC/imagenet-1k"


class LazyImageDataset:
    """A dataset of center-cropped images that are decoded on access.

    Args:
        images: All images and their labels.
        indices: (N,) indices of the images to include.
        size: Output height and width in pixels.
        crop_fraction: Side of the center crop as a fraction of the image's shorter side.
    """

    def __init__(
        self, images: LabelledImages, indices: NDArray[np.int64], size: int, crop_fraction: float
    ) -> None:
        self._images, self._indices, self._size, self._crop_fraction = (
            images,
            indices,
            size,
            crop_fraction,
        )
        self._labels_N = images.labels_N[indices]
        self._scale = PixelNormalizer(
            *(255 * np.array(v, np.float32) for v in (IMAGENET_MEAN, IMAGENET_STD))
        )

    @property
    def labels(self) -> NDArray[np.int64]:
        """(N,) class indices."""
        return self._labels_N

    def __len__(self) -> int:
        """Return the number of images."""
        return len(self._indices)

    def take(self, index: NDArray[np.int64]) -> tuple[Tensor, Tensor]:
        """Decode normalized images (*index.shape, 3, size, size) and return them with labels.

        Raises:
            UserError: A file is not a valid image.
        """
        import torch

        pixels = np.empty((index.size, 3, self._size, self._size), np.uint8)
        for position, image_index in enumerate(self._indices[index.ravel()].tolist()):
            pixels[position] = self._images.load_center_crop(
                image_index, self._size, self._crop_fraction
            )
        shaped = torch.from_numpy(pixels.reshape(*index.shape, *pixels.shape[1:]))
        return self._scale(shaped), torch.from_numpy(self.labels[index])


def make_imagenet_task(
    name: str, *, data_dir: Path | None, max_train: int | None, seed: int
) -> TrainingTask:
    """Create the classification task for ImageNet, or for images in train/CLASS and val/CLASS.

    Images are read on demand, so the dataset may be larger than memory. A training image is
    center-cropped to 256 pixels and then randomly cropped and resized to 224, whereas the standard
    recipe takes the random crop from the whole image. A test image is the central 224 of 256
    pixels. ImageNet's validation split is the test split. See `make_task` for the arguments.

    Raises:
        UserError: The images are unavailable, or the splits have different classes.
    """
    train, test, source = _load_from_hub() if data_dir is None else _load_from_directory(data_dir)
    num_classes = len(train.classes)
    indices = sample_subset_indices(len(train.labels_N), max_train, seed)
    return TrainingTask(
        name=name,
        train=LazyImageDataset(train, indices, TRAIN_DECODE_SIZE, 1.0),
        test=LazyImageDataset(
            test,
            np.arange(len(test.labels_N)),
            MODEL_INPUT_SIZE,
            MODEL_INPUT_SIZE / TRAIN_DECODE_SIZE,
        ),
        num_classes=num_classes,
        source=source,
        build=partial(make_resnet50, num_classes),
        vmap_safe=False,
        has_slow_dataset=True,
        augment=RandomResizedCrop(MODEL_INPUT_SIZE),
    )


def _load_from_directory(folder: Path) -> tuple[LabelledImages, LabelledImages, DataSource]:
    track_inputs([folder / "train", folder / "val"])
    train, test = list_images(folder / "train"), list_images(folder / "val")
    unmatched = sorted({*train.classes} ^ {*test.classes})
    if unmatched:
        raise UserError(
            f"class {unmatched[0]!r} is in only one of the train and val directories of {folder}"
        )
    source = DataSource(
        name="image folder",
        origin=f"folder {folder}",
        version="",
        licence="",
        sha256=hash_texts(_list_names_and_sizes(folder, (*train.paths, *test.paths))),
        hashed="names and sizes of all files",
    )
    return train, test, source


def _load_from_hub() -> tuple[LabelledImages, LabelledImages, DataSource]:
    train, test = (
        load_hub_images(HUB_DATASET_ID, split, image="image", label="label")
        for split in ("train", "validation")
    )
    if train.classes != test.classes:
        raise UserError(
            f"the train and validation splits of {HUB_DATASET_ID} have different classes"
        )
    source = DataSource(
        name="ImageNet",
        origin=f"hub {HUB_DATASET_ID}",
        version=train.version,
        licence="ImageNet terms of access: research and education, not commercial",
        sha256=hash_arrays([train.labels_N, test.labels_N]),
        hashed="classes of all training images, then of the test's; no pixels",
    )
    return train, test, source


def _list_names_and_sizes(folder: Path, paths: tuple[Path, ...]) -> list[str]:
    return [f"{path.relative_to(folder).as_posix()} {path.stat().st_size}" for path in paths]
