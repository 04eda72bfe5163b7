"""ImageNet from the hub, or any folder of images in the same layout, with ResNet-50.

Shape letters: N images.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from mlscale.core.data.hub_images import load_hub_images
from mlscale.core.data.image_folder import list_images
from mlscale.core.data.source import Source, hash_arrays, hash_texts
from mlscale.core.errors import UserError
from mlscale.core.inputs import track_inputs
from mlscale.core.tasks.base import Task, some
from mlscale.core.tasks.image_examples import ResizedCrop, Scale
from mlscale.core.tasks.image_models import make_resnet50

if TYPE_CHECKING:
    from pathlib import Path

    from numpy.typing import NDArray
    from torch import Tensor

    from mlscale.core.data.hub_images import HubImages
    from mlscale.core.data.image_folder import ImageFolder

    LabelledImages = ImageFolder | HubImages


TRAIN_SIZE = 256
"""Height and width a training image is held at, of which its random part is cut, in pixels."""

SIZE = 224
"""Height and width that the network sees, in pixels."""

MEAN = (0.485, 0.456, 0.406)
DEVIATION = (0.229, 0.224, 0.225)
"""Of ImageNet's colors on a scale of 0 to 1, as most libraries have them."""

HUB = "ILSVRC/imagenet-1k"


class Squares:
    """Images decoded whenever they are asked for.

    Args:
        images: All images and their classes.
        kept: (N,) those that are examples, by number.
        size: Height and width, in pixels.
        share: Of the shorter side, what the square in the middle takes.
    """

    def __init__(
        self, images: LabelledImages, kept: NDArray[np.int64], size: int, share: float
    ) -> None:
        self._images, self._kept, self._size, self._share = images, kept, size, share
        self._labels_N = images.labels_N[kept]
        self._scale = Scale(*(255 * np.array(v, np.float32) for v in (MEAN, DEVIATION)))

    @property
    def labels(self) -> NDArray[np.int64]:
        """(N,) classes."""
        return self._labels_N

    def __len__(self) -> int:
        """Return N."""
        return len(self._kept)

    def take(self, index: NDArray[np.int64]) -> tuple[Tensor, Tensor]:
        """Return images (*index.shape, 3, size, size) as floats and classes (*index.shape).

        Raises:
            UserError: A file is no image.
        """
        import torch

        pixels = np.empty((index.size, 3, self._size, self._size), np.uint8)
        for place, number in enumerate(self._kept[index.ravel()].tolist()):
            pixels[place] = self._images.square(number, self._size, self._share)
        shaped = torch.from_numpy(pixels.reshape(*index.shape, *pixels.shape[1:]))
        return self._scale(shaped), torch.from_numpy(self.labels[index])


def make_imagenet(name: str, *, data_dir: Path | None, max_train: int | None, seed: int) -> Task:
    """Return the task of classifying ImageNet, or the images in train/CLASS and val/CLASS.

    Images are read file by file, so memory does not limit their number. A training image is the
    square in its middle at 256 pixels, of which a random part is cut and brought to 224; the
    usual recipe cuts that part of the whole image. A test image is the middle at 224 of 256.
    Without a folder, ImageNet's validation images are the test. Arguments: see `make_task`.

    Raises:
        UserError: The images cannot be had, or both parts do not have the same classes.
    """
    train, test, source = _from_hub() if data_dir is None else _from_folder(data_dir)
    num_classes = len(train.classes)
    kept = some(len(train.labels_N), max_train, seed)
    return Task(
        name=name,
        train=Squares(train, kept, TRAIN_SIZE, 1.0),
        test=Squares(test, np.arange(len(test.labels_N)), SIZE, SIZE / TRAIN_SIZE),
        num_classes=num_classes,
        source=source,
        build=partial(make_resnet50, num_classes),
        vmap_safe=False,
        augment=ResizedCrop(SIZE),
    )


def _from_folder(folder: Path) -> tuple[LabelledImages, LabelledImages, Source]:
    track_inputs([folder / "train", folder / "val"])
    train, test = list_images(folder / "train"), list_images(folder / "val")
    odd = sorted({*train.classes} ^ {*test.classes})
    if odd:
        raise UserError(f"train and val in {folder} differ in class {odd[0]!r}")
    source = Source(
        name="image folder",
        origin=f"folder {folder}",
        version="",
        licence="",
        sha256=hash_texts(_names_and_sizes(folder, (*train.paths, *test.paths))),
        hashed="names and sizes of all files",
    )
    return train, test, source


def _from_hub() -> tuple[LabelledImages, LabelledImages, Source]:
    train, test = (
        load_hub_images(HUB, split, image="image", label="label")
        for split in ("train", "validation")
    )
    if train.classes != test.classes:
        raise UserError(f"train and validation of {HUB} do not have the same classes")
    source = Source(
        name="ImageNet",
        origin=f"hub {HUB}",
        version=train.version,
        licence="ImageNet terms of access: research and education, not commercial",
        sha256=hash_arrays([train.labels_N, test.labels_N]),
        hashed="classes of all training images, then of the test's; no pixels",
    )
    return train, test, source


def _names_and_sizes(folder: Path, paths: tuple[Path, ...]) -> list[str]:
    return [f"{path.relative_to(folder).as_posix()} {path.stat().st_size}" for path in paths]
