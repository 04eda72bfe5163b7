"""Every term of the reward against numbers worked out by hand."""

import math

import pytest
import torch

from mlscale.rl.robots.observations import Felt
from mlscale.rl.walk.config import RewardConfig
from mlscale.rl.walk.rewards import Step, terms, total, weighted


def row(*values):
    return torch.tensor([values], dtype=torch.float32)


STEP = Step(
    felt=Felt(
        velocity_N3=row(0.4, 0.1, 0.2),
        turning_N3=row(0.3, -0.4, 0.5),
        gravity_N3=row(0.0, 0.0, -1.0),
        down_N3=row(0.1, 0.2, -0.9),
    ),
    commands_N3=row(0.5, -0.1, 1.0),
    joint_accelerations_N12=row(*[10.0] * 12),
    action_changes_N12=row(0.5, *[0.0] * 11),
    torques_N12=row(0.1, 0.2, *[0.0] * 10),
    air_N4=row(0.25, 0.30, 0.05, 0.0),
    landed_N4=torch.tensor([[True, False, True, False]]),
)
BY_HAND = {
    "tracking": math.exp(-(0.1**2 + 0.2**2) / 0.25),
    "turning": math.exp(-(0.5**2) / 0.25),
    "bouncing": 0.04,
    "rolling": 0.09 + 0.16,
    "tilt": 0.01 + 0.04,
    "jerks": 1200.0,
    "changes": 0.25,
    "torques": 0.01 + 0.04,
    "strides": (0.25 - 0.15) + (0.05 - 0.15),
}


def test_every_term_is_what_it_is_by_hand():
    found = terms(STEP, stride_s=0.15)
    assert {name: term.item() for name, term in found.items()} == pytest.approx(BY_HAND, abs=1e-6)


def test_strides_are_worth_something_only_where_the_robot_is_to_move():
    long = STEP._replace(air_N4=row(0.5, 0.0, 0.15, 0.0))
    standing = long._replace(commands_N3=row(0.05, 0.0, 1.0))
    assert terms(long, 0.15)["strides"].item() == pytest.approx(0.35)
    assert terms(standing, 0.15)["strides"].item() == 0


def test_the_reward_is_the_weighted_sum_for_the_time_of_a_step():
    weights = RewardConfig()
    by_hand = sum(getattr(weights, name) * value for name, value in BY_HAND.items())
    counted = weighted(terms(STEP, weights.stride_s), weights, step_s=0.02)
    assert total(counted).item() == pytest.approx(0.02 * by_hand, rel=1e-5)


def test_the_reward_is_never_below_zero():
    falling = STEP._replace(felt=STEP.felt._replace(velocity_N3=row(0.0, 0.0, -3.0)))
    counted = weighted(terms(falling, 0.15), RewardConfig(), step_s=0.02)
    assert sum(counted.values()).item() < 0
    assert total(counted).item() == 0
