"""Logs of trainers that mlscale knows nothing about."""

import pytest

from mlscale.core.errors import UserError
from mlscale.rl.atari.report.labels import describe_scored_data
from mlscale.rl.atari.scores.columns import choose_score_metric
from mlscale.rl.atari.scores.logged_values import SHARED_LAST_STEP_NOTE
from mlscale.rl.atari.scores.table import read_scores


@pytest.mark.parametrize(
    "tag",
    ["train/returns_running_mean", "train/returns", "reward", "value", "eval/reward_per_step"],
)
def test_choose_score_metric_asks_about_a_word_match(tag):
    with pytest.raises(UserError, match="cannot tell whether") as caught:
        choose_score_metric("log", [tag, "train/loss"], "")
    assert f"--score-column {tag}" in caught.value.hint
    assert choose_score_metric("log", [tag, "train/loss"], tag) == tag


@pytest.mark.parametrize(
    "tag",
    [
        *("charts/episodic_return", "eval/episodic_return", "rollout/ep_rew_mean", "episode/score"),
        *("eval/mean_reward", "Train/AverageReturns", "env_runners/episode_return_mean"),
        *("test/reward", "train/episode_reward", "Score"),
    ],
)
def test_choose_score_metric_accepts_the_name_of_an_episode_score(tag):
    assert choose_score_metric("log", [tag, "train/loss"], "") == tag


@pytest.mark.slow
def test_read_scores_reads_events_in_a_hidden_directory_as_told(tmp_path):
    pytest.importorskip("tensorboard")
    from torch.utils.tensorboard import SummaryWriter

    with SummaryWriter(str(tmp_path / "experiment/.summary/0")) as writer:
        for step, score in [(512, 10), (1_024, 97), (1_024, 255)]:
            writer.add_scalar("train/returns_running_mean", 1.0, step)
            writer.add_scalar("stats/objective", score, step)
    with pytest.raises(UserError, match="train/returns_running_mean"):
        read_scores(tmp_path, games=["pong"])
    table = read_scores(tmp_path, games=["pong"], score_column="stats/objective")
    (agent,) = table.agents
    assert (agent.agent, agent.frames, agent.scores["pong"].tolist()) == ("experiment", None, [176])
    assert agent.score_columns == ("stats/objective",)
    assert any(note.endswith(SHARED_LAST_STEP_NOTE) for note in table.notes)


def test_describe_scored_data_names_each_agents_column():
    row = {"games": [], "without_record": [], "record_games": [], "hns_games": []}
    agents = [row | {"agent": "a", "score_columns": ["eval/return"]}, row | {"agent": "rainbow"}]
    described = describe_scored_data(agents)
    assert described.keys() == {"scores read from, a", "games scored"}
    assert described["scores read from, a"] == "'eval/return'"
