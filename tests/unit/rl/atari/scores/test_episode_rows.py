"""A table of episodes is scored by its last ones only on evidence of training."""

from statistics import fmean

import pytest

from mlscale.core.errors import UserError
from mlscale.rl.atari.scores.table import read_scores

REWARDS = [min(20, episode // 10 - 21) for episode in range(450)]
LAST = fmean(REWARDS[-45:])
ALL = fmean(REWARDS)


def score(tmp_path, columns, rewards=REWARDS, name="reward", **options):
    """Score a table whose other columns are functions of the episode."""
    lines = [",".join(["episode", name, *columns])]
    for episode, reward in enumerate(rewards):
        cells = [episode, reward, *(column(episode) for column in columns.values())]
        lines.append(",".join(map(str, cells)))
    path = tmp_path / "dqn_pong.csv"
    path.write_text("\n".join(lines), encoding="utf-8")
    table = read_scores(path, **options)
    return pytest.approx(table.agents[0].scores["pong"].item()), "\n".join(table.notes)


@pytest.mark.parametrize(
    "columns",
    [
        {"epsilon": lambda i: round(max(0.1, 1 - i / 2_000), 2)},
        {"td_loss": lambda i: 1 / (i + 2) if i > 50 else "", "buffer_size": lambda i: 900 * i},
        {"global_step": lambda i: 1_000 * i},
        {"loss": lambda i: 1 / (i + 2), "steps": lambda i: 2_043 + i % 3},
    ],
)
def test_training_log_is_scored_by_its_last_episodes(tmp_path, columns):
    value, notes = score(tmp_path, columns)
    assert value == LAST
    assert "training log, because" in notes
    assert score(tmp_path, columns, last_episodes=0)[0] == ALL


@pytest.mark.parametrize(
    "columns",
    [
        {},
        {"epsilon": lambda _: 0.01, "loss": lambda _: 0.3},
        {"life_loss": lambda i: i % 3},
        {"steps": lambda i: 2_043 + i % 3},
    ],
)
def test_trend_alone_asks_with_flags_for_both_answers(tmp_path, columns):
    with pytest.raises(UserError, match="from training") as caught:
        score(tmp_path, columns)
    assert "--last-episodes 45 " in caught.value.hint
    assert "--last-episodes 0 " in caught.value.hint
    assert score(tmp_path, columns, last_episodes=45)[0] == LAST
    assert score(tmp_path, columns, last_episodes=0)[0] == ALL


def test_evaluation_without_trend_names_the_flag_without_a_warning(tmp_path):
    value, notes = score(tmp_path, {}, [1, 5, 3] * 50)
    assert value == 3
    assert "--last-episodes 15" in notes
    assert "WARNING" not in notes


def test_training_log_uses_its_last_evaluation_or_running_mean(tmp_path):
    assert score(tmp_path, {"eval_reward": lambda i: "" if i % 20 else i / 40})[0] == 11
    assert score(tmp_path, {"loss": lambda i: 1 / (i + 2)}, name="mean_reward")[0] == 20
    assert score(tmp_path, {}, name="train_reward")[0] == LAST


def test_evaluations_of_checkpoints_keep_their_last_checkpoint(tmp_path):
    columns = {"global_step": lambda i: 1_024 * (i // 10), "loss": lambda i: 1 / (i // 10 + 2)}
    assert score(tmp_path, columns)[0] == 20
