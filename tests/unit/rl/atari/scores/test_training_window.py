"""Every format scores the same training episodes alike, and an ambiguous log gets a question."""

import dataclasses
import json
import re
from statistics import fmean
from unittest.mock import Mock

import numpy as np
import pytest

import mlscale
from mlscale.core.errors import UserError
from mlscale.rl.atari.scores import columnar
from mlscale.rl.atari.scores.table import read_scores
from mlscale.rl.atari.user_env.settings import EnvSettings
from mlscale.rl.dqn.atari.returns import make_return_records

MONITOR = '#{"t_start": 0, "env_id": "PongNoFrameskip-v4"}\nr,l,t'
V5 = EnvSettings(sticky_prob=0.25, action_set="minimal", frame_skip=4, max_frames=108_000)


def make_episodes(count):
    """Return the step, length and score of episodes that get longer and better."""
    rng = np.random.default_rng(count)
    lengths = (rng.integers(700, 1_300, count) * np.linspace(1, 3, count)).astype(int)
    scores = np.linspace(-15, 15, count).astype(int) + rng.integers(-6, 7, count)
    return list(zip(lengths.cumsum().tolist(), lengths.tolist(), scores.tolist(), strict=True))


def score_by_hand(episodes):
    final = [score for step, _, score in episodes if step > 0.9 * episodes[-1][0]][-100:]
    later = [score for step, _, score in episodes if step > 0.5 * episodes[-1][0]]
    return fmean(final if len(final) >= 5 else later[-5:])


def format_table(header, row, episodes):
    rows = (
        row.format(i=i, step=step, length=length, score=score, epsilon=1 / (i + 1))
        for i, (step, length, score) in enumerate(episodes)
    )
    return "\n".join([header, *rows, ""])


def format_games(episodes):
    common = {"version": 1, "purpose": "training", "process": 1, "start_time": 0, "game": "pong"}
    common |= {"end": "game over", "settings": dataclasses.asdict(V5)}
    return "".join(
        json.dumps(common | {"episode": i, "time": i, "score": score, "frames": length}) + "\n"
        for i, (_, length, score) in enumerate(episodes)
    )


TABLES = {
    "monitor": ("0.monitor.csv", MONITOR, "{score},{length},{i}"),
    "cleanrl": ("pong.csv", "global_step,charts/episodic_return", "{step},{score}"),
    "other tag": ("pong.csv", "step,episodes/reward", "{step},{score}"),
    "export": ("pong.csv", "Wall time,Step,Value", "{i},{step},{score}"),
    "wandb": ("pong.csv", "global_step,fresh-sun-1 - episode_return", "{step},{score}"),
    "long": ("all.csv", "agent,game,seed,frames,score", "a,pong,1,{step},{score}"),
    "by step": ("pong.csv", "episode,global_step,reward", "{i},{step},{score}"),
    "by length": ("pong.csv", "episode,steps,reward,epsilon", "{i},{length},{score},{epsilon}"),
}


def get_score(path, **options):
    (agent,) = read_scores(path, **options).agents
    return pytest.approx(agent.scores["pong"].item())


@pytest.mark.parametrize("count", [24, 200, 2_000])
@pytest.mark.parametrize("kind", [*TABLES, "recorded"])
def test_training_episodes_have_one_window_in_every_format(write, kind, count):
    episodes = make_episodes(count)
    if kind == "recorded":
        logs = write({"a.atari.jsonl": format_games(episodes)})
    else:
        name, header, row = TABLES[kind]
        logs = write({name: format_table(header, row, episodes)})
    assert get_score(logs) == score_by_hand(episodes)
    assert get_score(logs, last_episodes=7) == fmean(score for _, _, score in episodes[-7:])
    assert get_score(logs, last_episodes=0) == fmean(score for _, _, score in episodes)


