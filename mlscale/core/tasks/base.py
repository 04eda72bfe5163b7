"""The task interface, used both by one process per rank and by simulated replicas.

Shape letters: N examples; B batch size; C classes or vocabulary size. `...` is the shape of one
example. Its target is a single class, or one token per position.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from mlscale.core.data.source import DataSource
from mlscale.core.seeding import derive_seed, make_rng

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    import numpy as np
    import torch
    from numpy.typing import NDArray
    from torch import Tensor, nn

    Augment = Callable[[Tensor, torch.Generator], Tensor]
    """Randomly augments inputs (*leading, ...), independently per example, preserving targets."""
    Build = Callable[[], nn.Module]
    """Builds a model on the CPU, initializing its weights from torch's global CPU generator."""
    Derive = Callable[[float], dict[str, float]]
    """Computes named metrics, such as perplexity, from a mean loss."""

MAX_EVAL_BATCH_SIZE = 500
MAX_EVAL_LOGITS = 1 << 25
"""Maximum number of logits per evaluation batch, which bounds memory for large vocabularies."""


class IndexedDataset(Protocol):
    """A dataset whose examples are fetched in batches by index."""

    @property
    def labels(self) -> NDArray[np.int64] | None:
        """(N,) labels for non-IID partitioning (the class, or a text's file), or None."""

    def __len__(self) -> int:
        """Return the number of examples."""

    def take(self, index: NDArray[np.int64]) -> tuple[Tensor, Tensor]:
        """Fetch the inputs and targets of the examples at `index`.

        Args:
            index: Example indices of any shape, e.g. (B,) or (num_ranks, B).

        Returns:
            float32 or int64 inputs of shape (*index.shape, ...), and int64 targets with the same
            leading dimensions. Both are on the CPU.
        """


def no_augmentation(x_B: Tensor, rng: torch.Generator) -> Tensor:
    """Return the inputs unchanged, without consuming random numbers."""
    return x_B


def no_derived_metrics(mean_loss: float) -> dict[str, float]:
    """Return an empty dict, for tasks that derive no metrics from the loss."""
    return {}


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Task:
    """A supervised training task: datasets, a model factory and a loss.

    Args:
        name: Task name, as passed to `--task`.
        train: Training split.
        test: Test split.
        num_classes: Number of classes, or the vocabulary size (C).
        source: Provenance of the data.
        build: Model factory. Callers should use `make_model`, which seeds it.
        vmap_safe: Whether `torch.func.vmap` can vectorize the model over replicas. This excludes
            batch norm, which updates running statistics, and operations without a batching rule.
        augment: Random data augmentation for training inputs.
        derived: Computes additional metrics from the mean loss, e.g. bits per byte.
    """

    name: str
    train: IndexedDataset
    test: IndexedDataset
    num_classes: int
    source: DataSource
    build: Build
    vmap_safe: bool
    augment: Augment = no_augmentation
    derived: Derive = no_derived_metrics

    def make_model(self, seed: int) -> nn.Module:
        """Build a model on the CPU with weights initialized from `seed`.

        The caller's global RNG state is left unchanged.
        """
        import torch

        with torch.random.fork_rng(devices=[]):
            # torch.manual_seed would also seed the GPUs, whose RNG state is not restored here.
            torch.default_generator.manual_seed(derive_seed(seed, "model", bits=63))
            return self.build()

    def loss(self, outputs_BC: Tensor, y_B: Tensor) -> Tensor:
        """Return the mean cross entropy over all targets, in nats.

        Args:
            outputs_BC: (B, C) or (B, positions, C) logits.
            y_B: (B,) or (B, positions) targets.
        """
        from torch.nn import functional as F

        return F.cross_entropy(outputs_BC.flatten(0, -2), y_B.flatten())

    def correct(self, outputs_BC: Tensor, y_B: Tensor) -> Tensor:
        """Count the correct top-1 predictions among the `y_B.numel()` targets, as a scalar tensor.

        Args:
            outputs_BC: (B, C) or (B, positions, C) logits.
            y_B: (B,) or (B, positions) targets.
        """
        return (outputs_BC.argmax(-1) == y_B).sum()


def sample_subset_indices(
    num_examples: int, max_examples: int | None, seed: int
) -> NDArray[np.int64]:
    """Sample at most `max_examples` sorted indices without replacement. None keeps all examples."""
    import numpy as np

    if max_examples is None or max_examples >= num_examples:
        return np.arange(num_examples)
    sampled = make_rng(seed, "max_train").choice(num_examples, max_examples, replace=False)
    return np.sort(sampled)


def evaluate_models(
    task: Task,
    examples: IndexedDataset,
    outputs: Callable[[Tensor], Iterator[Tensor]],
    num_models: int = 1,
    device: str = "cpu",
) -> tuple[list[float], list[float]]:
    """Compute the mean loss and the accuracy of several models on the same examples.

    Args:
        task: The task that defines the loss.
        examples: Evaluation data.
        outputs: Maps a batch of inputs (B, ...) to the logits of each model.
        num_models: Number of models. With 0, nothing is computed.
        device: Device to evaluate on.
    """
    import numpy as np

    losses, num_correct, num_targets = [0.0] * num_models, [0.0] * num_models, 0
    if not num_models:
        return losses, num_correct
    targets_per_example = examples.take(np.zeros(1, np.int64))[1].numel()
    batch_size = max(
        1, min(MAX_EVAL_BATCH_SIZE, MAX_EVAL_LOGITS // (task.num_classes * targets_per_example))
    )
    for start in range(0, len(examples), batch_size):
        x_B, y_B = examples.take(np.arange(start, min(start + batch_size, len(examples))))
        x_B, y_B = x_B.to(device), y_B.to(device)
        num_targets += y_B.numel()
        for model, output in enumerate(outputs(x_B)):
            losses[model] += float(task.loss(output, y_B)) * y_B.numel()
            num_correct[model] += float(task.correct(output, y_B))
    return [loss / num_targets for loss in losses], [
        correct / num_targets for correct in num_correct
    ]
