"""Tests for repeated exploratory actions: their fraction of steps and their cancellation."""

import numpy as np
import pytest

from mlscale.rl.dqn.exploration.schedule import RepeatedActions, compute_start_probability


@pytest.mark.parametrize("num_steps", [1, 4])
def test_exploration_start_probability_is_exact_at_epsilon_zero_and_one(num_steps: int) -> None:
    assert compute_start_probability(0.0, num_steps) == 0.0
    assert compute_start_probability(1.0, num_steps) == 1.0


def test_exploration_start_probability_equals_epsilon_without_action_repeat() -> None:
    assert compute_start_probability(0.3, 1) == pytest.approx(0.3)


@pytest.mark.parametrize(("epsilon", "length"), [(0.1, 8), (0.5, 8), (0.3, 1), (0.9, 3)])
def test_repeated_actions_explore_in_fraction_epsilon_of_steps(epsilon: float, length: int) -> None:
    holds = RepeatedActions(64, length, np.random.default_rng(0))
    num_steps, num_exploratory = 4_000, 0
    for _ in range(num_steps):
        starts_L = holds.sample_starts(epsilon)
        holds.start(starts_L, np.zeros(int(starts_L.sum()), np.int64))
        num_exploratory += int(holds.is_repeating.sum())
        holds.advance(np.zeros(64, np.int64))
    assert num_exploratory / (64 * num_steps) == pytest.approx(epsilon, rel=0.02)


def test_repeated_action_continues_until_canceled() -> None:
    holds = RepeatedActions(2, 50, np.random.default_rng(1))
    holds.start(np.array([True, True]), np.array([7, 9]))
    a_L = np.array([0, 0])
    holds.advance(a_L)
    assert a_L.tolist() == [7, 9]
    assert holds.is_repeating.tolist() == [True, True]
    assert not holds.sample_starts(1.0).any()
    holds.cancel([1])
    a_L = np.array([0, 0])
    holds.advance(a_L)
    assert a_L.tolist() == [7, 0]
    assert holds.sample_starts(1.0).tolist() == [False, True]


def test_repeated_actions_continue_after_load_state_dict() -> None:
    holds, other = (RepeatedActions(3, 9, np.random.default_rng(2)) for _ in range(2))
    holds.start(np.array([True, False, True]), np.array([4, 5]))
    other.load_state_dict(holds.state_dict())
    for _ in range(9):
        expected_L, a_L = np.zeros(3, np.int64), np.zeros(3, np.int64)
        holds.advance(expected_L)
        other.advance(a_L)
        assert a_L.tolist() == expected_L.tolist()
