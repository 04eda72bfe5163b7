"""Loading of built-in and custom tasks. Only the requested task's module is imported."""

from __future__ import annotations

import functools
import importlib
import math
import statistics
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, cast

from mlscale.core.errors import UserError, make_unknown_name_error
from mlscale.core.inputs.recorder import track_digest
from mlscale.supervised.tasks.options import (
    NUMERIC_TABLE_HINT,
    TaskOptions,
    is_custom_task,
    needs_validation,
)

if TYPE_CHECKING:
    from torch import Tensor, nn

    from mlscale.supervised.tasks.base import TrainingTask


EVAL_BATCH_SIZE_MULTIPLIER = 4
"""A custom task's evaluation batches are at most this many times as large as a training pass."""
LOADED_EXAMPLES_FACTOR = 1.25
"""Leaves `--max-train-samples` examples after a tenth, more or less, has been held out."""


class TaskFactory(Protocol):
    """Signature of a function that creates the tasks of one family."""

    def __call__(
        self, name: str, *, data_dir: Path | None, max_train_samples: int | None, seed: int
    ) -> TrainingTask:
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
        module = importlib.import_module(f"mlscale.supervised.tasks.{self.module}")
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
    "fashion_mnist-mlp": TaskEntry(*_FASHION_MNIST, "28x28 Fashion-MNIST, MLP 784-32-10"),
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
    "text-gpt-deep": TaskEntry(*_TEXT, "byte-level GPT with 8 narrow blocks, on the same text"),
    "wikitext2-lstm": TaskEntry(*_TEXT, "byte-level LSTM on WikiText-2"),
    "wikitext2-gpt": TaskEntry(*_TEXT, "byte-level GPT on WikiText-2"),
    "wikitext2-word-lstm": TaskEntry("text", "make_word_lm_task", "word-level LSTM on WikiText-2"),
}


def make_task(
    name: str,
    *,
    data_dir: Path | None = None,
    max_train_samples: int | None = None,
    seed: int = 0,
) -> TrainingTask:
    """Create a registered task by name and load its data.

    Args:
        name: A key of `TASKS`.
        data_dir: Dataset directory. Default: an installed package, or else the Hugging Face Hub.
        max_train_samples: Size of the random training subset. Default: all training examples.
        seed: Seed for sampling the subset.

    Raises:
        UserError: The task is unknown, or its data is unavailable.
    """
    if name not in TASKS:
        listing = f"tasks: {', '.join(TASKS)}, or FILE.py:FUNCTION"
        if name.lower().endswith((".csv", ".tsv")):
            listing = f"for a table of texts, use --model and --data; {NUMERIC_TABLE_HINT}"
        raise make_unknown_name_error("task", name, TASKS, listing=listing)
    if max_train_samples is not None and max_train_samples < 1:
        raise UserError(f"a task needs at least one training example, got {max_train_samples}")
    if data_dir is not None and not data_dir.is_dir():
        hint = f"set --data-dir to an existing directory; {NUMERIC_TABLE_HINT}"
        raise UserError(f"{data_dir} is not a directory", hint)
    make = TASKS[name].load_factory()
    task = make(name, data_dir=data_dir, max_train_samples=max_train_samples, seed=seed)
    track_digest(f"the data of task {name}", task.source.sha256)
    return task


def build_builtin_network(name: str, weights: Mapping[str, Tensor]) -> nn.Module:
    """Build a registered task's untrained network, without reading its data.

    Args:
        name: A key of `TASKS`.
        weights: A state dict of the network, which gives the number of classes or words.

    Raises:
        UserError: The task is unknown, or the weights are those of another network.
    """
    if name not in TASKS:
        raise make_unknown_name_error("task", name, TASKS, listing=f"tasks: {', '.join(TASKS)}")
    module = importlib.import_module(f"mlscale.supervised.tasks.{TASKS[name].module}")
    try:
        return cast("nn.Module", module.build_network(name, weights))
    except (KeyError, ValueError):
        raise UserError(f"the weights are not those of task {name}") from None


def load_task(config: TaskOptions, *, lazy: bool = False) -> TrainingTask:
    """Load and validate the task of a configuration: built in, custom, or `--model` on `--data`.

    With `lazy`, the weights of `--model` stay on disk, and cannot be trained until
    `materialize_part` has loaded them.

    Raises:
        UserError: The task is unknown or invalid, or its data is unavailable.
    """
    task = _load_task(config, lazy=lazy)
    directory = getattr(config, "continue_from", None)
    if directory is None:
        return task
    from mlscale.supervised.tasks.continuation import is_test_set_unseen

    if is_test_set_unseen(config, task, directory):
        return task
    return replace(task, reports_test_scores=False)


def _load_task(config: TaskOptions, *, lazy: bool) -> TrainingTask:
    if not needs_validation(config):
        return _load_examples(config, config.max_train_samples, lazy=lazy)
    from mlscale.supervised.tasks.validation_split import hold_out_validation

    # `--max-train-samples` counts the examples that remain. `--model` reads only what it needs.
    max_loaded = None
    if config.model is not None and config.max_train_samples is not None:
        max_loaded = math.ceil(LOADED_EXAMPLES_FACTOR * config.max_train_samples)
    task = _load_examples(config, max_loaded, lazy=lazy)
    if not task.reports_test_scores:
        raise UserError(
            "the test text is repeated throughout the training text, so no scores can be compared",
            "remove the repetitions, or hold out other text",
        )
    return hold_out_validation(task, config.max_train_samples, getattr(config, "seed", 0))


def _load_examples(
    config: TaskOptions, max_train_samples: int | None, *, lazy: bool
) -> TrainingTask:
    settings: Any = (
        config  # The subclass declares `task`, `data_dir`, `max_train_samples` and `seed`.
    )
    name = settings.task
    subset = {"max_train_samples": max_train_samples, "seed": settings.seed}
    if config.model is not None:
        from mlscale.supervised.tasks.pretrained.load import load_pretrained_task

        task = load_pretrained_task(config, lazy=lazy, **subset)
        track_digest(f"the data of task {task.name}", task.source.sha256)
    elif is_custom_task(name):
        from mlscale.supervised.tasks.custom import load_custom_task
        from mlscale.supervised.tasks.example_digest import ExampleDigest, track_examples

        task = load_custom_task(name, **subset)
        digest = ExampleDigest(task.source.sha256, task.has_random_examples)
        track_examples(f"the data of task {task.name}", digest)
    else:
        return make_task(name, data_dir=settings.data_dir, **subset)
    examples_per_pass = getattr(settings, "micro_batch_size", None) or settings.batch_size
    return replace(
        task,
        max_eval_batch_size=EVAL_BATCH_SIZE_MULTIPLIER * examples_per_pass,
        reload=functools.partial(_load_task, config, lazy=lazy),
    )


def apply_task_lr[ConfigT: TaskOptions](config: ConfigT, task: TrainingTask) -> ConfigT:
    """Replace default learning rates with the task's, if it has one.

    A grid of learning rates is rescaled so that its median is the task's learning rate.
    """
    if not config.use_task_lr or task.lr is None:
        return config
    changes: dict[str, Any] = {"lr": task.lr}
    if lrs := getattr(config, "lrs", ()):
        scale = task.lr / statistics.median_low(lrs)
        changes = {"lrs": tuple(float(f"{lr * scale:.6g}") for lr in lrs)}
    return replace(config, use_task_lr=False, **changes)
