"""The registry of tasks by name. Only the requested task's module is imported."""

from __future__ import annotations

import importlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, cast

from mlscale.core.errors import UserError, make_unknown_name_error
from mlscale.core.inputs import track_digest

if TYPE_CHECKING:
    from pathlib import Path

    from mlscale.core.tasks.base import Task


class TaskFactory(Protocol):
    """Signature of a function that creates the tasks of one family."""

    def __call__(
        self, name: str, *, data_dir: Path | None, max_train: int | None, seed: int
    ) -> Task:
        """Create the task called `name`. See `make_task`."""


@dataclass(frozen=True, slots=True)
class TaskEntry:
    """A registered task.

    Args:
        module: Module of this package that defines the task.
        function: Name of the task factory in that module.
        description: One-line description for listings.
    """

    module: str
    function: str
    description: str

    def load_factory(self) -> TaskFactory:
        """Import and return the task's factory function."""
        module = importlib.import_module(f"mlscale.core.tasks.{self.module}")
        return cast("TaskFactory", getattr(module, self.function))


_DIGITS = "images", "make_digits_task"
_FASHION_MNIST = "images", "make_fashion_mnist_task"
_CIFAR10 = "images", "make_cifar10_task"
_TEXT = "text", "make_byte_lm_task"
TASKS = {
    "digits": TaskEntry(*_DIGITS, "8x8 scikit-learn digits, MLP 64-64-10"),
    "digits-cnn": TaskEntry(*_DIGITS, "8x8 scikit-learn digits, two-layer CNN"),
    "digits-resnet8": TaskEntry(*_DIGITS, "8x8 scikit-learn digits, ResNet-8 with batch norm"),
    "fashion_mnist": TaskEntry(*_FASHION_MNIST, "28x28 Fashion-MNIST, two-layer CNN"),
    "fashion_mnist-resnet8": TaskEntry(
        *_FASHION_MNIST, "28x28 Fashion-MNIST, ResNet-8 with batch norm"
    ),
    "cifar10": TaskEntry(*_CIFAR10, "32x32 CIFAR-10, ResNet-20 with batch norm"),
    "cifar10-cnn": TaskEntry(*_CIFAR10, "32x32 CIFAR-10, two-layer CNN"),
    "imagenet": TaskEntry(
        "imagenet", "make_imagenet_task", "ImageNet or an image directory, ResNet-50"
    ),
    "text-lstm": TaskEntry(*_TEXT, "byte-level LSTM on .txt and .md files or NumPy's docstrings"),
    "text-gpt": TaskEntry(*_TEXT, "byte-level GPT on .txt and .md files or NumPy's docstrings"),
    "wikitext2-lstm": TaskEntry(*_TEXT, "byte-level LSTM on WikiText-2"),
    "wikitext2-gpt": TaskEntry(*_TEXT, "byte-level GPT on WikiText-2"),
    "wikitext2-word-lstm": TaskEntry("text", "make_word_lm_task", "word-level LSTM on WikiText-2"),
}


def make_task(
    name: str, *, data_dir: Path | None = None, max_train: int | None = None, seed: int = 0
) -> Task:
    """Create a registered task by name and load its data.

    Args:
        name: A key of `TASKS`.
        data_dir: Dataset directory. Default: an installed package, or else the Hugging Face Hub.
        max_train: Size of the random training subset. Default: all training examples.
        seed: Seed for sampling the subset.

    Raises:
        UserError: The task is unknown, or its data is unavailable.
    """
    if name not in TASKS:
        raise make_unknown_name_error("task", name, TASKS, listing=f"tasks: {', '.join(TASKS)}")
    if max_train is not None and max_train < 1:
        raise UserError(f"a task needs at least one training example, got {max_train}")
    if data_dir is not None and not data_dir.is_dir():
        raise UserError(f"{data_dir} is not a directory", "set --data-dir to an existing directory")
    make = TASKS[name].load_factory()
    task = make(name, data_dir=data_dir, max_train=max_train, seed=seed)
    track_digest(f"the data of task {name}", task.source.sha256)
    return task
