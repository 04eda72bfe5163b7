"""What `atari train` reports about an agent whose episodes stop ending."""

from unittest.mock import Mock

import pytest

from mlscale.core.runs.opening import open_run
from mlscale.core.runs.run import Run
from mlscale.rl.dqn.atari import train
from mlscale.rl.dqn.atari.config import AtariTrainConfig
from mlscale.rl.dqn.training.episodes import EpisodeRecord


class ScriptedTrainer:
    """Takes 64,000 steps per call, and finishes episodes of the given lengths in each."""

    step = only_steps = first_update = 0

    def __init__(self, lengths_per_call):
        self.lengths_per_call = iter(lengths_per_call)

    def advance(self):
        self.step += 64_000
        return [
            EpisodeRecord(self.step, 0, 7.0, length, None, 0.01, None, None)
            for length in next(self.lengths_per_call)
        ]

    def state_dict(self):
        return {}, {"step": self.step}

    def load_state_dict(self, tensors, state):
        self.step = state["step"]

    def close(self):
        pass


def run_training(lengths_per_call, monkeypatch, out=None, frames=4 * 256_000):
    monkeypatch.setattr(train, "make_pqn_components", Mock())
    monkeypatch.setattr(train, "PqnTrainer", lambda *_: ScriptedTrainer(lengths_per_call))
    config = AtariTrainConfig(game="atlantis", frames=frames, learner="parallel", num_envs=32)
    run = open_run("atari.train", config, out=out) if out else Run("atari.train", config)
    run.reporter = Mock()
    run.finish(train.run(config, run))
    return run


def get_progress_statistics(run):
    return [call.args[2].partition("frames/s, ")[2] for call in run.reporter.progress.mock_calls]


def test_progress_replaces_stale_statistics_until_an_episode_ends(monkeypatch):
    run = run_training([[1_000], [], [], [1_000]], monkeypatch)
    texts = get_progress_statistics(run)
    statistics = "return 7, epsilon 0.01"
    assert texts == [statistics, statistics, "no episode ended in 512k frames", statistics]


def test_progress_after_a_resume_uses_the_earlier_episodes(monkeypatch, tmp_path):
    run_training([[1_000], []], monkeypatch, tmp_path / "run", frames=2 * 256_000)
    resumed = run_training([[], [1_000]], monkeypatch, tmp_path / "run")
    texts = get_progress_statistics(resumed)
    assert texts == ["no episode ended in 512k frames", "return 7, epsilon 0.01"]


@pytest.mark.parametrize("lengths", [[[1_000] * 32, [], [], []], [[1_000] * 8] * 4])
def test_note_compares_unfinished_episodes_with_finished_ones(lengths, monkeypatch):
    (note,) = run_training(lengths, monkeypatch).notes
    # Each of the 32 environments took 8,000 steps, on average 7,000 in its unfinished episode.
    assert "about 28k frames, compared with 4k" in note


@pytest.mark.parametrize("lengths", [[[], [], [5_000] * 32, []], [[1_000] * 60] * 4, [[]] * 4])
def test_no_note_if_episodes_keep_their_length_or_none_has_finished(lengths, monkeypatch):
    assert run_training(lengths, monkeypatch).notes == []


def test_note_uses_the_length_of_the_final_episodes(monkeypatch):
    (note,) = run_training([[70] * 100, [250] * 100, [], []], monkeypatch).notes
    assert "about 28k frames, compared with 1k" in note
