"""The test metrics of a custom task: their names, and their values over a dataset."""

from __future__ import annotations

import copy
import re
from collections.abc import MutableMapping
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.core.tasks.batch import describe_shapes, list_tensors
from mlscale.core.tasks.objective import upcast
from mlscale.core.user_code import translate_user_errors

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from mlscale.core.tasks.batch import Batch

MAX_STORED_OUTPUTS = 1 << 26
"""Maximum number of output values that are kept to compute metrics over the whole test set."""
RESERVED_METRIC_NAMES = frozenset(
    """
    activation_blowup activation_rms batch branch branch_samples busy bytes_sent contender cosine
    disagreement epoch gini local_accuracy local_accuracy_max local_accuracy_min loss lr lr_factor
    mean_batch megabytes_sent method neighbours noise_scale order outcome parts rank replicas
    samples seconds seed sent_bytes_per_step squared_gradient status step steps strategy test_loss
    time_1 time_64 time_8 trace train_loss waited_s why
    """.split()  # noqa: SIM905
)
"""Keys of the studies' own records."""


def check_metric_names(names: Iterable[object]) -> None:
    """Reject metric names that are not simple keys or that the studies use themselves."""
    for name in names:
        if not isinstance(name, str) or not re.fullmatch(r"[^\W\d][\w@-]{0,39}", name):
            raise UserError(
                f"invalid name in Task.metrics: {name!r}",
                "use up to 40 letters, digits, underscores and hyphens, starting with a letter",
            )
        if name in RESERVED_METRIC_NAMES:
            raise UserError(
                f"the name {name!r} in Task.metrics is reserved", f"rename it, e.g. to my_{name}"
            )


def convert_metric_value(name: str, value: Any) -> float:
    """Convert a metric's return value to a float, or raise `UserError`."""
    try:
        return float(value)
    except (TypeError, ValueError, RuntimeError):
        raise UserError(
            f"Task.metrics[{name!r}] must return one number, got {describe_shapes(value)}"
        ) from None


class MetricAccumulator:
    """Computes one model's metrics over a dataset.

    Metrics such as F1 are not means over batches, so they are computed once, on the concatenated
    outputs. If those are too large or differ in shape, as for language models, the metrics are
    computed per batch and averaged by the number of targets.

    Args:
        metrics: Functions of outputs and targets, by name.
        max_stored: Maximum number of output values to keep.
    """

    def __init__(
        self, metrics: Mapping[str, Callable[[Any, Any], Any]], max_stored: int = MAX_STORED_OUTPUTS
    ) -> None:
        self._metrics, self._capacity = metrics, max_stored
        self._stored: list[tuple[Any, Any, int]] = []
        self._sums, self._num_targets = dict.fromkeys(metrics, 0.0), 0

    def update(self, outputs: Any, batch: Batch) -> None:
        """Add the model's outputs for one batch."""
        if not self._metrics or not batch.num_targets:
            return
        outputs, targets = _copy_to_host(outputs), _copy_to_host(batch.targets)
        self._stored.append((outputs, targets, batch.num_targets))
        self._capacity -= sum(tensor.numel() for tensor in list_tensors(outputs))
        if self._capacity < 0:
            self._average_stored()

    def compute(self) -> dict[str, float]:
        """Return the metrics over all batches."""
        if not self._stored and not self._num_targets:
            return {}
        if not self._num_targets:
            try:
                outputs, targets = _concatenate([stored[:2] for stored in self._stored])
            except RuntimeError:
                pass  # the batches are padded to different lengths
            else:
                return self._evaluate(outputs, targets)
        self._average_stored()
        return {name: total / self._num_targets for name, total in self._sums.items()}

    def _average_stored(self) -> None:
        for outputs, targets, num_targets in self._stored:
            for name, value in self._evaluate(outputs, targets).items():
                self._sums[name] += value * num_targets
            self._num_targets += num_targets
        self._stored.clear()

    def _evaluate(self, outputs: Any, targets: Any) -> dict[str, float]:
        values = {}
        for name, function in self._metrics.items():
            with translate_user_errors(f"Task.metrics[{name!r}]"):
                values[name] = convert_metric_value(name, function(outputs, targets))
        return values


def _copy_to_host(value: Any) -> Any:
    """Copy tensors to the CPU in full precision, and drop a Transformers key-value cache."""
    if isinstance(value, MutableMapping):
        copied = copy.copy(value)
        for key, item in value.items():
            copied[key] = () if key == "past_key_values" else _copy_to_host(item)
        return copied
    if isinstance(value, tuple | list):
        return _rebuild_sequence(value, [_copy_to_host(item) for item in value])
    return upcast(value).cpu() if isinstance(value, Tensor) else value


def _concatenate(values: list[Any]) -> Any:
    """Concatenate equally nested batches of tensors along their first dimension."""
    first = values[0]
    if isinstance(first, Tensor):
        return torch.cat(values) if first.ndim else torch.stack(values).float().mean()
    if isinstance(first, MutableMapping):
        merged = copy.copy(first)
        for key in list(first):
            merged[key] = _concatenate([value[key] for value in values])
        return merged
    if isinstance(first, list) and not list_tensors(first):
        return [item for value in values for item in value]
    if isinstance(first, tuple | list) and len({len(value) for value in values}) == 1:
        columns = zip(*values, strict=True)
        return _rebuild_sequence(first, [_concatenate(list(column)) for column in columns])
    if first is not None and len(values) > 1:
        raise RuntimeError(f"cannot concatenate values of type {type(first).__name__}")
    return first


def _rebuild_sequence(original: Any, items: list[Any]) -> Any:
    return type(original)(*items) if hasattr(original, "_fields") else type(original)(items)
