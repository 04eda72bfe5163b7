"""Reading score tables in each supported layout, and rejecting malformed ones."""

import itertools
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mlscale.core.data import columns
from mlscale.core.errors import UserError
from mlscale.rl.atari.games import get_benchmark_games
from mlscale.rl.atari.scores import accumulate
from mlscale.rl.atari.scores.row_batches import ScoreRowBatch
from mlscale.rl.atari.scores.table import ScoreTable, read_scores

ScoresByAgent = dict[str, tuple[dict[str, list[float]], int | None]]


def to_dict(table: ScoreTable) -> ScoresByAgent:
    return {
        agent.agent: ({game: list(score_S) for game, score_S in agent.scores.items()}, agent.frames)
        for agent in table.agents
    }


def write_and_read(workdir: Path, content: str, name: str = "t.csv") -> ScoreTable:
    path = workdir / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content)
    return read_scores(path)


def test_read_scores_averages_episodes_and_sorts_seeds_and_games(tmp_path: Path) -> None:
    table = write_and_read(
        tmp_path,
        "agent,game,seed,episode,score,frames\n"
        "b,Q*bert,10,0,100,2e8\nb,Q*bert,2,0,10,200000000\nb,ALE/Qbert-v5,10,1,300,2e8\n"
        "a,Pong,0,0,-21,\nb,pong,0,0,21,2e8\n",
    )
    assert to_dict(table) == {
        "b": ({"pong": [21.0], "qbert": [10.0, 200.0]}, 200_000_000),
        "a": ({"pong": [-21.0]}, None),
    }


TWO_AGENT_SCORES = {"a": ({"pong": [1.0]}, None), "b": ({"breakout": [3.0], "pong": [-2.5]}, None)}


@pytest.mark.parametrize(
    ("content", "name"),
    [
        ("game,a,b\nPong,1,-2.5\nBreakout,-,3\n", "t.csv"),
        ("Environment,a,b\nPongNoFrameskip-v4,1 ± 0.5,-2.5 ± 2\nBreakout,NaN,3 (1)\n", "t.csv"),
        (",Pong,Breakout\na,1,\nb,\u22122.5,3\n", "t.csv"),
        ("agent;Pong;Breakout\na;1;\nb;-2,5;3,0\n", "t.csv"),
        ("algorithm,env,run_seed,final_return\na,pong,4,1\nb,pong,4,-2.5\nb,breakout,1,3\n", "t"),
        (
            "|algo|env_id|mean_reward|\n|---|---|---:|\n|a|Pong-v4|1|\n|b|Pong-v4|-2.5|\n"
            "|b|CartPole-v1|500|\n|b|Breakout-v4|3|\n",
            "benchmark.md",
        ),
        ('{"a": {"Pong": 1}, "b": {"Pong": [-2.5], "Breakout": 3}}', "t.json"),
        ('[{"game":"pong","a":1,"b":-2.5},{"game":"breakout","a":null,"b":3}]', "t.json"),
    ],
)
def test_read_scores_gives_same_result_for_every_layout(
    tmp_path: Path, content: str, name: str
) -> None:
    assert to_dict(write_and_read(tmp_path, content, name)) == TWO_AGENT_SCORES


def test_read_scores_reads_seed_column_of_wide_table(tmp_path: Path) -> None:
    table = write_and_read(tmp_path, "agent,seed,Pong,Qbert\na,0,18.2,4000\na,1,19.2,4200\n")
    assert to_dict(table) == {"a": ({"pong": [18.2, 19.2], "qbert": [4000.0, 4200.0]}, None)}


def test_read_scores_skips_and_notes_non_benchmark_rows(tmp_path: Path) -> None:
    table = write_and_read(
        tmp_path, "Game,SPR\nAlien,841.9\nSuperhuman,6\nMean HNS,0.616\nCarnival,1\n"
    )
    assert to_dict(table) == {"SPR": ({"alien": [841.9]}, None)}
    assert "57 benchmark games: Superhuman, Mean HNS, Carnival" in table.notes[0]


def test_read_scores_notes_unused_columns_and_empty_rows(tmp_path: Path) -> None:
    table = write_and_read(tmp_path, ",game,score,date\n0,pong,1,2024-01-01\n1,pong,,\n")
    assert to_dict(table) == {"t": ({"pong": [1.0]}, None)}
    assert [note.partition(": ")[2] for note in table.notes] == [
        "columns not used: date",
        "skipped 1 row without a score",
    ]


# Files written by other tools


def test_read_scores_builds_learning_curves_from_frames_column(tmp_path: Path) -> None:
    table = write_and_read(
        tmp_path,
        "agent,game,seed,frames,score\na,pong,0,1000,-20\na,pong,0,2000,5\na,pong,1,2000,7\n",
    )
    assert to_dict(table) == {"a": ({"pong": [5.0, 7.0]}, 2000)}
    (curve,) = table.agents[0].curves
    assert [seed.frames.tolist() for seed in curve.seeds] == [[1000, 2000], [2000]]
    assert [seed.scores.tolist() for seed in curve.seeds] == [[-20, 5], [7]]


