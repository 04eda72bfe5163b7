"""Evaluate a model on `--task` before and after quantization.

Both models see the same examples, so the confidence interval is for the paired difference.

Shape letters: N positions or examples.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from mlscale.core.runs.results import Metric
from mlscale.core.statistics.intervals import paired_accuracy_interval
from mlscale.quant.analysis.output_error import compute_example_nll, make_output_comparison
from mlscale.quant.calibration.examples import IGNORE_INDEX
from mlscale.quant.metrics.outputs import mean_confidence_interval, perplexity_change

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from torch import Tensor

    from mlscale.core.statistics.intervals import ConfidenceInterval
    from mlscale.quant.analysis.forward import ForwardOutput
    from mlscale.quant.calibration.examples import CalibrationBatch, ModelInputs
    from mlscale.quant.quantize.rows import TaskMetricRow
    from mlscale.quant.quantize.task_tables import EvalTask

EVAL_BATCH_TOKENS = 2048
"""Number of tokens per forward pass during task evaluation."""
NUM_BOOTSTRAP_SAMPLES = 1000
ERROR_METRIC_UNITS = {
    "kl": "nats per position",
    "top1": "fraction of positions",
    "hidden_sqnr_db": "dB",
    "score_error": "root mean square, in units of the score",
    "box_error": "fraction of the image size",
    "variation_error": "fraction of the standard deviation between examples",
}


class TaskEvaluator:
    """Scores a model on a task at construction, and again after it is quantized in place.

    Args:
        task: Examples and labels.
        forward: Runs the model in its current state.
    """

    def __init__(self, task: EvalTask, forward: Callable[[ModelInputs], ForwardOutput]) -> None:
        self._task = task
        self._forward = forward
        self._references: list[ForwardOutput] = []
        self._before = self._score_examples(lambda _, output: self._references.append(output))

    def compare(self) -> TaskMetricRow:
        """Score the model again; return the metric before and after, and its change with a CI."""
        references = iter(self._references)
        comparison = make_output_comparison(self._references[0].kind) if self._references else None

        def compare_output(batch: CalibrationBatch, output: ForwardOutput) -> None:
            if comparison is not None:
                comparison.add(batch, next(references), output)

        after = self._score_examples(compare_output)
        before_N, after_N = torch.cat(self._before).double(), torch.cat(after).double()
        if self._task.kind == "language modeling":
            change = perplexity_change(self._before, after)
            before = float(before_N.mean().exp())
            current = float(after_N.mean().exp())
            metric = "perplexity"
            value = change.value
            ci95 = change.ci95
        elif self._task.kind == "regression":
            labels_N = torch.tensor(self._task.labels, dtype=torch.float64)
            before = _correlate(before_N, labels_N)
            current = _correlate(after_N, labels_N)
            metric = "correlation"
            value = current - before
            ci95 = _bootstrap_correlation_change(before_N, after_N, labels_N)
        else:
            before = float(before_N.mean())
            current = float(after_N.mean())
            metric = "accuracy"
            value = current - before
            ci95 = self._compute_accuracy_ci(after)
        return {
            "measured": metric,
            "before": before,
            "after": current,
            "change": value,
            "ci95": ci95,
            "texts": len(after),
            "source": self._task.examples.source.to_json(),
            "output_error": comparison.row() if comparison else None,
        }

    def _compute_accuracy_ci(self, after: list[Tensor]) -> ConfidenceInterval | None:
        changes = [new - old for old, new in zip(self._before, after, strict=True)]
        if self._task.kind != "classification":
            ci95 = mean_confidence_interval(changes)
            return ci95 and (max(ci95[0], -1.0), min(ci95[1], 1.0))
        changes_N = torch.cat(changes)
        num_gained, num_lost = int((changes_N > 0).sum()), int((changes_N < 0).sum())
        return paired_accuracy_interval(num_gained, num_lost, len(after))

    @torch.inference_mode()
    def _score_examples(
        self, on_output: Callable[[CalibrationBatch, ForwardOutput], None]
    ) -> list[Tensor]:
        """Score each example, and pass on each output other than a language model's logits."""
        scores: dict[int, Tensor] = {}
        for batch in self._task.examples.batches(EVAL_BATCH_TOKENS):
            output = self._forward(batch.inputs)
            if output.kind != "words":
                on_output(batch, output)
            for row, index in enumerate(batch.numbers):
                scores[index] = self._score_example(output.values[row], batch, row)
        return [scores[index] for index in range(len(scores))]

    def _score_example(self, logits: Tensor, batch: CalibrationBatch, row: int) -> Tensor:
        """Return the NLL of each token, the predicted score, or whether each label is right."""
        if self._task.labels is None:
            return compute_example_nll(logits, batch, row)
        logits = logits.float().cpu()
        if self._task.kind == "regression":
            return logits.flatten()
        labels_N = torch.tensor(self._task.labels[batch.numbers[row]]).reshape(-1)
        if self._task.kind == "multi-label":
            return ((logits > 0) == labels_N).float()
        return (logits.argmax(-1) == labels_N)[labels_N != IGNORE_INDEX].float()


def _correlate(scores_N: Tensor, labels_N: Tensor) -> float:
    """Return the Pearson correlation, which is 0 for constant scores."""
    return float(torch.corrcoef(torch.stack([scores_N, labels_N]))[0, 1].nan_to_num())


def _bootstrap_correlation_change(
    before_N: Tensor, after_N: Tensor, labels_N: Tensor
) -> ConfidenceInterval:
    rng = torch.Generator().manual_seed(0)
    changes = []
    for _ in range(NUM_BOOTSTRAP_SAMPLES):
        rows_N = torch.randint(len(labels_N), labels_N.shape, generator=rng)
        old, new = (_correlate(scores[rows_N], labels_N[rows_N]) for scores in (before_N, after_N))
        changes.append(new - old)
    low, high = np.quantile(changes, [0.025, 0.975])
    return float(low), float(high)


def build_error_metrics(row: Mapping[str, Any] | None, num_examples: int) -> dict[str, Metric]:
    """Convert the values of an `OutputMetrics` row that apply to the model to result metrics."""
    return {
        name: Metric(row[name], unit, num_examples)
        for name, unit in ERROR_METRIC_UNITS.items()
        if row is not None and row[name] is not None
    }


def build_task_metrics(row: TaskMetricRow) -> dict[str, Metric]:
    """Convert a task evaluation row to result metrics."""
    name = row["measured"]
    num_examples = row["texts"]
    unit = {"perplexity": "relative", "accuracy": "fraction of labels"}.get(name, "")
    errors = build_error_metrics(row["output_error"], num_examples)
    return {f"task_{key}": metric for key, metric in errors.items()} | {
        f"task_{name}": Metric(row["after"], "" if name == "perplexity" else unit, num_examples),
        f"task_{name}_change": Metric(row["change"], unit, num_examples, row["ci95"]),
    }
