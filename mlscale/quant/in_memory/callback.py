"""`OutlierMonitorCallback`, which runs an `OutlierMonitor` in the Transformers `Trainer`.

    trainer = Trainer(model, args, train_dataset=..., callbacks=[OutlierMonitorCallback()])

Callback events carry neither the batch nor a way to log: the integrations and the log history
receive a log entry before a custom callback can add to it. The callback therefore finds the
`Trainer` that calls it, takes the batch from its `training_step`, and logs through its `log`.
"""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

from transformers import Trainer, TrainerCallback

from mlscale.core.errors import UserError
from mlscale.quant.in_memory.batches import copy_batch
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
        upcast: Whether to measure 16-bit weights in float32.

    Attributes:
        monitor: The monitor of the current or latest training run; None before the first one.

    Raises:
        UserError: An argument is invalid.
    """

    def __init__(
        self,
        every: int = DEFAULT_INTERVAL,
        *,
        batches: Any = None,
        max_examples: int = DEFAULT_MAX_EXAMPLES,
        per_layer: bool = False,
        upcast: bool = True,
    ) -> None:
        check_counts(every=every, max_examples=max_examples)
        self._options: dict[str, Any] = {
            "every": every,
            "batches": None if batches is None else read_fixed_batches(batches),
            "max_examples": max_examples,
            "per_layer": per_layer,
            "upcast": upcast,
        }
        self.monitor: OutlierMonitor | None = None
        self._batch: Any = None

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Create the monitor. It needs no saved state, because it follows the global step."""
        self.monitor = OutlierMonitor(kwargs["model"], **self._options)

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Copy the first micro-batch of this step, if the monitor needs it."""
        if self.monitor is None or not self.monitor.needs_batch(state.global_step + 1):
            return
        trainer = _find_calling_trainer()
        attributes, training_step = vars(trainer), trainer.training_step
        was_overridden = "training_step" in attributes

        def record_batch(model: Any, inputs: Any, *arguments: Any, **keywords: Any) -> Any:
            del attributes["training_step"]
            if was_overridden:
                attributes["training_step"] = training_step
            self._batch = copy_batch(inputs)
            return training_step(model, inputs, *arguments, **keywords)

        attributes["training_step"] = record_batch

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Measure and log if the step is due, before the `Trainer` saves a checkpoint."""
        batch, self._batch = self._batch, None
        if self.monitor and (metrics := self.monitor.step(batch, step=state.global_step)):
            should_log = control.should_log
            _find_calling_trainer().log(metrics)
            control.should_log = should_log  # logging clears it, which would drop the loss entry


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
