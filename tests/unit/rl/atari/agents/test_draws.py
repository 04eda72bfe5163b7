"""Random choices of agents, by hand."""

import numpy as np
import pytest

from mlscale.rl.atari.agents.network_agent import sample_categorical, select_epsilon_greedy


def test_a_number_below_epsilon_is_a_random_action_and_says_which() -> None:
    drawn = np.array([0.0, 0.0199, 0.0499, 0.05, 0.0999, 0.1, 0.999])
    greedy = np.full(7, 9)
    assert select_epsilon_greedy(greedy, drawn, 0.1, 4).tolist() == [0, 0, 1, 2, 3, 9, 9]
    assert select_epsilon_greedy(greedy, drawn, 1.0, 4).tolist() == [0, 0, 0, 0, 0, 0, 3]
    assert select_epsilon_greedy(greedy, drawn, 0.0, 4).tolist() == [9] * 7


def test_the_largest_number_below_epsilon_is_still_an_action() -> None:
    largest = np.nextafter(0.01, 0)
    assert select_epsilon_greedy(np.array([0]), np.array([largest]), 0.01, 18).tolist() == [17]


def test_a_number_falls_into_the_share_of_an_action() -> None:
    logits = np.log([[0.5, 0.25, 0.25]]).repeat(5, axis=0)
    drawn = np.array([0.0, 0.49, 0.51, 0.74, 0.76])
    assert sample_categorical(logits, drawn).tolist() == [0, 0, 1, 1, 2]
    assert sample_categorical(logits + 1_000, drawn).tolist() == [0, 0, 1, 1, 2]


def test_actions_are_drawn_as_often_as_their_probabilities_say() -> None:
    logits = np.array([[0.0, 1.0, -np.inf, 2.0]], np.float32)
    drawn = np.arange(10_000) / 10_000
    counts = np.bincount(sample_categorical(logits.repeat(10_000, axis=0), drawn), minlength=4)
    shares = np.exp(logits[0]) / np.exp(logits[0]).sum()
    assert counts / 10_000 == pytest.approx(shares, abs=1e-4)
    assert counts[2] == 0
