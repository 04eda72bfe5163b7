"""The task interface that `decentral`, `batch` and `interlock` train on.

Shape letters: N examples; B batch size; C classes or vocabulary size.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.optim import Optimizer

from mlscale.core.data.holdout import SplitKeys
from mlscale.core.data.source import DataSource
from mlscale.core.errors import UserError
from mlscale.core.inputs.file_filter import pause_file_tracking
from mlscale.core.seeding import derive_seed, make_rng, seed_global_rngs
from mlscale.supervised.tasks.batch import Batch
from mlscale.supervised.tasks.objective import Objective, upcast
from mlscale.supervised.tasks.pretrained.causal_loss import ChunkedLoss
from mlscale.supervised.tasks.user_optimizer import build_user_optimizer

if TYPE_CHECKING:
    Augment = Callable[[Tensor, *tuple[torch.Generator, ...]], Tensor]
    """Randomly augments inputs (*leading, ...), independently per example, preserving targets.
    Several generators each augment an equal part, as if it were a batch of its own."""
    Build = Callable[[], nn.Module]
    """Builds a model on the CPU, initializing its weights from torch's global CPU generator."""
    Derive = Callable[[float], dict[str, float]]
    """Computes named metrics, such as perplexity, from a mean loss."""

Split = Literal["train", "test"]

MAX_EVAL_BATCH_SIZE = 500

PRETRAINED_DIR = "model"
"""Holds a Transformers model, whose `config.json` would otherwise replace that of the run."""


class ModelLoader(Protocol):
    """Loads the weights of a pretrained model on demand. `CausalModels` implements it."""

    checkpoint: Any
    options: Any
    max_length: int
    notes: list[str]

    @property
    def shares_weights(self) -> bool:
        """Whether the models on one device can share a frozen base."""

    @property
    def skeleton(self) -> nn.Module:
        """The model on the meta device."""

    @property
    def chunked_loss(self) -> ChunkedLoss | None:
        """The chunked loss that equals the model's own, once one has been found."""

    def export_loss_check(self) -> dict[str, Any] | None:
        """Return the chunked loss as JSON, for `restore_loss_check` in another process."""

    def restore_loss_check(self, exported: Mapping[str, Any] | None) -> None:
        """Skip the check, because another process has found the loss to be a cross-entropy."""

    def build(self, device: str = "cpu", *, share: bool = False) -> nn.Module:
        """Build a model on a device, with the shared base if `share` is true."""

    def check_device(self, device: str) -> None:
        """Raise `UserError` if the model is quantized, and bitsandbytes cannot use the device."""

    def load_shared_base(self, device: str) -> Any:
        """Return the frozen base on a device, loading it on the first call."""

    def make_probe_batch(self) -> Batch:
        """Return a batch of a few tokens, for checks."""


class IndexedDataset(Protocol):
    """A dataset whose examples are fetched in batches by index."""

    @property
    def labels(self) -> NDArray[np.int64] | None:
        """(N,) labels for non-IID partitioning (the class, or a text's file), or None."""

    def __len__(self) -> int:
        """Return the number of examples."""

    def take(self, index: NDArray[np.int64]) -> tuple[Any, Any]:
        """Fetch the inputs and targets of the examples at `index` (B,), on the CPU."""


def no_augmentation(x_B: Tensor, *rngs: torch.Generator) -> Tensor:
    """Return the inputs unchanged, without consuming random numbers."""
    return x_B


