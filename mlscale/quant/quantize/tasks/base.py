"""The interface between a task and the models that it evaluates."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from mlscale.quant.analysis.forward import ForwardOutput
from mlscale.quant.analysis.rows import OutputMetrics
from mlscale.quant.calibration.examples import ModelInputs
from mlscale.quant.quantize.rows import TaskKind, TaskMetricRow, TaskTable
from mlscale.quant.quantize.tasks.changed_examples import ChangedExample

EVAL_BATCH_TOKENS = 2048
"""Number of tokens per forward pass during task evaluation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskModel:
    """A model to evaluate, which need not run in PyTorch.

    Args:
        module: Any callable with the module's inputs and outputs. The user's function receives it,
            and the speech and chat tasks call its `generate`.
        forward: Runs the model on a batch from any device.
        device: The device of `module`.
        dtype: Autocast dtype for calls of `module`.
        on_progress: Receives the work done, the total if it is known, and their unit.
    """

    module: Callable[..., Any]
    forward: Callable[[ModelInputs], ForwardOutput]
    device: str = "cpu"
    dtype: str = "float32"
    on_progress: Callable[[int, int | None, str], None] = lambda done, total, unit: None


class EvalTask[ScoresT](ABC):
    """Examples and a metric. Only a batch of the examples is in memory at a time.

    Attributes:
        kind: The kind of task in the result.
        source: The provenance of the examples.
        notes: Messages on how they were read. Evaluating may add some.
        batch_tokens: The number of tokens in the largest batch, if the model takes tokens.
        changed_examples: Set by `compare`, if the predictions are discrete or transcripts.
    """

    kind: ClassVar[TaskKind]

    def __init__(self, source: dict[str, Any], notes: Sequence[str], batch_tokens: int = 0) -> None:
        self.source = source
        self.notes = list(notes)
        self.batch_tokens = batch_tokens
        self.changed_examples: list[ChangedExample] | None = None

    @abstractmethod
    def measure(self, original: TaskModel) -> ScoresT:
        """Evaluate the unquantized model.

        Raises:
            UserError: An example is unreadable, or the model or the user's function fails.
        """

    @abstractmethod
    def compare(self, before: ScoresT, quantized: TaskModel) -> TaskTable:
        """Evaluate the quantized model, and pair its scores with the result of `measure`."""

    def make_table(
        self, rows: Sequence[TaskMetricRow], output_error: OutputMetrics | None = None
    ) -> TaskTable:
        """Return the `task` table of some metrics, of which the first is the main one."""
        return {
            **rows[0],
            "kind": self.kind,
            "others": list(rows[1:]),
            "source": self.source,
            "output_error": output_error,
        }
