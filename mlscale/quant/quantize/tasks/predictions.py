"""Tasks that score one forward pass per example: accuracy, correlation and perplexity.

Shape letters: N examples, or positions of one.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NamedTuple, Protocol

import numpy as np
import torch
from numpy.typing import NDArray

from mlscale.core.errors import UserError
from mlscale.quant.analysis.forward import ForwardOutput
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.analysis.output_error import compute_example_nll
from mlscale.quant.calibration.examples import CalibrationBatch
from mlscale.quant.quantize.rows import TaskKind, TaskTable
from mlscale.quant.quantize.tasks import changes
from mlscale.quant.quantize.tasks.base import EvalTask, TaskModel
from mlscale.quant.quantize.tasks.decisions import Classes, Decision
from mlscale.quant.quantize.tasks.examples import CHUNK_EXAMPLES, TaskExample, iter_batches
from mlscale.quant.quantize.tasks.spool import Spool

if TYPE_CHECKING:

    class Examples(Protocol):
        """Examples that can be read more than once."""

        def __len__(self) -> int: ...

        def __iter__(self) -> Iterator[TaskExample]: ...


Objective = Literal["language modeling", "regression"] | Classes


class ExampleScores(NamedTuple):
    """The scores of the original model.

    Attributes:
        sums_N: (N,) each example's summed NLL or predicted score. Empty for a classifier.
        decisions: The predictions of a classifier.
        outputs: The kind and the values of each batch's output, except for a language model.
    """

    sums_N: NDArray[np.float64]
    decisions: Spool[Decision]
    outputs: Spool[tuple[Any, NDArray[np.float32]]]


class PredictionTask(EvalTask[ExampleScores]):
    """Scores the outputs of a model against labels or target tokens.

    Args:
        examples: The inputs with their labels.
        objective: What the model predicts.
        source: See `EvalTask`.
        notes: See `EvalTask`.
        batch_tokens: See `EvalTask`.
    """

    kind: ClassVar[TaskKind] = "texts"
    chunk_size: ClassVar[int] = CHUNK_EXAMPLES

    def __init__(
        self,
        examples: Examples,
        objective: Objective,
        source: dict[str, Any],
        notes: Sequence[str],
        batch_tokens: int = 0,
    ) -> None:
        super().__init__(source, notes, batch_tokens)
        self.examples = examples
        self.objective = objective

    def measure(self, original: TaskModel) -> ExampleScores:
        """Score each example, and keep the outputs on disk."""
        outputs = Spool[tuple[Any, "NDArray[np.float32]"]]()

        def keep(_: CalibrationBatch, output: ForwardOutput) -> None:
            outputs.append((output.kind, output.values.cpu().numpy()))

        sums_N, counts_N, decisions = self._score(original, keep)
        has_targets = counts_N.any() or any(decision.expected for decision in decisions)
        if self.objective != "regression" and not has_targets:
            raise UserError(
                f"{self.source['origin']} has no token to predict", "provide longer texts"
            )
        return ExampleScores(sums_N, decisions, outputs)

    def compare(self, before: ExampleScores, quantized: TaskModel) -> TaskTable:
        """Return the change of the metric and, except for a language model, the outputs' error."""
        references = iter(before.outputs)
        first = next(iter(before.outputs), None)
        comparison = ModelComparison(first[0]) if first else None

        def compare_output(batch: CalibrationBatch, output: ForwardOutput) -> None:
            if comparison is not None:
                kind, values = next(references)
                reference = ForwardOutput(kind, torch.tensor(values).to(output.values.device))
                comparison.add(batch, reference, output)

        sums_N, counts_N, decisions = self._score(quantized, compare_output)
        if isinstance(self.objective, Classes):
            rows = self.objective.compare(before.decisions, decisions)
            self.changed_examples = self.objective.list_changed(before.decisions, decisions)
        elif self.objective == "regression":
            rows = [changes.compare_correlations(before.sums_N, sums_N, labels_N=counts_N)]
        else:
            rows = [changes.compare_perplexities(before.sums_N, sums_N, counts_N)]
        return self.make_table(rows, comparison.row() if comparison else None)

    @torch.inference_mode()
    def _score(
        self, model: TaskModel, on_output: Callable[[CalibrationBatch, ForwardOutput], None]
    ) -> tuple[NDArray[np.float64], NDArray[np.float64], Spool[Decision]]:
        """Return the summed NLLs and token counts, or the scores and labels, or the decisions."""
        sums = array("d")
        counts = array("d")
        decisions = Spool[Decision]()
        # Batches reorder the examples, and keep only their labels.
        numbered = (
            example._replace(label=(number, example.texts, example.label))
            for number, example in enumerate(self.examples)
        )
        model.on_progress(0, len(self.examples), "examples")
        for batch, labels in iter_batches(numbered, self.chunk_size):
            output = model.forward(batch.inputs)
            if output.kind != "words":
                on_output(batch, output)
            for row, (number, texts, label) in enumerate(labels):
                if isinstance(self.objective, Classes):
                    values = self.objective.decide(output.get_example(row), label)
                    decisions.append(Decision(number, texts, *values))
                elif self.objective == "regression":
                    sums.append(float(output.get_example(row).double().sum()))
                    counts.append(label)
                else:
                    nll_N = compute_example_nll(output.get_example(row), batch, row)
                    sums.append(float(nll_N.double().sum()))
                    counts.append(len(nll_N))
            del output  # before the next batch runs
            model.on_progress(len(sums) + len(decisions), len(self.examples), "examples")
        return np.array(sums), np.array(counts), decisions
