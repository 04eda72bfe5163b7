"""Small images: scikit-learn's digits, Fashion-MNIST and CIFAR-10, with networks of their size.

Arguments of the functions are those of `make_task`.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from mlscale.core.data.cifar10 import load_cifar10
from mlscale.core.data.digits import LARGEST, load_digits
from mlscale.core.data.fashion_mnist import load_fashion_mnist
from mlscale.core.data.images import Images
from mlscale.core.errors import UserError
from mlscale.core.tasks.base import Task, some, unchanged
from mlscale.core.tasks.image_examples import CropAndFlip, InMemory, standardised, up_to
from mlscale.core.tasks.image_models import make_cifar_resnet, make_cnn, make_mlp

if TYPE_CHECKING:
    from pathlib import Path

    from mlscale.core.data.images import ImageSet
    from mlscale.core.tasks.base import Augment, Build

PADDING = 4
"""Pixels by which CIFAR's training images are shifted at most."""


def make_digits(name: str, *, data_dir: Path | None, max_train: int | None, seed: int) -> Task:
    """Return the task of telling digits (1, 8, 8) apart, pixels scaled to 0..1.

    Raises:
        UserError: A folder is given.
    """
    if data_dir is not None:
        raise UserError(
            f"task {name!r} reads no folder: its images come with scikit-learn",
            "leave --data-dir out",
        )
    networks: dict[str, Build] = {
        "digits": partial(make_mlp, 64, 64, 10),
        "digits-cnn": partial(make_cnn, 1, 8, 10),
        "digits-resnet8": partial(make_cifar_resnet, 1, 1, 10),
    }
    loaded = load_digits()
    keep = some(len(loaded.train), max_train, seed)
    train = Images(loaded.train.pixels_NCHW[keep], loaded.train.labels_N[keep])
    return Task(
        name=name,
        train=InMemory(train, up_to(LARGEST)),
        test=InMemory(loaded.test, up_to(LARGEST)),
        num_classes=len(loaded.classes),
        source=loaded.source,
        build=networks[name],
        vmap_safe=name != "digits-resnet8",
    )


def make_fashion_mnist(
    name: str, *, data_dir: Path | None, max_train: int | None, seed: int
) -> Task:
    """Return the task of telling clothes (1, 28, 28) apart.

    Raises:
        UserError: The data cannot be had.
    """
    resnet = name.endswith("resnet8")
    build: Build = partial(make_cifar_resnet, 1, 1, 10) if resnet else partial(make_cnn, 1, 28, 10)
    keep = max_train, seed
    return _task(name, load_fashion_mnist(data_dir), build, keep=keep, vmap_safe=not resnet)


def make_cifar10(name: str, *, data_dir: Path | None, max_train: int | None, seed: int) -> Task:
    """Return the task of telling animals and vehicles (3, 32, 32) apart.

    Training images are shifted by up to four pixels, what comes in being the mean color, and
    half of them mirrored.

    Raises:
        UserError: The data cannot be had.
    """
    small = name.endswith("cnn")
    build: Build = partial(make_cnn, 3, 32, 10) if small else partial(make_cifar_resnet, 3, 3, 10)
    return _task(
        name,
        load_cifar10(data_dir),
        build,
        keep=(max_train, seed),
        vmap_safe=small,
        augment=CropAndFlip(PADDING),
    )


def _task(
    name: str,
    loaded: ImageSet,
    build: Build,
    *,
    keep: tuple[int | None, int],
    vmap_safe: bool,
    augment: Augment = unchanged,
) -> Task:
    # Every channel by the mean and deviation of all training images, few as may be kept.
    scale = standardised(loaded.train.pixels_NCHW)
    kept = some(len(loaded.train), *keep)
    train = loaded.train
    if len(kept) < len(train):
        train = Images(train.pixels_NCHW[kept], train.labels_N[kept])
    return Task(
        name=name,
        train=InMemory(train, scale),
        test=InMemory(loaded.test, scale),
        num_classes=len(loaded.classes),
        source=loaded.source,
        build=build,
        vmap_safe=vmap_safe,
        augment=augment,
    )