def test_read_scores_reads_wandb_chart_export(tmp_path: Path) -> None:
    run = "PongNoFrameskip-v4__dqn_atari__1__1700000001 - charts/episodic_return"
    table = write_and_read(
        tmp_path,
        f'"global_step","{run}","{run}__MIN","{run}__MAX"\n"10","20","1","30"\n"20","21",,',
    )
    assert to_dict(table) == {"dqn_atari": ({"pong": [21]}, 80)}


def test_read_scores_converts_dopamine_iterations_to_frames(tmp_path: Path) -> None:
    rows = [(0, -20.5), (1, -19.0), (0, -20.0), (1, -18.0)]
    text = ", ".join(f'{{"Iteration": {i}, "Value": {x}, "Agent": "DQN"}}' for i, x in rows)
    table = write_and_read(tmp_path, f"[{text}]", "pong_CNN.json")
    assert to_dict(table) == {"DQN": ({"pong": [-19.0, -18.0]}, 2_000_000)}


def test_read_scores_averages_last_monitor_episodes(tmp_path: Path) -> None:
    """The agent name comes from the directory."""
    rows = "".join(f"{10 if k < 50 else 20}.0,100,{k}\n" for k in range(150))
    for seed in (1, 2):
        content = f'#{{"t_start": 1.5, "env_id": "BreakoutNoFrameskip-v4"}}\nr,l,t\n{rows}'
        write_and_read(tmp_path, content, f"dqn/BreakoutNoFrameskip-v4_{seed}/0.monitor.csv")
    table = read_scores(tmp_path / "dqn")
    assert to_dict(table) == {"dqn": ({"breakout": [20.0, 20.0]}, 15_000)}
    assert any(note.startswith("files of one agent and game are pooled") for note in table.notes)


def test_read_scores_merges_monitors_of_parallel_envs(tmp_path: Path) -> None:
    """Episodes are ordered by end time, and frames are summed over environments."""
    for env_index, (start, score) in enumerate([(5.0, 10), (0.0, 20)]):
        rows = "".join(f"{score},100,{k}\n" for k in range(60))
        content = f'#{{"t_start": {start}, "env_id": "PongNoFrameskip-v4"}}\nr,l,t\n{rows}'
        write_and_read(tmp_path, content, f"logs/a2c-Pong_1/{env_index}.monitor.csv")
    ends = sorted([(5.0 + k, 10) for k in range(60)] + [(float(k), 20) for k in range(60)])
    expected = np.mean([score for _, score in ends[-12:]])
    assert to_dict(read_scores(tmp_path / "logs")) == {"a2c": ({"pong": [expected]}, 12_000)}
    other = '#{"t_start": 1, "env_id": "BreakoutNoFrameskip-v4"}\nr,l,t\n1,1,1\n'
    write_and_read(tmp_path, other, "logs/a2c-Pong_1/2.monitor.csv")
    with pytest.raises(
        UserError, match="several games: BreakoutNoFrameskip-v4, PongNoFrameskip-v4"
    ):
        read_scores(tmp_path / "logs")


def test_read_scores_prefers_sb3_evaluations_over_monitors(tmp_path: Path) -> None:
    write_and_read(tmp_path, "r,l,t\n-21,100,1\n", "logs/a2c/PongNoFrameskip-v4_1/0.monitor.csv")
    path = tmp_path / "logs/a2c/PongNoFrameskip-v4_1/evaluations.npz"
    np.savez(path, timesteps=[100, 200], results=[[-20.0, -18.0], [3.0, 4.0]])
    for source in (path, tmp_path / "logs"):
        table = read_scores(source)
        assert to_dict(table) == {"a2c": ({"pong": [3.5]}, 800)}
        assert table.agents[0].curves[0].seeds[0].scores.tolist() == [-19.0, 3.5]
    path.write_text("PK")
    with pytest.raises(UserError, match="not a Stable-Baselines3 evaluations file"):
        read_scores(path)


def test_read_scores_infers_agent_and_game_from_file_names(tmp_path: Path) -> None:
    for name, score in [("dqn_pong", 1), ("ppo-Pong-v5", 2), ("dqn_eval_qbert_2", 3)]:
        write_and_read(tmp_path, f"score\n{score}\n", f"all/{name}.csv")
    with pytest.raises(UserError, match=r"dqn_air_raid\.csv has no scores for the 57"):
        write_and_read(tmp_path, "score\n4\n", "all/dqn_air_raid.csv")
    (tmp_path / "all/pong.vg.json").write_text('{"mark": "area"}')
    table = read_scores(tmp_path / "all")
    assert to_dict(table) == {
        "dqn": ({"pong": [1.0], "qbert": [3.0]}, None),
        "ppo": ({"pong": [2.0]}, None),
    }
    assert table.notes == (
        f"{tmp_path / 'all'}: skipped, not among the 57 benchmark games: air_raid",
    )


