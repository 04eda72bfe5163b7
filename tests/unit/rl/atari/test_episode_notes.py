"""An evaluation says which episodes were truncated and which actions were masked."""

import pytest
import torch
from inline_engine import InlineEngine

import mlscale
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.run import Run
from mlscale.rl.atari import evaluate
from mlscale.rl.atari.agents.base import AgentEntry
from mlscale.rl.atari.agents.network_agent import NetworkAgent
from mlscale.rl.atari.agents.registry import BUILTIN_AGENTS
from mlscale.rl.atari.compare import run_compare
from mlscale.rl.atari.config import CompareConfig, EvalConfig
from mlscale.rl.atari.report.export_tables import build_games_csv_table


@pytest.fixture
def run_eval(monkeypatch, tmp_path):
    monkeypatch.setattr(evaluate, "make_engine", lambda *_, **__: InlineEngine())

    def run(**options):
        config = EvalConfig(report=False, resamples=100, episodes=1, **options)
        opened = open_run("atari.eval", config, out=tmp_path / "run")
        result = evaluate.run(config, opened)
        opened.finish(result)
        (agent,) = result.tables["agents"]
        return result, {row["game"]: row for row in agent["games"]}, "\n".join(opened.notes)

    return run


def test_stop_at_record_ends_only_games_whose_score_cannot_fall(run_eval, tmp_path):
    records = tmp_path / "records.csv"
    records.write_text("game,record,random\nalien,20,0\npong,-1,-21\n")
    options = {"games": "alien,pong", "records": str(records), "max_frames": 1_000}
    result, rows, notes = run_eval(agent="random", stop_at_record=2, **options)
    assert (rows["alien"]["score"], rows["alien"]["ends"]) == (50, {"score cap": 1})
    assert rows["pong"]["ends"] == {"frame cap": 1}
    assert result.protocol["stop_at_record"] == 2
    assert "can subtract points or have no record: Pong" in notes
    scored = mlscale.run(
        "atari.score", file=tmp_path / "run", out=tmp_path / "scored", report=False
    )
    for text in (notes, "\n".join(scored.notes)):
        assert "Alien (1 of 1); these scores are lower bounds" in text
        assert "frame limit in Pong (1 of 1)" in text
    assert [row[-4] for row in build_games_csv_table(result.tables["agents"]).rows] == [1, 1]


@pytest.mark.nightly
def test_eval_notes_the_games_in_which_actions_are_masked(run_eval, monkeypatch):
    def make_agent(task):
        return NetworkAgent(lambda frames: torch.zeros(len(frames), 18), range(18), task)

    monkeypatch.setitem(BUILTIN_AGENTS, "full", AgentEntry(name="full", factory=make_agent))
    _, rows, notes = run_eval(agent="full", games="freeway,alien", protocol="v5", max_frames=8)
    assert rows["freeway"]["policy_actions"] == 18
    assert "policy_actions" not in rows["alien"]
    assert "18 actions, but this protocol offers fewer in Freeway;" in notes


def test_eval_plays_and_notes_the_inferred_action_set(run_eval, monkeypatch):
    def make_agent(task):
        always_up = torch.tensor([[0.0, 1.0, 0.0]])
        return NetworkAgent(lambda frames: always_up.repeat(len(frames), 1), task.action_ids, task)

    monkeypatch.setitem(BUILTIN_AGENTS, "up", AgentEntry(name="up", factory=make_agent))
    _, rows, notes = run_eval(agent="up", games="freeway", max_frames=800)
    assert rows["freeway"]["score"] > 0
    assert "in ALE order: Freeway (3)" in notes


def test_truncated_skiing_is_not_a_record_for_any_reader(run_eval, tmp_path):
    _, rows, _ = run_eval(agent="noop", games="skiing", max_frames=40)
    assert rows["skiing"]["hwrns"] > 1
    assert rows["skiing"]["record_broken"] is False
    for name in (tmp_path, tmp_path / "run", tmp_path / "run/scores.csv"):
        config = CompareConfig(agents=(str(name),), report=False)
        result = run_compare(config, Run("atari.compare", config))
        assert result.metrics["records_broken"].value == 0
