"""Tasks by name. Only the module of the task that is asked for is imported."""

from __future__ import annotations

import importlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, cast

from mlscale.core.errors import UserError, unknown_name
from mlscale.core.inputs import track_digest

if TYPE_CHECKING:
    from pathlib import Path

    from mlscale.core.tasks.base import Task


class MakeTask(Protocol):
    """Makes a task of a family by its name."""

    def __call__(
        self, name: str, *, data_dir: Path | None, max_train: int | None, seed: int
    ) -> Task:
        """Return it; see `make_task`."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A task that can be asked for.

    Args:
        module: Of this package.
        function: What makes it there.
        description: One line for a listing.
    """

    module: str
    function: str
    description: str

    def find(self) -> MakeTask:
        """Import what makes it."""
        module = importlib.import_module(f"mlscale.core.tasks.{self.module}")
        return cast("MakeTask", getattr(module, self.function))


_DIGITS = "images", "make_digits"
_FASHION_MNIST = "images", "make_fashion_mnist"
_CIFAR10 = "images", "make_cifar10"
_TEXT = "text", "make_text"
TASKS = {
    "digits": Entry(*_DIGITS, "8x8 digits of scikit-learn, perceptron 64-64-10"),
    "digits-cnn": Entry(*_DIGITS, "8x8 digits of scikit-learn, two convolutions"),
    "digits-resnet8": Entry(*_DIGITS, "8x8 digits of scikit-learn, ResNet-8 with batch norm"),
    "fashion_mnist": Entry(*_FASHION_MNIST, "28x28 clothes, two convolutions"),
    "fashion_mnist-resnet8": Entry(*_FASHION_MNIST, "28x28 clothes, ResNet-8 with batch norm"),
    "cifar10": Entry(*_CIFAR10, "32x32 colour images, ResNet-20 with batch norm"),
    "cifar10-cnn": Entry(*_CIFAR10, "32x32 colour images, two convolutions"),
    "imagenet": Entry("imagenet", "make_imagenet", "ImageNet or images by class, ResNet-50"),
    "text-lstm": Entry(*_TEXT, "next byte of your .txt and .md files or NumPy's docs, LSTM"),
    "text-gpt": Entry(*_TEXT, "next byte of your .txt and .md files or NumPy's docs, small GPT"),
    "wikitext2-lstm": Entry(*_TEXT, "next byte of WikiText-2, LSTM"),
    "wikitext2-gpt": Entry(*_TEXT, "next byte of WikiText-2, small GPT"),
    "wikitext2-word-lstm": Entry("text", "make_words", "next word of WikiText-2, two LSTM layers"),
}


def make_task(
    name: str, *, data_dir: Path | None = None, max_train: int | None = None, seed: int = 0
) -> Task:
    """Return the task called `name`.

    Args:
        name: One of `TASKS`.
        data_dir: Folder with the data; without it an installed package is read, then the hub.
        max_train: Training examples to keep, drawn from the seed; None for all.
        seed: Draws those.

    Raises:
        UserError: There is no such task, or its data cannot be had.
    """
    if name not in TASKS:
        raise unknown_name("task", name, TASKS, listing=f"tasks: {', '.join(TASKS)}")
    if max_train is not None and max_train < 1:
        raise UserError(f"a task needs at least one training example, not {max_train}")
    if data_dir is not None and not data_dir.is_dir():
        raise UserError(f"{data_dir} is not a folder", "--data-dir takes a folder that exists")
    make = TASKS[name].find()
    task = make(name, data_dir=data_dir, max_train=max_train, seed=seed)
    track_digest(f"the data of task {name}", task.source.sha256)
    return task
