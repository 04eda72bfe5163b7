"""Tests of reading the files of `RecordAtariScores`."""

import dataclasses
import json

import pytest

from mlscale.core.errors import UserError
from mlscale.rl.atari.scores.table import read_scores
from mlscale.rl.atari.user_env.settings import EnvSettings

V5 = EnvSettings(sticky_prob=0.25, action_set="minimal", frame_skip=4, max_frames=108_000)


def format_games(scores, purpose="evaluation", game="pong", start=0, process=1, **changes) -> str:
    common = {"version": 1, "purpose": purpose, "process": process, "start_time": start}
    common |= {"game": game, "frames": 1_000, "steps": 250, "end": "game over"}
    common["settings"] = dataclasses.asdict(dataclasses.replace(V5, **changes))
    return "".join(
        json.dumps(common | {"episode": index, "time": start + index + 1, "score": score}) + "\n"
        for index, score in enumerate(scores)
    )


def get_scores(table) -> dict:
    return {
        agent.agent: {game: runs.tolist() for game, runs in agent.scores.items()}
        for agent in table.agents
    }


def test_workers_are_one_run_and_directories_are_seeds(write):
    files = {
        "ppo/seed1/a.atari.jsonl": format_games([1, 2]),
        "ppo/seed1/b.atari.jsonl": format_games([6], process=2),
        "ppo/seed2/c.atari.jsonl": format_games([10]),
        "ppo/seed2/d.atari.jsonl": format_games([50], game="boxing", action_set="minimal and full"),
        "ppo/seed2/progress.csv": "step,score\n1,-21\n",
    }
    table = read_scores(write(files))
    assert get_scores(table) == {"ppo": {"pong": [3, 10], "boxing": [50]}}
    assert table.agents[0].environment.startswith("matches protocol v5 (wrappers outside")
    assert table.agents[0].frames is None
    assert any("progress.csv: skipped" in note for note in table.notes)


def test_training_is_scored_by_its_last_games_with_measured_frames(write):
    logs = write({"a.atari.jsonl": format_games([-21] * 150 + [20] * 100, "training")})
    (agent,) = read_scores(logs).agents
    assert (agent.scores["pong"].tolist(), agent.frames) == ([20], 250_000)
    assert agent.curves[0].seeds[0].frames.tolist() == [*range(1_000, 250_001, 1_000)]
    assert read_scores(logs, last_episodes=200).agents[0].scores["pong"].tolist() == [-0.5]


def test_other_purposes_and_settings_are_not_pooled(write):
    files = {
        "a.atari.jsonl": format_games([1]),
        "b.atari.jsonl": format_games([2], sticky_prob=0.0, noop_max=30),
        "c.atari.jsonl": format_games([3], frame_skip=2),
        "d.atari.jsonl": format_games([4], unknown=("Mine",)),
        "e.atari.jsonl": format_games([5], "training"),
    }
    table = read_scores(write(files))
    assert {name: scores["pong"] for name, scores in get_scores(table).items()} == {
        "logs (evaluation, v5)": [1],
        "logs (evaluation, nature)": [2],
        "logs (evaluation, custom)": [3],
        "logs (evaluation, custom 2)": [4],
        "logs (training)": [5],
    }
    assert "nearest is v5, but with frame skip 2 instead of 4" in table.agents[2].environment
    assert "Mine could change" in table.agents[3].environment


def test_successive_processes_in_one_directory_get_a_warning(write):
    files = {
        "a.atari.jsonl": format_games([1]),
        "b.atari.jsonl": format_games([2], start=9, process=2),
    }
    assert any("2 successive processes" in note for note in read_scores(write(files)).notes)


def test_only_the_last_line_may_be_incomplete(write):
    text = format_games([1, 2])[:-30]
    assert get_scores(read_scores(write({"a.atari.jsonl": text}))) == {"logs": {"pong": [1]}}
    with pytest.raises(UserError, match="line 2"):
        read_scores(write({"a.atari.jsonl": text + "\n"}))
