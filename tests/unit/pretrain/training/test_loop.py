from dataclasses import asdict

import pytest

from mlscale.pretrain.training.loop import RunningTrainingStats
from mlscale.pretrain.training.trainer import StepLoss, StepStats


def make_step_stats(num_masked: int) -> StepStats:
    return StepStats(
        num_masked=num_masked,
        num_tokens=100,
        num_chars=400,
        lr=0.01,
        flops=6e9,
        wants_save=False,
        wants_stop=False,
    )


def test_training_log_record_covers_steps_since_previous_record() -> None:
    totals = RunningTrainingStats()
    totals.add(make_step_stats(9), 9.0)
    totals.add_losses([StepLoss(9.0, 9.0, 9.0)], 9.0)
    totals.pop_record(9.0, 9.0, 1, 4, 1e10)
    totals.add(make_step_stats(10), 1.0)
    totals.add_losses([StepLoss(30.0, 2.0, 9.0)], 0.0)
    totals = RunningTrainingStats(**asdict(totals))  # round trip through a checkpoint
    totals.add(make_step_stats(20), 1.0)
    totals.add_losses([StepLoss(60.0, 1.0, 0.5)], 2.0)
    assert totals.pop_record(0.01, 0.5, 3, 4, 1e10) == {
        "step": 3,
        "epoch": 0.75,
        "chars": 1_200,
        "tokens": 300,
        "loss": pytest.approx(90 / 30),
        "accuracy": pytest.approx(3 / 30),
        "lr": 0.01,
        "grad_norm": 0.5,
        "tokens_per_s": pytest.approx(200 / 4),
        "flops_utilisation": pytest.approx(12e9 / 4 / 1e10),
    }
