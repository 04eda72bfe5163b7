"""Compare a model before and after quantization, on held-out examples and on the user's task."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import torch

from mlscale.quant.analysis.output_error import make_output_comparison
from mlscale.quant.quantize.degradation import compute_logit_error, find_severe_degradation
from mlscale.quant.quantize.task import TaskEvaluator

if TYPE_CHECKING:
    from mlscale.quant.analysis.prober import Prober
    from mlscale.quant.analysis.rows import OutputMetrics
    from mlscale.quant.calibration.examples import CalibrationData
    from mlscale.quant.quantize.rows import TaskMetricRow
    from mlscale.quant.quantize.task_tables import EvalTask


class Comparison(NamedTuple):
    """The effect of quantization.

    Attributes:
        model_row: Metrics on the held-out examples; None without any.
        task_row: Metrics on `--task`; None without a task.
        degradation: Findings of severe degradation.
    """

    model_row: OutputMetrics | None
    task_row: TaskMetricRow | None
    degradation: list[str]


class Evaluator:
    """Runs the unquantized model on construction, and the quantized model in `compare`.

    Args:
        prober: Holds the model and the calibration data.
        held_out: The evaluation examples, possibly none.
        task: The user's task, if any.
        batch_tokens: Maximum number of tokens per batch.

    Attributes:
        batches: The held-out batches.
        sample: The held-out examples, or one calibration example, which still reveals severe
            degradation.
        reference_outputs: Outputs of the unquantized model on the batches of `sample`.
    """

    def __init__(
        self, prober: Prober, held_out: CalibrationData, task: EvalTask | None, batch_tokens: int
    ) -> None:
        self._prober = prober
        self.batches = list(held_out.batches(batch_tokens))
        self.sample = held_out if self.batches else prober.examples.split(1)[0]
        self._sample_batches = self.batches or list(self.sample.batches(batch_tokens))
        with torch.inference_mode():
            self.reference_outputs = [prober.forward(item.inputs) for item in self._sample_batches]
        self._task = TaskEvaluator(task, prober.forward) if task else None

    def compare(self) -> Comparison:
        """Evaluate the quantized model, and free the outputs of the unquantized one."""
        comparison, logit_error = make_output_comparison(self._prober.kind), None
        with torch.inference_mode():
            for index, batch in enumerate(self._sample_batches):
                before = self.reference_outputs.pop(0)
                after = self._prober.lazy_logits_forward(batch.inputs)
                comparison.add(batch, before, after)
                if index == 0:
                    logit_error = compute_logit_error(after, before)
        row, task_row = comparison.row(), self._task.compare() if self._task else None
        degradation = find_severe_degradation(row, logit_error, task_row)
        return Comparison(row if self.batches else None, task_row, degradation)
