"""Epsilon-greedy and categorical action sampling."""

import numpy as np
import pytest

from mlscale.rl.atari.agents.network_agent import sample_categorical, select_epsilon_greedy


def test_epsilon_greedy_maps_samples_below_epsilon_to_random_actions() -> None:
    uniform = np.array([0.0, 0.0199, 0.0499, 0.05, 0.0999, 0.1, 0.999])
    greedy = np.full(7, 9)
    assert select_epsilon_greedy(greedy, uniform, 0.1, 4).tolist() == [0, 0, 1, 2, 3, 9, 9]
    assert select_epsilon_greedy(greedy, uniform, 1.0, 4).tolist() == [0, 0, 0, 0, 0, 0, 3]
    assert select_epsilon_greedy(greedy, uniform, 0.0, 4).tolist() == [9] * 7


def test_epsilon_greedy_action_stays_in_range_just_below_epsilon() -> None:
    largest = np.nextafter(0.01, 0)
    assert select_epsilon_greedy(np.array([0]), np.array([largest]), 0.01, 18).tolist() == [17]


def test_sample_categorical_inverts_cdf_and_ignores_logit_offset() -> None:
    logits = np.log([[0.5, 0.25, 0.25]]).repeat(5, axis=0)
    uniform = np.array([0.0, 0.49, 0.51, 0.74, 0.76])
    assert sample_categorical(logits, uniform).tolist() == [0, 0, 1, 1, 2]
    assert sample_categorical(logits + 1_000, uniform).tolist() == [0, 0, 1, 1, 2]


def test_sample_categorical_frequencies_match_softmax() -> None:
    logits = np.array([[0.0, 1.0, -np.inf, 2.0]], np.float32)
    uniform = np.arange(10_000) / 10_000
    counts = np.bincount(sample_categorical(logits.repeat(10_000, axis=0), uniform), minlength=4)
    probabilities = np.exp(logits[0]) / np.exp(logits[0]).sum()
    assert counts / 10_000 == pytest.approx(probabilities, abs=1e-4)
    assert counts[2] == 0
