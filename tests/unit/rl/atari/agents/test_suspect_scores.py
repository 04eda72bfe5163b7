"""Tests of the notes on agents that may not have been run as they were trained."""

import pytest

from mlscale.rl.atari.agents.suspect_scores import (
    note_minimal_action_indices,
    note_random_like_scores,
)
from mlscale.rl.atari.records import load_builtin_reference


@pytest.mark.parametrize(("score", "num_notes"), [(-21, 1), (-15, 0)])
def test_random_like_scores_point_to_env(score, num_notes):
    notes = note_random_like_scores({"pong": [score]}, load_builtin_reference())
    assert ["--env" in note for note in notes] == [True] * num_notes


@pytest.mark.parametrize(("max_action", "num_notes"), [(1, 0), (3, 1), (11, 0)])
def test_minimal_action_indices_are_noted_if_they_mean_other_moves(max_action, num_notes):
    records = [{"game": "pong", "max_action": 0}, {"game": "pong", "max_action": max_action}]
    assert len(list(note_minimal_action_indices(records))) == num_notes
