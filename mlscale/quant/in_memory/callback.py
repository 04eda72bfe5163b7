"""`OutlierMonitorCallback`, which runs an `OutlierMonitor` in the Transformers `Trainer`.

    trainer = Trainer(model, args, train_dataset=..., callbacks=[OutlierMonitorCallback()])

Callback events carry neither the batch nor a way to log: the integrations and the log history
receive a log entry before a custom callback can add to it. The callback therefore finds the
`Trainer` that calls it, takes the batch from its `training_step`, and logs through its `log`.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from transformers import Trainer, TrainerCallback

from mlscale.core.errors import UserError
from mlscale.quant.in_memory.monitor import (
    DEFAULT_INTERVAL,
    DEFAULT_MAX_EXAMPLES,
    OutlierMonitor,
    read_fixed_batches,
)
from mlscale.quant.in_memory.probe import check_counts

if TYPE_CHECKING:
    from transformers import TrainerControl, TrainerState, TrainingArguments


class OutlierMonitorCallback(TrainerCallback):
    """Logs the outlier metrics of `quant probe` every few optimizer steps of a `Trainer`.

    Each measurement is a separate entry in `trainer.state.log_history`, and is sent to the
    integrations in `report_to`, regardless of `logging_steps`.

    Args:
        every: Number of optimizer steps between measurements.
        batches: Fixed batches to measure on. Default: the first micro-batch of the step.
        max_examples: Maximum number of examples per measurement.
        per_layer: Whether to also log the metrics of every layer.

    Attributes:
        monitor: The monitor of the current or latest training run; None before the first one.

    Raises:
        UserError: An argument is invalid.

    Example:
        >>> from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments
        >>> from mlscale.quant import OutlierMonitorCallback
        >>> model = GPT2LMHeadModel(GPT2Config(n_layer=1, n_embd=16, n_head=2))
        >>> data = [{"input_ids": ids, "labels": ids} for ids in torch.randint(100, (32, 4))]
        >>> args = TrainingArguments("runs/trainer", max_steps=4, use_cpu=True)
        >>> callback = OutlierMonitorCallback(every=2)
        >>> output = Trainer(model, args, train_dataset=data, callbacks=[callback]).train()
        {...}
        >>> [metrics["step"] for metrics in callback.monitor.history]
        [2, 4]
    """

    def __init__(
        self,
        every: int = DEFAULT_INTERVAL,
        *,
        batches: Any = None,
        max_examples: int = DEFAULT_MAX_EXAMPLES,
        per_layer: bool = False,
    ) -> None:
        check_counts(every=every, max_examples=max_examples)
        self._options: dict[str, Any] = {
            "every": every,
            "batches": None if batches is None else read_fixed_batches(batches),
            "max_examples": max_examples,
            "per_layer": per_layer,
        }
        self.monitor: OutlierMonitor | None = None
        self._recorder: _BatchRecorder | None = None

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Create the monitor. It needs no saved state, because it follows the global step."""
        self._stop_recording()  # an earlier run may have ended with an exception
        self.monitor = OutlierMonitor(kwargs["model"], **self._options)
        self._recorder = _BatchRecorder(_find_calling_trainer())

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Measure and log if the step is due, before the `Trainer` saves a checkpoint."""
        if self.monitor is None or self._recorder is None:
            return
        batch, self._recorder.batch = self._recorder.batch, None
        if metrics := self.monitor.step(batch, step=state.global_step):
            should_log = control.should_log
            self._recorder.trainer.log(metrics)
            control.should_log = should_log  # logging clears it, which would drop the loss entry

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Restore the `Trainer`'s own `training_step`."""
        self._stop_recording()

    def _stop_recording(self) -> None:
        if self._recorder is not None:
            self._recorder.remove()
        self._recorder = None


class _BatchRecorder:
    """Wraps a `Trainer`'s `training_step` to keep a reference to a step's first micro-batch."""

    def __init__(self, trainer: Trainer) -> None:
        self.trainer = trainer
        self.batch: Any = None
        self._training_step = trainer.training_step
        self._was_overridden = "training_step" in vars(trainer)
        vars(trainer)["training_step"] = self

    def __call__(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        if self.batch is None:  # `compute_loss` may pop keys
            self.batch = dict(inputs) if isinstance(inputs, Mapping) else inputs
        return self._training_step(model, inputs, *args, **kwargs)

    def remove(self) -> None:
        """Restore the wrapped method."""
        if self._was_overridden:
            vars(self.trainer)["training_step"] = self._training_step
        else:
            vars(self.trainer).pop("training_step", None)


def _find_calling_trainer() -> Trainer:
    """Return the innermost `Trainer` on the call stack."""
    frame = inspect.currentframe()
    while frame is not None:
        if isinstance(trainer := frame.f_locals.get("self"), Trainer):
            return trainer
        frame = frame.f_back
    raise UserError(
        "OutlierMonitorCallback must be called by a Transformers Trainer",
        "use OutlierMonitor in other training loops",
    )
