"""The target loss of `batch study`, and the steps that are only bounded."""

from types import SimpleNamespace

import pytest

from mlscale.batching.config import StudyConfig
from mlscale.batching.study.report import build_methods_table
from mlscale.batching.study.results import compare_methods
from mlscale.batching.training.trainer import PROJECTED_WORKER_COUNTS
from mlscale.core.runs.run import Run

METRICS = SimpleNamespace(has_accuracy=False, custom=(), loss_unit="nats")


def compare(fixed_losses, controller_losses):
    """Compare two methods that are evaluated every 10 steps."""
    config = StudyConfig(fixed_batch_sizes=(16,), controllers=("seesaw",), lrs=(0.1,), seeds=1)
    run = Run("batch.study", config)
    for method, losses in (("fixed 16", fixed_losses), ("seesaw", controller_losses)):
        keys = {"method": method, "lr": 0.1, "seed": 0}
        for index, loss in enumerate(losses, start=1):
            run.log(
                keys | {"step": 160 * index, "steps": 10 * index, "batch": 16, "test_loss": loss}
            )
        rounds = {f"rounds_{workers}": 1 for workers in PROJECTED_WORKER_COUNTS}
        run.log(keys | rounds | {"outcome": "complete", "validation_loss": 1, "seconds": 1})
    return compare_methods(config, run, METRICS, status="complete")


@pytest.mark.parametrize(
    ("fixed", "controller", "target", "steps"),
    [
        ((3, 2, 1), (3, 1, 1), 1.02, [30, 20]),
        ((2, 1, 3), (2, 2, 1), 1.02, [20, 30]),  # The fixed batch size overfits.
        ((1.01, 1, 1), (1.01, 1.01, 1), 1, [20, 30]),
    ],
)
def test_default_target_is_not_passed_at_the_first_evaluation(fixed, controller, target, steps):
    result = compare(fixed, controller)
    assert result.protocol["target_loss"] == pytest.approx(target)
    assert [row["steps_to_quality"] for row in result.tables["methods"]] == steps


@pytest.mark.parametrize(
    ("fixed", "controller", "cells"),
    [((1, 2), (1, 2), ["<= 10", "<= 10"]), ((1, 2), (3, 1), ["<= 10", "20"])],
)
def test_study_gives_no_ratio_from_a_bound(fixed, controller, cells):
    result = compare(fixed, controller)
    assert "x the steps" not in result.tables["findings"]["seesaw"]
    table = build_methods_table(result.tables["methods"], result.protocol)
    column = [column.name for column in table.columns].index("steps to target")
    assert [row[column] for row in table.rows] == cells
