"""Validation of pipeline options before training starts."""

import dataclasses
from typing import Any

import pytest

from mlscale.core.errors import UserError
from mlscale.interlock.config import TrainConfig, make_tiny_config
from mlscale.interlock.training.learner import build_pipeline_setup


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"stages": 9}, "too few for 9 stages"),
        ({"stages": 1}, "--stages must be at least 2"),
        ({"strategy": "7-wise"}, "7-wise training requires at least 7 stages, got 4"),
        ({"strategy": "sideways"}, "unknown strategy 'sideways'"),
        ({"finish": "5-wise"}, "5-wise training requires at least 5 stages"),
        ({"batch": 30, "micro_batches": 4}, "--batch-size 30 is not divisible"),
        ({"strategy": "1f1b"}, "1f1b requires at least as many micro-batches"),
        ({"strategy": "gpipe", "engine": "one"}, "gpipe does not support"),
        ({"cut": (1, 2)}, "--split-points requires 3 values for 4 stages"),
        ({"cut": (1, 2, 8)}, "--split-points 1,2,8 is invalid"),
        ({"task": "text-lstm"}, "cannot split ByteLSTM"),
        ({"batch": 500}, "fewer than the batch size"),
    ],
)
def test_pipeline_setup_rejects_invalid_options(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError, match=message):
        build_pipeline_setup(dataclasses.replace(make_tiny_config(), **settings))


def test_pipeline_split_points_and_initial_weights_are_deterministic() -> None:
    first, second = (build_pipeline_setup(TrainConfig(max_train=100)) for _ in range(2))
    assert first.split_points == second.split_points
    weights = [
        next(pipeline.build_network()[0].parameters()).sum().item() for pipeline in (first, second)
    ]
    assert weights[0] == weights[1]