def no_derived_metrics(mean_loss: float) -> dict[str, float]:
    """Return an empty dict, for tasks that derive no metrics from the loss."""
    return {}


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class TrainingTask:
    """A built-in or custom task, in the form that the studies train on.

    Args:
        name: Task name, as passed to `--task`.
        train: Training split.
        test: Test split.
        validation: The examples on which a sweep makes its choices. See `hold_out_validation`.
        list_split_keys: For `--model`, describes the whole training set for `assign_splits`.
        num_classes: Number of classes, vocabulary size, or number of regression outputs (C).
        source: Provenance of the data.
        build: Model factory. Callers should use `make_model`, which seeds it.
        vmap_safe: Whether `torch.func.vmap` can vectorize the model over replicas. This excludes
            batch norm, which updates running statistics, and operations without a batching rule.
        augment: Random data augmentation for training inputs.
        derived: Computes additional metrics from the mean loss, e.g. bits per byte.
        objective: Computes the loss.
        metrics: The user's test metrics: functions of outputs and targets, or stateful objects.
        optimizer: The user's optimizer factory. Callers should use `make_optimizer`.
        lr: The default learning rate, if the user's optimizer or the kind of model determines it.
        layers: Maps a model to its sequential layers, for pipelines.
        head: Builds an auxiliary head from an example of a pipeline stage's output.
        processor: The tokenizer or image processor that is saved with a Transformers model.
        is_custom: Whether the datasets are the user's, which may use the global generators.
        may_be_pretrained: Whether the model starts from a checkpoint, or from the user's code,
            which can load one in any way.
        preprocessing: The constants of a built-in task's preprocessing that depend on its data.
        has_slow_dataset: Whether loading a batch may take long enough to need worker processes.
        has_random_transforms: Whether a built-in dataset uses the global generators.
        has_random_examples: Whether this process has seen a custom dataset use other generators.
        outputs_per_example: Number of logits per example. Default: C per target.
        max_eval_batch_size: Maximum batch size for evaluation.
        test_digest: Hash of the test examples alone, or "" for a custom task or fixed data.
        test_selection: For `--model`, how the test examples are taken from the data files.
        reports_test_scores: False if `train` repeats `test`, or if the initial weights may have
            been trained on it.
        notes: Remarks on the task for the user.
        reload: Picklable function that loads the task again in another process.
        causal_models: For a causal language model of `--model`, loads the weights on demand.
        export: For `--model`, the `PretrainedExport` that saves a language model, or the
            `ClassifierExport` that saves a classifier's adapter.
    """

    name: str
    train: IndexedDataset
    test: IndexedDataset
    validation: IndexedDataset | None = None
    list_split_keys: Callable[[], SplitKeys] | None = None
    num_classes: int
    source: DataSource
    build: Build
    vmap_safe: bool
    augment: Augment = no_augmentation
    derived: Derive = no_derived_metrics
    objective: Objective = field(default_factory=Objective)
    metrics: Mapping[str, Any] = field(default_factory=dict)
    optimizer: Callable[[list[Any]], Optimizer] | None = None
    lr: float | None = None
    layers: Callable[[Any], Sequence[nn.Module]] | None = None
    head: Callable[[Tensor], nn.Module] | None = None
    processor: Any = None
    is_custom: bool = False
    may_be_pretrained: bool = False
    preprocessing: Mapping[str, Any] = field(default_factory=dict)
    has_slow_dataset: bool = False
    has_random_transforms: bool = False
    has_random_examples: bool = False
    outputs_per_example: int | None = None
    max_eval_batch_size: int = MAX_EVAL_BATCH_SIZE
    test_digest: str = ""
    test_selection: str | None = None
    reports_test_scores: bool = True
    notes: tuple[str, ...] = ()
    reload: Callable[[], TrainingTask] | None = None
    causal_models: ModelLoader | None = None
    export: Any = None

    @property
    def has_accuracy(self) -> bool:
        """Whether evaluation reports `accuracy`. Otherwise models are compared by `test_loss`."""
        return self.objective.labels is not None or "accuracy" in self.metrics

    @property
    def metric_names(self) -> tuple[str, ...]:
        """The keys that evaluation returns: `test_loss`, `accuracy` if any, and the user's."""
        accuracy = ["accuracy"] if self.has_accuracy else []
        return tuple(dict.fromkeys(["test_loss", *accuracy, *self.metrics]))

    @property
    def loss_unit(self) -> str:
        """The unit of the loss in results: nats for cross-entropy."""
        return "nats" if self.objective.is_cross_entropy else "task loss"

    @property
    def has_output_loss(self) -> bool:
        """Whether `loss` can compute the task's loss from the logits only, as pipelines must."""
        return self.objective.has_logits_loss

    @property
    def shares_frozen_weights(self) -> bool:
        """Whether the models that `make_model` builds on one device share a frozen base."""
        return self.causal_models is not None and self.causal_models.shares_weights

    def make_model(self, seed: int, device: str | None = None) -> nn.Module:
        """Build a model with weights initialized from `seed`, leaving the global RNGs unchanged.

        Args:
            seed: The seed of the initial weights.
            device: The device on which the model stays. Its frozen weights must not be modified.
                Default: a model on the CPU that shares nothing.
        """
        with seed_global_rngs(derive_seed(seed, "model", bits=63)):
            if device is None:
                return self.build()
            if self.causal_models is not None:
                return self.causal_models.build(device, share=True)
            return self.build().to(device)

    def make_skeleton(self, seed: int) -> nn.Module:
        """Return a model whose parameters have the right shapes, but may be on the meta device."""
        return self.causal_models.skeleton if self.causal_models else self.make_model(seed)

    def make_optimizer(self, params: Iterable[Tensor], lr: float | None = None) -> Optimizer | None:
        """Build the user's optimizer, or return None if the task has none.

        Args:
            params: The trainable parameters.
            lr: The learning rate of the first parameter group. Default: the user's.

        Raises:
            UserError: The factory raises, or its result is not a supported optimizer.
        """
        if self.optimizer is None:
            return None
        return build_user_optimizer(self.optimizer, list(params), lr)

    def get_batch(self, indices: NDArray[np.int64], seed: int = 0, split: Split = "train") -> Batch:
        """Load a batch on the CPU. It depends only on the arguments.

        Args:
            indices: (B,) example indices.
            seed: Seed for the random transforms and the collate function of a custom dataset.
            split: The dataset to load from.

        Raises:
            UserError: An example cannot be read.
        """
        dataset = self.train if split == "train" else self.test
        size = len(indices)
        if not self.is_custom and not self.has_random_transforms:
            inputs, targets = dataset.take(indices)
            return Batch(inputs, targets, size, targets.numel())
        # Fingerprinting every file that a dataset opens would double the cost of reading it.
        with seed_global_rngs(seed), pause_file_tracking():
            inputs, targets = dataset.take(indices)
        return self.objective.make_batch(inputs, targets, size)

    def split_batch(self, batch: Batch, size: int) -> list[Batch]:
        """Split a batch into micro-batches of at most `size` examples."""
        parts = [batch.select(slice(start, start + size)) for start in range(0, batch.size, size)]
        return [self.objective.make_batch(part.inputs, part.targets, part.size) for part in parts]

    def augment_batch(self, batch: Batch, *rngs: torch.Generator) -> Batch:
        """Apply a built-in task's data augmentation, on the device of the batch."""
        return replace(batch, inputs=self.augment(batch.inputs, *rngs))

    def forward(self, model: Callable[..., Any], batch: Batch) -> Any:
        """Return a model's raw outputs for a batch."""
        return self.objective.forward(model, batch)

    def compute_loss(self, model: Callable[..., Any], batch: Batch) -> Tensor:
        """Run the forward pass, and return the mean loss over the batch's targets.

        If the batch has no targets, the loss and its gradients are zero.
        """
        return self.objective.compute_loss(self.forward(model, batch), batch)

    def loss(self, logits: Tensor, targets: Any) -> Tensor:
        """Return the mean loss from the logits only. It is NaN if all labels are ignored.

        Raises:
            UserError: The loss needs more of the model's outputs than its logits.
        """
        if self.objective.logits_loss is None:
            raise UserError(
                f"the loss of {self.name} cannot be computed from the model's logits only",
                "pass Task(loss=...) with a function of the logits and the targets",
            )
        return self.objective.logits_loss(upcast(logits), targets)


def sample_subset_indices(
    num_examples: int, max_examples: int | None, seed: int
) -> NDArray[np.int64]:
    """Sample at most `max_examples` sorted indices without replacement. None keeps all examples."""
    if max_examples is None or max_examples >= num_examples:
        return np.arange(num_examples)
    sampled = make_rng(seed, "max_train").choice(num_examples, max_examples, replace=False)
    return np.sort(sampled)
