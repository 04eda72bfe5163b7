"""Settings of a pipeline that do not go together are refused before anything is trained."""

import dataclasses
from typing import Any

import pytest

from mlscale.core.errors import UserError
from mlscale.interlock.config import TrainConfig, make_tiny_config
from mlscale.interlock.training.learner import make_pipeline


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"stages": 9}, "too few for 9 stages"),
        ({"stages": 1}, "--stages must be at least 2"),
        ({"strategy": "7-wise"}, "7-wise training needs 7 stages, not 4"),
        ({"strategy": "sideways"}, "unknown strategy 'sideways'"),
        ({"finish": "5-wise"}, "5-wise training needs 5 stages"),
        ({"batch": 30, "micro_batches": 4}, "does not divide into 4 micro-batches"),
        ({"strategy": "1f1b"}, "1f1b needs a micro-batch for each of 4 stages"),
        ({"strategy": "gpipe", "engine": "one"}, "gpipe runs in processes"),
        ({"cut": (1, 2)}, "--cut needs 3 places for 4 stages"),
        ({"cut": (1, 2, 8)}, "--cut 1,2,8 does not cut 5 layers"),
        ({"task": "text-lstm"}, "cannot be cut into stages"),
        ({"batch": 500}, "fewer than a batch"),
    ],
)
def test_mistakes_are_named(settings: dict[str, Any], named: str) -> None:
    with pytest.raises(UserError, match=named):
        make_pipeline(dataclasses.replace(make_tiny_config(), **settings))


def test_the_same_seed_cuts_and_begins_the_same() -> None:
    first, second = (make_pipeline(TrainConfig(max_train=100)) for _ in range(2))
    assert first.split_points == second.split_points
    weights = [next(one.build_network()[0].parameters()).sum().item() for one in (first, second)]
    assert weights[0] == weights[1]
