"""Evaluate a model on `--task` before and after quantization: accuracy or perplexity.

Both models see the same examples, so the confidence interval is for the paired difference.

Shape letters: N positions.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.data.source import hash_texts
from mlscale.core.data.tables import open_table
from mlscale.core.errors import UserError, find_closest_match
from mlscale.core.intervals import paired_accuracy_interval
from mlscale.core.results import Metric
from mlscale.quant.analysis.output_error import compute_example_nll
from mlscale.quant.calibration.dataset_reader import DatasetReader
from mlscale.quant.calibration.decoder_targets import is_encoder_decoder
from mlscale.quant.calibration.examples import CalibrationData
from mlscale.quant.calibration.pairs import TARGET_COLUMN_NAMES, load_text_pairs
from mlscale.quant.calibration.sequences import ids_to_inputs
from mlscale.quant.calibration.text import TEXT_COLUMN_NAMES
from mlscale.quant.loading.checkpoint import takes_text
from mlscale.quant.metrics.outputs import perplexity_change

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from torch import Tensor

    from mlscale.quant.analysis.forward import ForwardOutput
    from mlscale.quant.calibration.examples import ModelInputs
    from mlscale.quant.loading.checkpoint import Checkpoint
    from mlscale.quant.quantize.rows import TaskMetricRow

LABEL_COLUMNS = ("label", "labels", "class", "category", "target", "sentiment", "intent")
MAX_SEQ2SEQ_EXAMPLES = 100_000
"""Maximum number of rows read from a table of source and target texts."""
EVAL_BATCH_TOKENS = 2048
"""Number of tokens per forward pass during task evaluation."""


@dataclass(frozen=True, slots=True)
class EvalTask:
    """The examples and labels of an evaluation task.

    Args:
        examples: Tokenized texts.
        labels: Class index of each example, or None to measure perplexity.
    """

    examples: CalibrationData
    labels: tuple[int, ...] | None


def read_eval_task(path: Path, checkpoint: Checkpoint, length: int) -> EvalTask:
    """Read and tokenize the table that `--task` names.

    Args:
        path: Table with a text column, plus a label column for classifiers or a target column for
            sequence-to-sequence models. Of a directory, the held-out split is read.
        checkpoint: Provides the text model and its tokenizer.
        length: Maximum sequence length in tokens.

    Raises:
        UserError: The model does not take text, a column is missing, or a label is unknown.
    """
    model: Any = checkpoint.model
    if not takes_text(model) or checkpoint.tokenizer is None:
        raise UserError(
            f"--task {path} needs a text model with a tokenizer, which {checkpoint.path} does not "
            "provide"
        )
    if is_encoder_decoder(model):
        pairs = load_text_pairs(str(path), checkpoint, length, MAX_SEQ2SEQ_EXAMPLES, held_out=True)
        if pairs is None:
            raise UserError(
                f"{path} has no source and target text columns, which {type(model).__name__} needs",
                f"use a table with columns such as {TEXT_COLUMN_NAMES[0]} and "
                f"{TARGET_COLUMN_NAMES[1]}",
            )
        return EvalTask(pairs, None)
    classes = _get_label_ids(model)
    reader, texts, labels = DatasetReader(path, held_out=True), [], []
    names = {"text": TEXT_COLUMN_NAMES, **({"label": LABEL_COLUMNS} if classes else {})}
    for shard in reader.shards:
        with open_table(shard, known=(*TEXT_COLUMN_NAMES, *LABEL_COLUMNS)) as table:
            columns = table.find_columns(names)
            if "text" not in columns:
                raise table.error(
                    "no text column found", f"name the column {TEXT_COLUMN_NAMES[0]!r}"
                )
            if classes and "label" not in columns:
                raise table.error(
                    f"no label column found, which {type(model).__name__} needs",
                    "name the column 'label'",
                )
            for line, cells in reader.iter_rows(table, columns, ["text"]):
                texts.append(str(cells["text"]))
                if classes:
                    with table.errors_at(line):
                        labels.append(_parse_label(cells["label"], classes))
    if not texts:
        raise UserError(f"{path}: the text column is empty", "add one row per text")
    ids = reader.tokenize(texts, checkpoint.tokenizer, length)
    examples = CalibrationData(
        inputs=ids_to_inputs(torch.tensor(token_ids) for token_ids in ids),
        source=reader.make_source(hash_texts(texts), "the texts, line by line"),
        kind="text",
        notes=reader.list_notes(),
    )
    return EvalTask(examples, tuple(labels) if classes else None)


def _get_label_ids(model: Any) -> dict[str, int]:
    """Return a classifier's class indices by case-folded label, or {} for other models."""
    if not type(model).__name__.endswith("ForSequenceClassification"):
        return {}
    return {str(name).casefold(): index for index, name in model.config.id2label.items()}


