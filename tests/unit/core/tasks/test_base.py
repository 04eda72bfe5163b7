"""Batched evaluation of loss and accuracy, compared with a single full batch."""

import math
from collections.abc import Iterator

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from mlscale.core.tasks.base import evaluate_models
from mlscale.core.tasks.registry import make_task


def test_evaluate_models_matches_full_batch_loss_and_accuracy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    task = make_task("digits")
    model = task.make_model(3).eval()
    with torch.no_grad():
        x_B, y_B = task.test.take(np.arange(len(task.test)))
        output = model(x_B)
        loss, negated_loss = (float(F.cross_entropy(sign * output, y_B)) for sign in (1, -1))
        accuracy = float((output.argmax(1) == y_B).float().mean())
        monkeypatch.setattr("mlscale.core.tasks.base.MAX_EVAL_BATCH_SIZE", 100)
        losses, accuracies = evaluate_models(
            task, task.test, lambda x: iter([model(x), -model(x)]), 2
        )
    assert losses == pytest.approx([loss, negated_loss], rel=1e-6)
    assert accuracies[0] == pytest.approx(accuracy)
    assert evaluate_models(task, task.test, lambda x: iter([]), 0) == ([], [])


def test_evaluate_models_limits_logits_per_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    task, sizes = make_task("digits"), []

    def outputs(x_B: torch.Tensor) -> Iterator[torch.Tensor]:
        sizes.append(len(x_B))
        yield torch.zeros(len(x_B), 10)

    for max_logits, size in ((10 * 70, 70), (10 * 71 - 1, 70), (3, 1)):
        monkeypatch.setattr("mlscale.core.tasks.base.MAX_EVAL_LOGITS", max_logits)
        losses, _ = evaluate_models(task, task.test, outputs, 1)
        assert losses == pytest.approx([math.log(10)])
        assert (max(sizes), sum(sizes)) == (size, len(task.test))
        sizes.clear()
