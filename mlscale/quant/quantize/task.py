"""Whether a quantized model still does its job: on texts with labels, or on texts alone.

Both models are tried on the same rows, so that the interval is of the paired difference.

Shape letters: N positions.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.data.source import Source, hash_texts
from mlscale.core.data.tables import open_table
from mlscale.core.errors import UserError, nearest
from mlscale.core.intervals import paired_accuracy_interval
from mlscale.core.results import Metric
from mlscale.quant.analysis.damage import nll_of
from mlscale.quant.calibration.answers import gives_answers
from mlscale.quant.calibration.examples import Examples
from mlscale.quant.calibration.pairs import ANSWERED, pairs_of
from mlscale.quant.calibration.sequences import of_ids
from mlscale.quant.calibration.text import TEXTS
from mlscale.quant.loading.checkpoint import takes_text
from mlscale.quant.metrics.outputs import perplexity_change

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from torch import Tensor

    from mlscale.quant.analysis.forward import Output
    from mlscale.quant.calibration.examples import Inputs
    from mlscale.quant.loading.checkpoint import Checkpoint

LABELS = ("label", "labels", "class", "category", "target", "sentiment", "intent")
MOST_ROWS = 100_000
"""Of a table of texts and answers."""
TOGETHER = 2048
"""Tokens that are run together."""


@dataclass(frozen=True, slots=True)
class Task:
    """Texts, and the classes that a model should find.

    Args:
        examples: The texts.
        labels: The number of each one's class; None to measure the perplexity of the texts.
    """

    examples: Examples
    labels: tuple[int, ...] | None


def read_task(path: Path, checkpoint: Checkpoint, length: int) -> Task:
    """Return what a table asks of a model.

    Args:
        path: A table with a column of texts, for classifiers one of labels, and for models that
            answer one of answers.
        checkpoint: With a model of texts and its tokenizer.
        length: Tokens of a text, at most.

    Raises:
        UserError: The model takes no texts, the table has none, or a label that the model has not.
    """
    model: Any = checkpoint.model
    if not takes_text(model) or checkpoint.tokenizer is None:
        raise UserError(f"--task {path} has texts, and {checkpoint.path} cannot read any")
    if gives_answers(model):
        pairs = pairs_of(str(path), checkpoint, length, MOST_ROWS)
        if pairs is None:
            raise UserError(
                f"{path} has no texts with answers, which a {type(model).__name__} is to give",
                f"give a table with columns like {TEXTS[0]} and {ANSWERED[1]}",
            )
        return Task(pairs, None)
    classes = _classes(model)
    with open_table(path, known=(*TEXTS, *LABELS)) as table:
        places = table.places({"text": TEXTS, "label": LABELS})
        if "text" not in places:
            raise table.error("no column of texts", f"call it {TEXTS[0]}")
        if classes and "label" not in places:
            raise table.error(f"no column of labels for a {type(model).__name__}", "call it label")
        texts, labels = [], []
        for line, row in table.rows():
            if text := row[places["text"]]:
                texts.append(str(text))
                if classes:
                    with table.errors_at(line):
                        labels.append(_number(row[places["label"]], classes))
        if not texts:
            raise table.error("no text in it", "give a row for each text")
    ids = checkpoint.tokenizer(texts, truncation=True, max_length=length)["input_ids"]
    source = Source(
        name=path.name,
        origin=str(path),
        version="",
        licence="",
        sha256=hash_texts(texts),
        hashed="the texts, line by line",
    )
    inputs = of_ids(torch.tensor(one) for one in ids)
    examples = Examples(inputs=inputs, source=source, kind="text")
    return Task(examples, tuple(labels) if classes else None)


def _classes(model: Any) -> dict[str, int]:
    """Return the numbers of a classifier's classes by their names, {} of other models."""
    if not type(model).__name__.endswith("ForSequenceClassification"):
        return {}
    return {str(name).casefold(): number for number, name in model.config.id2label.items()}


def _number(label: Any, classes: dict[str, int]) -> int:
    """Return the number of a class that a table names, or has the number of.

    Raises:
        UserError: The model has no such class.
    """
    text = str(label).strip().casefold()
    if text in classes:
        return classes[text]
    if text.removesuffix(".0").isdigit() and int(float(text)) in classes.values():
        return int(float(text))
    close = nearest(text, classes)
    raise UserError(
        f"the model has no class {str(label)[:40]!r}",
        f"did you mean {close!r}?" if close else f"it has {', '.join(list(classes)[:8])}",
    )


class Trial:
    """Tries a model on a task before and after it is quantized.

    Args:
        task: The task.
        forward: Runs the model, which changes between the two times.
    """

    def __init__(self, task: Task, forward: Callable[[Inputs], Output]) -> None:
        self._task, self._forward = task, forward
        self._before = self._scores()

    def row(self) -> dict[str, Any]:
        """Return what the model does now beside what it did."""
        after = self._scores()
        num = len(after)
        if self._task.labels is None:
            change = perplexity_change(self._before, after)
            before, now = (
                float(torch.cat(one).double().mean().exp()) for one in (self._before, after)
            )
            measured, value, ci95 = "perplexity", change.value, change.ci95
        else:
            changes_N = torch.cat(after) - torch.cat(self._before)
            num_gained, num_lost = int((changes_N > 0).sum()), int((changes_N < 0).sum())
            before, now = (float(torch.cat(one).mean()) for one in (self._before, after))
            measured, value = "accuracy", now - before
            ci95 = paired_accuracy_interval(num_gained, num_lost, num)
        source = self._task.examples.source.to_json()
        return {
            "measured": measured,
            "before": before,
            "after": now,
            "change": value,
            "ci95": ci95,
            "texts": num,
            "source": source,
        }

    @torch.inference_mode()
    def _scores(self) -> list[Tensor]:
        """Return for each text whether its class was found (1,), or the nats of its words (N,)."""
        scores: dict[int, Tensor] = {}
        for batch in self._task.examples.batches(TOGETHER):
            values = self._forward(batch.inputs).values
            for place, number in enumerate(batch.numbers):
                if self._task.labels is None:
                    scores[number] = nll_of(values[place], batch, place)
                else:
                    is_right = int(values[place].argmax()) == self._task.labels[number]
                    scores[number] = torch.tensor([float(is_right)])
        return [scores[number] for number in range(len(scores))]


def metrics_of(row: dict[str, Any]) -> dict[str, Metric]:
    """Return the headline numbers of a trial."""
    name, num = row["measured"], row["texts"]
    unit = "relative" if name == "perplexity" else "share of texts"
    return {
        f"task_{name}": Metric(row["after"], "" if name == "perplexity" else unit, num),
        f"task_{name}_change": Metric(row["change"], unit, num, row["ci95"]),
    }
