"""Choosing the score column, normalizing names, and flagging counter rollovers."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.rl.atari import compare
from mlscale.rl.atari.config import CompareConfig, ScoreConfig
from mlscale.rl.atari.games import get_benchmark_games
from mlscale.rl.atari.published import get_published_scores, load_published_agents
from mlscale.rl.atari.scores.table import read_scores

Write = Callable[[Mapping[str, str]], Path]


def get_pong_scores(write: Write, content: str, **options: Any) -> dict[str, list[float]]:
    table = read_scores(write({"t.txt": content}) / "t.txt", **options)
    return {agent.agent: agent.scores["pong"].tolist() for agent in table.agents}


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (
            "seed,game,EpisodeScoreMean,EpisodeScoreNormalized\n1,pong,4,0.7\n2,pong,8,0.8\n",
            {"t": [4, 8]},
        ),
        ("agent,game,train_reward,test_reward\na,pong,1,2\n", {"a": [2]}),
        ("game,step,reward,eval_reward\npong,1,1,5\npong,2,2,6\npong,3,3,\n", {"t": [6]}),
        ("game,reward,unclipped_reward\npong,1,2\n", {"t": [2]}),
        ("game,score,eval_reward,eval_reward_unclipped\npong,1,2,3\n", {"t": [3]}),
        ("game,reward,eval_reward_mean,eval_reward_std\npong,1,2,3\n", {"t": [2]}),
        ("game,score,best_eval_score,original_score\npong,1,2,4\n", {"t": [1]}),
        ("game,return,human_score,clipped_return,score\npong,1,2,3,\n", {"t": [1]}),
        ("game,return,eval_score\npong,1,2\n", {"t": [2]}),
        ("game,score,frame_skip,frame_stack,max_frames,episodes\npong,1,4,4,99,9\n", {"t": [1]}),
        ("game,DQN 10M,DQN 50M\npong,1,2\n", {"DQN 10M": [1], "DQN 50M": [2]}),
        ("game,score\nALE/Pong-v5,1\nALE/Boxing-ram-v5,1\nALE/Qbert,1\nhero,1\n", {"t": [1]}),
        ("agent,game,score\na,Pong-v0,1\nb,Pong-v4,2\nb,Hero-v4,2\n", {"a": [1], "b": [2]}),
        ("game,seed,reward,eval_reward\npong,0,1,5\npong,1,2,\n", {"t": [1, 2]}),
        ("Step,a_pong - reward,a_pong - eval/return\n1,2,3\n", {"a_pong": [3]}),
        ("game,hns,raw\npong,0.7,4\n", {"t": [4]}),
        ("game,score,raw_score\npong,0.7,4\n", {"t": [4]}),
        ("game,norm_score,test_reward,test_reward_std\npong,0.7,4,1\n", {"t": [4]}),
        ("agent,game,MeanEpisodeReward\na,pong,4\n", {"a": [4]}),
        ("game,ppo,ppo_hns,dqn,Normalized dqn\npong,4,0.7,8,0.8\n", {"ppo": [4], "dqn": [8]}),
        ("game,a score,a HNS,b score,b HNS\npong,4,0.7,8,0.8\n", {"a score": [4], "b score": [8]}),
        ("agent,Pong,Pong normalized\na,4,0.7\n", {"a": [4]}),
        ("agent,game,median_score\na,pong,4\n", {"a": [4]}),
        ("seed,Pong\n0,4\n1,8\n", {"t": [4, 8]}),
        (
            "|      | ppo | dqn |\n|:-----|----:|----:|\n| Pong | 20  | 18  |\n",
            {"ppo": [20], "dqn": [18]},
        ),
        ("| | Pong |\n|-|-|\n| ppo | 20 |\n| dqn | 18 |\n", {"ppo": [20], "dqn": [18]}),
        ("| | score |\n|-|-|\n| Pong | 20 |\n", {"t": [20]}),
        ("     | ppo\n-----|----\nPong | 20\n", {"ppo": [20]}),
        ("| | game | ppo |\n|-|-|-|\n| 0 | Pong | 20 |\n", {"ppo": [20]}),
        (
            "agent,game,seed,score\na b,pong,0,1\na\u00a0b,\u00a0Pong-v4\u200b,1,2\n",
            {"a b": [1, 2]},
        ),
        ("|game|a&nbsp;b|\n|-|-|\n|Pong&nbsp;|1|\n|Mean\u00a0HNS|2|\n", {"a b": [1]}),
    ],
)
def test_read_scores_selects_raw_score_column(
    write: Write, content: str, expected: dict[str, list[float]]
) -> None:
    assert get_pong_scores(write, content) == expected


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("agent,game,val_reward,test_reward\na,pong,1,2\n", "several columns"),
        ("game,hns,eval_reward,test_reward\npong,0.5,1,2\n", "several columns"),
        ("game,reward,val_reward,test_reward\npong,0,1,2\n", "several columns"),
        ("game,seed,GameScore,Return\npong,0,1,2\n", "several columns"),
        ("game,score,episode_reward\npong,1,2\n", "several columns"),
        ("game,score,eval_return\npong,1,2\n", "several columns"),
        ("game,reward,ALE score\npong,1,2\n", "several columns"),
        ("game,Points,TotalReward\npong,1,2\n", "several columns"),
        ("step,episode/return,episode/score\n8,1,2\n", "several columns"),
        ("Step,a_pong - episode_return,a_pong - game_score\n8,1,2\n", "several metrics"),
        ("game,Human,10M Frames,50M Frames\npong,9,1,2\n", "'10M Frames' to '50M Frames'"),
        ("game,score@100k,score@500k\npong,1,2\n", "may be checkpoints"),
        ("game,step_1000,step_2000\npong,1,2\n", "may be checkpoints"),
        (",Pong,Hero\n10M,1,2\n50M,3,4\n", "rows '10M' to '50M'"),
        ("game,score\nALE/Pong-v5,1\nHeroNoFrameskip-v4,2\n", "NoFrameskip-v4 and ALE/Pong-v5"),
        ("agent,game,reward_scale,perf\na,pong,1,2\n", "whether 'reward_scale' is the score"),
        ("step,train/returns_running_mean\n8,1.0\n", "whether 'train/returns_running_mean'"),
        ("step,batch_reward\n8,1.0\n", "whether 'batch_reward'"),
        ("Step,a_pong - train/returns,a_pong - loss\n8,1,2\n", "whether 'train/returns'"),
        ("agent,game,foo\na,pong,1\n", "missing column 'score'"),
        ("game,hns,std\npong,0.5,0.1\n", "already normalized"),
    ],
)
def test_read_scores_rejects_unclear_score_column(write: Write, content: str, cause: str) -> None:
    with pytest.raises(UserError, match=cause):
        get_pong_scores(write, content)


def test_score_column_selects_one_of_several_checkpoints(write: Write) -> None:
    content = "game,10M Frames,50M Frames\npong,1,2\n"
    assert get_pong_scores(write, content, score_column="50M Frames") == {"t": [2]}


def test_score_column_overrides_inference(write: Write) -> None:
    content = "agent,game,score,Final Perf\na,pong,1,2\n"
    assert get_pong_scores(write, content, score_column="final_perf") == {"a": [2]}
    with pytest.raises(UserError, match="--score-column 'other' not found"):
        get_pong_scores(write, content, score_column="other")
    export = "Step,a_pong - train/episode_return,a_pong - perf\n1,2,3\n"
    assert get_pong_scores(write, export) == {"a_pong": [2]}
    assert get_pong_scores(write, export, score_column="perf") == {"a_pong": [3]}


def test_read_scores_uses_source_as_agent_name_for_stdin(
    write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (write({"t.csv": "game,score\npong,1\n"}) / "t.csv").open() as stream:
        monkeypatch.setattr("sys.stdin", stream)
        table = read_scores(Path("-"))
    assert table.agents[0].agent == table.source


def test_score_and_compare_forward_score_file_options(write: Write) -> None:
    root = write({"t.csv": "agent,game,seed,lr,perf\na,pong,0,1,4\na,pong,1,2,8\n"})
    options: dict[str, Any] = {"score_column": "perf", "ignore_columns": "x, lr", "report": False}
    score, comparison = (
        ScoreConfig(file=root, **options),
        CompareConfig(agents=("logs",), **options),
    )
    for result in (
        compare.run_score(score, Run("atari.score", score)),
        compare.run_compare(comparison, Run("atari.compare", comparison)),
    ):
        assert result.tables["agents"][0]["games"][0]["score"] == 6


@pytest.mark.parametrize(
    ("game", "score", "is_flagged"),
    [
        ("UpNDown", -920_000, True),
        ("BattleZone", -969_000, True),
        ("Asterix", -40_000, True),
        ("Tutankham", -9_800, True),
        ("Hero", 1_222_221, True),
        ("Skiing", -990_000, True),
        ("Skiing", -36_000, False),
        ("Pong", -21, False),
        ("Tennis", -24, False),
        ("PrivateEye", -1_000, False),
        ("Pitfall", -2_000, False),
        ("Asterix", -0.3, False),
    ],
)
def test_read_scores_flags_score_counter_rollover(
    write: Write, game: str, score: float, is_flagged: bool
) -> None:
    root = write({"t.csv": f"game,episode,score\n{game},0,999000\n{game},1,{score}\n"})
    assert any("rollover" in note for note in read_scores(root).notes) == is_flagged


def test_read_scores_flags_lowest_rollover_of_all_blocks(write: Write, monkeypatch) -> None:
    monkeypatch.setattr("mlscale.rl.atari.scores.rollover.ROWS_PER_BLOCK", 2)
    scores = [5, -900_000, 7, 8, -990_000]
    rows = "".join(f"qbert,{episode},{score}\n" for episode, score in enumerate(scores))
    notes = read_scores(write({"t.csv": f"game,episode,score\n{rows}"})).notes
    assert any("score -990,000 is not possible" in note for note in notes)


def test_read_scores_flags_only_overflowed_published_score(write: Write) -> None:
    rows = [f"random,{game.rom_id},{game.random}" for game in get_benchmark_games()]
    for agent in load_published_agents():
        rows += [
            f"{agent.id},{game},{score}" for game, score in get_published_scores(agent).items()
        ]
    (note,) = read_scores(write({"t.csv": "\n".join(["agent,game,score", *rows])})).notes
    assert "1,666,665 is not possible in Kung-Fu Master" in note