def test_read_scores_does_not_treat_episode_lengths_as_training_steps(tmp_path: Path) -> None:
    rows = "\n".join(
        f'{{"game": "pong", "seed": 0, "episode": {k}, "score": {k}, "frames": {900 + k}}}'
        for k in range(4)
    )
    assert to_dict(write_and_read(tmp_path, rows, "metrics.jsonl")) == {
        "metrics": ({"pong": [1.5]}, None)
    }


# Errors


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("game,score\n", "contains no scores"),
        ("agent,game,seed\na,pong,0\n", "missing column 'score'"),
        ("agent,score\na,21\n", "missing column 'game'"),
        ("agent,game,hns\na,pong,1\n", "column 'hns' is already normalized"),
        ("game,scoer\npong,1\n", "column 'scoer'.*'score'"),
        ("agent,pong,brekout\na,0,1\n", "column 'brekout'.*'breakout'"),
        ("game,a,a\npong,0,1\n", "agent 'a' has two columns"),
        ("agent,pong,Pong\na,0,1\n", "game 'pong' has two columns"),
        ("game,score\npong,1\npnog,1\n", "line 3: unknown game 'pnog'"),
        ("game,score\n,1\n", "line 2: blank game"),
        ("agent,game,score\n ,pong,1\n", "line 2: blank agent"),
        ("game,score\npong,abc\n", "line 2: .*'abc'"),
        ("game,score\npong,1_0\n", "line 2: .*'1_0'"),
        ("game,score\npong,-inf\n", "line 2: score '-inf' is not finite"),
        ("game,score\npong,1e16\n", "line 2: score '1e16' is implausibly large"),
        ("game,seed,score\npong,,1\n", "line 2: blank seed"),
        ("game,seed,score\npong,0.5,1\n", "line 2: seed '0.5' is not an integer"),
        ("game,score\npong,1,2\n", "line 2: .*3"),
        (
            "game,score\npong,1\nPong,3\n",
            "lines 2 and 3 both contain agent 't', game 'pong', seed 0",
        ),
        ("game,episode,score\npong,1,1\npong,1,1\n", "lines 2 and 3 both .*, episode 1"),
    ],
)
def test_read_scores_reports_line_and_cause_of_malformed_table(
    tmp_path: Path, content: str, message: str
) -> None:
    with pytest.raises(UserError, match=message) as caught:
        write_and_read(tmp_path, content)
    assert "\n" not in caught.value.message


# Large tables


def make_large_table() -> str:
    lines = ["agent,game,seed,episode,score,frames"]
    lines += [
        f"a{agent},{game.display_name},{seed},{episode},{agent + seed * episode},{agent + 1}e6"
        for episode, agent, game, seed in itertools.product(
            range(3), range(2), get_benchmark_games()[:9], range(2)
        )
    ]
    return "\n".join(lines) + "\n"


def test_columnar_reader_matches_row_reader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mlscale.rl.atari.scores.table.ask_if_normalized", lambda _: None)
    by_rows = to_dict(write_and_read(tmp_path, make_large_table()))
    assert by_rows["a1"][0]["alien"] == [1.0, 2.0]
    assert by_rows["a1"][1] == 2_000_000
    monkeypatch.setattr(columns, "MIN_ARROW_FILE_BYTES", 0)
    monkeypatch.setattr(accumulate, "MIN_PENDING_ROWS_TO_MERGE", 1)
    with monkeypatch.context() as patch:
        patch.setattr(accumulate, "iter_entry_batches", None)  # nothing is read row by row
        assert list(to_dict(write_and_read(tmp_path, make_large_table())).items()) == list(
            by_rows.items()
        )
    with pytest.raises(UserError, match=r"line 110: .*'x'"):
        write_and_read(tmp_path, make_large_table() + "a0,pong,0,0,x,1e6\n")
    twice = make_large_table().splitlines()[50]
    with pytest.raises(UserError, match=r"lines 51 and 110 both contain agent 'a0'.*, episode 1"):
        write_and_read(tmp_path, make_large_table() + twice + "\n")


ROWS = st.lists(
    st.tuples(
        st.integers(0, 2), st.integers(0, 56), st.integers(-(2**40), 2**40), st.integers(-99, 99)
    ),
    min_size=1,
    max_size=40,
)


@given(chunks=st.lists(ROWS, min_size=1, max_size=4))
@settings(max_examples=50)
def test_score_accumulator_matches_python_loop(
    chunks: list[list[tuple[int, int, int, int]]],
) -> None:
    expected: dict[tuple[int, int, int], list[int]] = {}
    totals = accumulate.ScoreAccumulator()
    for chunk in chunks:
        agent, game, seed, score = np.array(chunk, np.int64).T
        rows = ScoreRowBatch(agent, game, seed, seed * 0, None, score.astype(float))
        totals.add(rows)
        for *key, value in chunk:
            expected.setdefault((*key,), []).append(value)  # type: ignore[arg-type]
    actual = {
        mean_row[:3]: (mean_row.mean, mean_row.num_episodes) for mean_row in totals.compute_means()
    }
    assert actual == {key: (sum(x) / len(x), len(x)) for key, x in expected.items()}
    assert len(totals.find_duplicate_keys()) == sum(len(x) > 1 for x in expected.values())
