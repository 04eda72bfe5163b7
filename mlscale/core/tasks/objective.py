"""The loss of a task: how a model is called, and how its outputs are compared with the targets.

Shape letters: B batch size; C classes or vocabulary size.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.core.tasks.batch import call_model, list_tensors

if TYPE_CHECKING:
    from mlscale.core.tasks.batch import Batch

IGNORE_INDEX = -100
"""The label of positions that do not contribute to the loss, as in PyTorch and Transformers."""


@dataclass(frozen=True, slots=True)
class LabelLayout:
    """The alignment of class labels with logits.

    Args:
        class_dim: The class dimension of the logits: -1, or 1 as in (B, C, height, width).
        shift: Whether position t predicts label t + 1, as in Transformers' causal language models.
        ignore_index: A label that the loss ignores.
    """

    class_dim: int = -1
    shift: bool = False
    ignore_index: int = IGNORE_INDEX

    def align(self, labels: Tensor) -> Tensor:
        """Return the label that each position of the logits predicts, or -100 for none."""
        labels = labels.long()
        if self.ignore_index != IGNORE_INDEX:
            labels = labels.masked_fill(labels == self.ignore_index, IGNORE_INDEX)
        return F.pad(labels[..., 1:], (0, 1), value=IGNORE_INDEX) if self.shift else labels

    def cross_entropy(self, logits: Tensor, labels: Tensor) -> Tensor:
        """Compute the mean cross-entropy over the labels that are not ignored, in nats."""
        logits_NC = logits.movedim(self.class_dim, -1).flatten(0, -2)
        return F.cross_entropy(logits_NC, self.align(labels).flatten())

    def count_correct(self, logits: Tensor, labels: Tensor) -> Tensor:
        """Count the correct top-1 predictions, as a scalar tensor."""
        predictions = logits.argmax(self.class_dim)
        return (predictions == self.align(labels).reshape(predictions.shape)).sum()

    def count_labels(self, labels: Tensor) -> Tensor:
        """Count the labels that are not ignored, as a scalar tensor."""
        return (self.align(labels) != IGNORE_INDEX).sum()


CLASSES_LAST = LabelLayout()


@dataclass(frozen=True, slots=True, kw_only=True)
class Objective:
    """Computes the loss of a model on a batch. The default is cross-entropy on logits.

    Args:
        label_key: The keyword argument under which the model takes the targets, if it does.
        outputs_loss: Maps raw outputs and targets to the loss. None if it equals `logits_loss`.
        logits_loss: Computes the same loss from the logits only. None if that is impossible.
        labels: The alignment of class labels, or None if the task is not classification.
        averages_labels: Whether the loss is a mean over integer labels, rather than over examples.
    """

    label_key: str | None = None
    outputs_loss: Callable[[Any, Any], Tensor] | None = None
    logits_loss: Callable[[Tensor, Any], Tensor] | None = CLASSES_LAST.cross_entropy
    labels: LabelLayout | None = CLASSES_LAST
    averages_labels: bool = True

    @property
    def is_cross_entropy(self) -> bool:
        """Whether the loss is known to be the plain cross-entropy of class labels."""
        return self.labels is not None and self.logits_loss == self.labels.cross_entropy

    def forward(self, model: Callable[..., Any], batch: Batch) -> Any:
        """Return the model's raw outputs."""
        labels = {} if self.label_key is None else {self.label_key: batch.targets}
        return call_model(model, batch.inputs, **labels)

    def compute_loss(self, outputs: Any, batch: Batch) -> Tensor:
        """Return the mean loss. Without any target, it is a zero that has zero gradients."""
        if not batch.num_targets:
            logits = get_logits(outputs)
            return (
                upcast(list_tensors(outputs)[0] if logits is None else logits).flatten()[:0].sum()
            )
        if self.outputs_loss is not None:
            return self.outputs_loss(outputs, batch.targets)
        logits = get_logits(outputs)
        assert logits is not None  # noqa: S101 - checked when the task was loaded
        assert self.logits_loss is not None  # noqa: S101
        return self.logits_loss(upcast(logits), batch.targets)

    def count_targets(self, targets: Any, size: int) -> int:
        """Return the number of terms in the mean loss of a batch of `size` examples."""
        if not self.averages_labels:
            return size
        return int((self.labels or CLASSES_LAST).count_labels(targets))


def upcast(tensor: Tensor) -> Tensor:
    """Convert a half-precision tensor to float32. Other dtypes are unchanged."""
    return tensor.float() if tensor.dtype in (torch.float16, torch.bfloat16) else tensor


def get_logits(outputs: Any) -> Tensor | None:
    """Return the predictions among a model's outputs, or None if they cannot be identified."""
    if isinstance(outputs, Tensor):
        return outputs if outputs.ndim else None
    logits = _get_field(outputs, "logits")
    if isinstance(logits, Tensor):
        return logits
    candidates = [tensor for tensor in list_tensors(outputs) if tensor.ndim]
    is_identified = len(candidates) == 1 or (candidates and isinstance(outputs, tuple | list))
    return candidates[0] if is_identified else None


def get_model_loss(outputs: Any) -> Tensor | None:
    """Return the loss among a model's outputs, or None if it did not compute one."""
    loss = _get_field(outputs, "loss")
    if isinstance(loss, Tensor):
        return loss
    if isinstance(outputs, Mapping):
        return None
    scalars = [tensor for tensor in list_tensors(outputs) if not tensor.ndim]
    return scalars[0] if len(scalars) == 1 else None


def _get_field(outputs: Any, name: str) -> Any:
    return outputs.get(name) if isinstance(outputs, Mapping) else getattr(outputs, name, None)