def _parse_label(label: Any, classes: dict[str, int]) -> int:
    """Convert a label name or number from the table to a class index.

    Raises:
        UserError: The model has no such class.
    """
    text = str(label).strip().casefold()
    if text in classes:
        return classes[text]
    if text.removesuffix(".0").isdigit() and int(float(text)) in classes.values():
        return int(float(text))
    suggestion = find_closest_match(text, classes)
    raise UserError(
        f"unknown label {str(label)[:40]!r}: the model has no such class",
        f"did you mean {suggestion!r}?"
        if suggestion
        else f"the model's labels: {', '.join(list(classes)[:8])}",
    )


class TaskEvaluator:
    """Scores a model on a task at construction, and again after it is quantized in place.

    Args:
        task: Examples and labels.
        forward: Runs the model in its current state.
    """

    def __init__(self, task: EvalTask, forward: Callable[[ModelInputs], ForwardOutput]) -> None:
        self._task, self._forward = task, forward
        self._before = self._score_examples()

    def compare(self) -> TaskMetricRow:
        """Score the model again; return the metric before and after, and its change with a CI."""
        after = self._score_examples()
        num_examples = len(after)
        if self._task.labels is None:
            change = perplexity_change(self._before, after)
            before, current = (
                float(torch.cat(scores).double().mean().exp()) for scores in (self._before, after)
            )
            metric, value, ci95 = "perplexity", change.value, change.ci95
        else:
            changes_N = torch.cat(after) - torch.cat(self._before)
            num_gained, num_lost = int((changes_N > 0).sum()), int((changes_N < 0).sum())
            before, current = (float(torch.cat(scores).mean()) for scores in (self._before, after))
            metric, value = "accuracy", current - before
            ci95 = paired_accuracy_interval(num_gained, num_lost, num_examples)
        source = self._task.examples.source.to_json()
        return {
            "measured": metric,
            "before": before,
            "after": current,
            "change": value,
            "ci95": ci95,
            "texts": num_examples,
            "source": source,
        }

    @torch.inference_mode()
    def _score_examples(self) -> list[Tensor]:
        """Return each example's correctness (1,) for classifiers, or its per-token NLL (N,)."""
        scores: dict[int, Tensor] = {}
        for batch in self._task.examples.batches(EVAL_BATCH_TOKENS):
            values = self._forward(batch.inputs).values
            for row, index in enumerate(batch.numbers):
                if self._task.labels is None:
                    scores[index] = compute_example_nll(values[row], batch, row)
                else:
                    is_right = int(values[row].argmax()) == self._task.labels[index]
                    scores[index] = torch.tensor([float(is_right)])
        return [scores[index] for index in range(len(scores))]


def build_task_metrics(row: TaskMetricRow) -> dict[str, Metric]:
    """Convert a task evaluation row to result metrics."""
    name, num_examples = row["measured"], row["texts"]
    unit = "relative" if name == "perplexity" else "share of texts"
    return {
        f"task_{name}": Metric(row["after"], "" if name == "perplexity" else unit, num_examples),
        f"task_{name}_change": Metric(row["change"], unit, num_examples, row["ci95"]),
    }
