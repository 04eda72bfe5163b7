"""Tasks with discrete predictions: the accuracy of classifiers, and the entity F1 of taggers.

Shape letters: N examples; T tokens; C classes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from mlscale.core.data.labeled.tags import count_spans
from mlscale.quant.calibration.examples import IGNORE_INDEX
from mlscale.quant.quantize.rows import TaskMetricRow
from mlscale.quant.quantize.tasks import changes
from mlscale.quant.quantize.tasks.changed_examples import ChangedExample
from mlscale.quant.quantize.tasks.spool import Spool

DecisionKind = Literal["classification", "multi-label", "tagging"]


class Decision(NamedTuple):
    """A model's prediction for one example, as a class, C indicators or a tag per word."""

    number: int
    inputs: Sequence[str]
    expected: list[int]
    predicted: list[int]


class Classes(NamedTuple):
    """The classes of a model.

    Attributes:
        kind: What the model predicts.
        names: The name of each class.
        span_tags: The IOBES spelling of each class, if they mark entities.
    """

    kind: DecisionKind
    names: Sequence[str]
    span_tags: Sequence[str] = ()

    def decide(self, logits_TC: Tensor, label: Any) -> tuple[list[int], list[int]]:
        """Return the expected and the predicted values of an example, without unscored tokens."""
        if self.kind == "multi-label":
            return label, (logits_TC.flatten() > 0).tolist()
        labels = label if self.kind == "tagging" else [label]
        predicted = logits_TC.argmax(dim=-1).tolist()
        scored = [index for index, value in enumerate(labels) if value != IGNORE_INDEX]
        return [labels[index] for index in scored], [predicted[index] for index in scored]

    def compare(self, before: Spool[Decision], after: Spool[Decision]) -> list[TaskMetricRow]:
        """Return the change of the entity F1, if there are entities, and of the accuracy."""
        old_N, new_N = (count_correct(decisions) for decisions in (before, after))
        if self.kind == "classification":
            return [changes.compare_means("accuracy", old_N, new_N)]
        counts_N = np.array([len(decision.expected) for decision in before], float)
        accuracy = changes.compare_ratios("accuracy", old_N, new_N, counts_N)
        rows = [accuracy]
        if self.span_tags:
            old_N3, new_N3 = (
                np.array([self._count_entities(decision) for decision in decisions], float)
                for decisions in (before, after)
            )
            rows.insert(0, changes.compare_f1("entity F1", old_N3, new_N3))
        return [changes.clip_interval(changes.bound_unchanged(row), -1.0, 1.0) for row in rows]

    def list_changed(self, before: Spool[Decision], after: Spool[Decision]) -> list[ChangedExample]:
        """Return the examples with another prediction, in the order of the data."""
        changed = sorted(
            (old, new.predicted)
            for old, new in zip(before, after, strict=True)
            if old.predicted != new.predicted
        )
        return [
            ChangedExample(old.inputs, *map(self._name, (old.expected, old.predicted, predicted)))
            for old, predicted in changed
        ]

    def _count_entities(self, decision: Decision) -> tuple[int, int, int]:
        return count_spans(
            [self.span_tags[index] for index in decision.expected],
            [self.span_tags[index] for index in decision.predicted],
        )

    def _name(self, values: Sequence[int]) -> str:
        if self.kind == "multi-label":
            return "|".join(name for name, is_on in zip(self.names, values, strict=True) if is_on)
        return " ".join(self.names[index] for index in values)


def count_correct(decisions: Spool[Decision]) -> NDArray[np.float64]:
    """Return the number of right labels (N,) of each example."""
    return np.array([np.equal(item.expected, item.predicted).sum() for item in decisions], float)
