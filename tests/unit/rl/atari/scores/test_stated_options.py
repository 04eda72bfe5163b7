"""Tests of options that state what score files lack, and of logs that count episodes."""

import json

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.rl.atari.records import load_builtin_reference
from mlscale.rl.atari.scores.table import read_scores


def get_scores(path, **options) -> dict:
    (agent,) = read_scores(path, **options).agents
    return {game: runs.tolist() for game, runs in agent.scores.items()}


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("PPO_1/progress.csv", "time/total_timesteps,rollout/ep_rew_mean\n100,3\n200,7\n"),
        ("0.monitor.csv", '#{"t_start": 0, "env_id": "None"}\nr,l,t\n7,10,1\n'),
        ("mine.csv", "seed,score\n0,7\n"),
    ],
)
def test_single_game_names_that_of_a_log(write, name, text):
    logs = write({name: text})
    assert get_scores(logs, games=["breakout"]) == {"breakout": [7]}
    with pytest.raises(UserError) as caught:
        read_scores(logs, games=["breakout", "pong"])
    assert "--games" in caught.value.hint


def test_single_game_does_not_override_the_path(write):
    assert get_scores(write({"dqn_pong.csv": "seed,score\n0,7\n"}), games=["alien"]) == {
        "pong": [7]
    }


@pytest.mark.parametrize("suffix", [".npz", ".json"])
def test_score_arrays_take_their_columns_from_games(tmp_path, suffix):
    path = tmp_path / f"scores{suffix}"

    def save(array):
        if suffix == ".npz":
            np.savez(path, dqn=array)
        else:
            path.write_text(json.dumps({"dqn": array}))

    save([[16, 54], [18, 61]])
    assert get_scores(path, games=["pong", "breakout"]) == {"pong": [16, 18], "breakout": [54, 61]}
    with pytest.raises(UserError, match="2 columns, but --games names 0"):
        read_scores(path)
    save([[[1, 2]]])
    with pytest.raises(UserError, match="two dimensions"):
        read_scores(path, games=["pong"])


def test_human_normalized_scores_are_converted_to_raw_scores(write):
    reference = load_builtin_reference()
    logs = write({"dqn.csv": "game,seed,score\npong,0,0\npong,1,1\nskiing,0,1\n"})
    table = read_scores(logs, normalized_by=reference)
    (agent,) = table.agents
    assert agent.scores["pong"] == pytest.approx([-20.7, 14.6], abs=0.02)
    assert agent.scores["skiing"] == pytest.approx([reference.human["skiing"]])
    assert not agent.truncated_games


@pytest.mark.parametrize("header", ["timesteps,score", "timesteps,stats/score"])
@pytest.mark.parametrize(
    ("gap", "per_iteration", "frames"), [(1, None, None), (1, 1_000, 5_000), (2, None, 32)]
)
def test_consecutive_steps_are_not_frames(write, header, gap, per_iteration, frames):
    rows = "".join(f"{gap * index},{index + 0.5}\n" for index in range(5))
    logs = write({"dqn_pong.csv": f"{header}\n{rows}"})
    (agent,) = read_scores(logs, frames_per_iteration=per_iteration).agents
    assert (agent.frames, agent.scores["pong"].tolist()) == (frames, [4.5])


@pytest.mark.parametrize(("fraction", "expected"), [(0, 94.5), (0.5, 99.5)])
def test_log_that_is_numbered_by_episode_averages_single_games(write, fraction, expected):
    rows = "".join(f"0,{index},{index + fraction}\n" for index in range(100))
    logs = write({"dqn_pong.csv": f"Wall time,Step,Value\n{rows}"})
    assert get_scores(logs) == {"pong": [expected]}


@pytest.mark.parametrize("counter", ["episodes", "episode"])
@pytest.mark.parametrize("steps", ["steps", "seconds"])
def test_running_mean_log_is_scored_by_its_last_row(write, counter, steps):
    def format_log(seed):
        rows = (f"{(17_123 + seed) * i},{100 * i},{i + seed},{99 // i}\n" for i in range(1, 13))
        return f"{steps},{counter},mean 100 episode reward,% time spent exploring\n" + "".join(rows)

    logs = write({f"dqn/pong/seed{seed}/progress.csv": format_log(seed) for seed in (0, 1)})
    assert get_scores(logs) == {"pong": [12, 13]}