@pytest.mark.parametrize("count", [3, 24, 200, 2_000])
def test_study_records_have_the_same_window(count):
    episodes = make_episodes(count)
    records = [{"step": step, "return": score} for step, _, score in episodes]
    steps = [1, episodes[count // 2][0] + 1]
    first, middle, summary = make_return_records(records, steps, frames=8)
    assert first["return"] == episodes[0][2]
    assert middle["return"] == pytest.approx(score_by_hand(episodes[: count // 2 + 1]))
    assert summary["final_return"] == pytest.approx(score_by_hand(episodes))


@pytest.mark.parametrize(
    ("xs", "expected"), [([10_000, 400_000], 18), ([10_000, 200_000, 200_004, 400_000], 17.5)]
)
def test_final_score_omits_the_first_half_of_training(write, xs, expected):
    ys = [-20, 18] if len(xs) == 2 else [-20, -10, 17, 18]
    curve = {"task": "atari_pong", "method": "dreamer", "seed": 0, "xs": xs, "ys": ys}
    assert get_score(write({"curve.json": json.dumps([curve])})) == expected


def test_episodes_that_end_together_are_not_a_series_of_evaluations(write):
    steps = np.repeat(np.arange(1, 61) * 1_024, [1, 4, 3, 2] * 14 + [4, 3, 2, 1])
    episodes = [(step, 0, index % 40 - 20) for index, step in enumerate(steps.tolist())]
    text = format_table("episode,global_step,reward", "{i},{step},{score}", episodes)
    assert get_score(write({"pong.csv": text})) == score_by_hand(episodes)


def test_running_mean_at_the_ends_of_episodes_is_scored_by_its_last_value(write):
    episodes = make_episodes(300)
    scores = [score for _, _, score in episodes]
    means = [(step, 0, fmean(scores[: i + 1][-100:])) for i, (step, _, _) in enumerate(episodes)]
    logs = write({"pong.csv": format_table(*TABLES["export"][1:], means)})
    assert get_score(logs) == means[-1][2]
    assert get_score(logs, last_episodes=2) == fmean(mean for _, _, mean in means[-2:])


@pytest.mark.parametrize(
    ("header", "row"),
    [
        ("step,episode_return", "{i}000,{score}"),
        ("step,episode_return", "{step},{score}.25"),
        ("step,test/episode_return", "{step},{score}"),
        ("step,eval/return", "{i},{score}"),
    ],
)
def test_ambiguous_log_asks_and_each_suggested_flag_gives_its_score(write, header, row):
    logs = write({"pong.csv": format_table(header, row, make_episodes(80))})
    with pytest.raises(UserError, match="cannot tell") as caught:
        read_scores(logs)
    answers = re.findall(r"--last-episodes (\d+) .*?(-?[\d.]+)\)", caught.value.hint)
    assert len({size for size, _ in answers}) == 3
    for size, score in answers:
        assert get_score(logs, last_episodes=int(size)).expected == pytest.approx(
            float(score), 1e-4
        )


def test_episode_lengths_are_not_read_as_training_steps(write):
    episodes = list({length: (0, length, score) for _, length, score in make_episodes(80)}.values())
    with pytest.raises(UserError, match="lengths"):
        read_scores(write({"pong.csv": format_table("steps,reward", "{length},{score}", episodes)}))


def test_log_with_ascending_steps_is_parsed_once(write, monkeypatch):
    episodes = make_episodes(80)
    logs = write({"pong.csv": format_table("steps,reward", "{step},{score}", episodes)})
    read = Mock(wraps=columnar.iter_column_blocks)
    monkeypatch.setattr(columnar, "iter_column_blocks", read)
    assert get_score(logs) == pytest.approx(score_by_hand(episodes))
    assert read.call_count == 1


def test_last_episodes_selects_episodes_of_a_series_of_evaluations(write):
    rows = "1000,0,-21\n1000,1,-19\n2000,0,2\n2000,1,8\n"
    logs = write({"pong.csv": f"frames,episode,score\n{rows}"})
    assert (get_score(logs), get_score(logs, last_episodes=3)) == (5, -3)


def test_monitor_of_an_evaluation_averages_all_episodes_unless_they_trend(write):
    def write_monitor(episodes):
        return write({"eval/monitor.csv": format_table(*TABLES["monitor"][1:], episodes)})

    assert get_score(write_monitor([(0, 900, score) for score in range(10)])) == 4.5
    with pytest.raises(UserError, match="from training"):
        read_scores(write_monitor(make_episodes(80)))


@pytest.mark.parametrize("column", ["score", "hns"])
def test_score_asks_whether_scores_are_normalized(write, column):
    rows = "alien,0.9\nqbert,1.1\n" if column == "score" else "pong,0.9\nboxing,1.1\n"
    file = write({"mine.csv": f"game,{column}\n{rows}"})

    def get_first_game(**options):
        result = mlscale.run(
            "atari.score", file=file, score_column=column, metric="hns", report=False, **options
        )
        return result.tables["agents"][0]["games"][0]

    with pytest.raises(UserError, match="normalized") as caught:
        get_first_game()
    assert {"--human-normalized", "--no-human-normalized"} <= set(caught.value.hint.split())
    assert round(get_first_game(human_normalized=True)["hns"], 6) in (0.9, 1.1)
    assert get_first_game(human_normalized=False)["score"] in (0.9, 1.1)


def test_merge_as_pools_the_runs_of_one_file(write):
    header = "global_step,fresh-sun-1 - episode_return,wild-dawn-2 - episode_return"
    logs = write({"pong.csv": f"{header}\n1000,1,2\n2000,3,4\n"})
    table = read_scores(logs)
    assert len(table.agents) == 2
    assert any("--merge-as" in note for note in table.notes)
    (agent,) = read_scores(logs, merge_as="ppo").agents
    assert (agent.agent, agent.scores["pong"].tolist()) == ("ppo", [3, 4])


def test_score_rejects_last_episodes_for_final_scores(write):
    with pytest.raises(UserError, match="--last-episodes does not apply"):
        mlscale.run("atari.score", file=write({"a.csv": "game,score\npong,3\n"}), last_episodes=5)
