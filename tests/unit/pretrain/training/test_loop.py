from dataclasses import asdict

import pytest

from mlscale.pretrain.training.loop import RunningTotals
from mlscale.pretrain.training.trainer import StepStats


def taken(loss_sum: float, num_right: float, num_asked: int) -> StepStats:
    return StepStats(
        loss_sum=loss_sum,
        num_correct=num_right,
        num_masked=num_asked,
        num_tokens=100,
        num_chars=400,
        grad_norm=0.5,
        lr=0.01,
        flops=6e9,
        wants_save=False,
        wants_stop=False,
    )


def test_a_record_is_of_the_steps_since_the_last_one() -> None:
    totals = RunningTotals()
    totals.add(taken(9.0, 9.0, 9), 9.0)
    totals.record(taken(9.0, 9.0, 9), 1, 4, 1e10)
    totals.add(taken(30.0, 2.0, 10), 1.0)
    totals = RunningTotals(**asdict(totals))  # as a checkpoint keeps it
    last = taken(60.0, 1.0, 20)
    totals.add(last, 3.0)
    assert totals.record(last, 3, 4, 1e10) == {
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
