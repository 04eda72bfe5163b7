"""The games that `atari eval` selects for an agent."""

import dataclasses
from typing import Any

import pytest
from scripted_evaluation import (
    ScriptedEngine,
    get_game_rows,
    make_config,
    make_record,
    run_evaluation,
    run_failing_evaluation,
)

import mlscale
from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.core.runs.stored import read_run
from mlscale.rl.atari import evaluate
from mlscale.rl.atari.agents.base import AgentEntry
from mlscale.rl.atari.agents.registry import BUILTIN_AGENTS
from mlscale.rl.atari.metrics.agent_runs import filter_games
from mlscale.rl.atari.scores.table import read_scores
from mlscale.rl.atari.stored_agents import load_stored_agents


@pytest.mark.parametrize(
    ("changes", "has_note"),
    [
        ({}, True),
        ({"games": "pong"}, False),
        ({"stop_at_record": 2.0}, False),
        ({"max_frames": 1_000}, False),
        ({"protocol": "machado"}, False),
    ],
)
def test_note_names_selected_games_with_long_episodes(monkeypatch, changes, has_note):
    config = make_config(**{"agent": "dqn_mbe", "games": "pong,atlantis", **changes})
    run = Run("atari.eval", config)
    run_evaluation(monkeypatch, ScriptedEngine(), config, run)
    notes = [note.partition(";")[0] for note in run.notes if "very long" in note]
    assert notes == (["episodes of dqn_mbe can be very long in Atlantis"] if has_note else [])


@pytest.fixture
def two_game_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    entry = AgentEntry(
        name="picky",
        factory=BUILTIN_AGENTS["noop"].factory,
        games=("pong", "alien"),
        train_frames=400,
    )
    monkeypatch.setattr(evaluate, "find_agent", lambda name, **_: entry)


@pytest.mark.usefixtures("two_game_agent")
def test_eval_defaults_to_games_that_agent_supports(monkeypatch: pytest.MonkeyPatch) -> None:
    engine, settings = ScriptedEngine(), make_config(agent="picky", games="")
    result = run_evaluation(monkeypatch, engine, settings, Run("atari.eval", settings))
    assert engine.job_keys == ["pong/0", "alien/0"]
    (agent,) = result.tables["agents"]
    assert (agent["agent"], agent["frames"]) == ("picky", 400)


@pytest.mark.parametrize(("games", "frames"), [("pong", 400), ("alien", 800), ("pong,alien", None)])
def test_eval_reports_training_budget_of_evaluated_games(monkeypatch, games, frames):
    entry = dataclasses.replace(
        BUILTIN_AGENTS["noop"], train_frames=400, train_frames_by_game={"alien": 800}
    )
    monkeypatch.setattr(evaluate, "find_agent", lambda name, **_: entry)
    settings = make_config(games=games)
    result = run_evaluation(monkeypatch, ScriptedEngine(), settings, Run("atari.eval", settings))
    assert result.tables["agents"][0]["frames"] == frames


@pytest.mark.usefixtures("two_game_agent")
def test_eval_rejects_games_that_agent_does_not_support(monkeypatch: pytest.MonkeyPatch) -> None:
    error, _ = run_failing_evaluation(
        monkeypatch, ScriptedEngine(), agent="picky", games="pong,breakout,Ms. Pac-Man"
    )
    assert isinstance(error, UserError)
    assert error.message == "agent 'picky' does not support breakout, ms_pacman"
    assert error.hint == "supported games: pong, alien"


def test_eval_defaults_to_all_57_games(monkeypatch: pytest.MonkeyPatch) -> None:
    engine, settings = ScriptedEngine(), make_config(games="", episodes=1)
    run_evaluation(monkeypatch, engine, settings, Run("atari.eval", settings))
    assert len(set(engine.job_keys)) == 57


def test_eval_applies_game_filter_to_published_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = make_config(agent="simple", games="pong,breakout")
    result = run_evaluation(monkeypatch, ScriptedEngine(), settings, Run("atari.eval", settings))
    assert list(get_game_rows(result)) == ["pong", "breakout"]
    error, _ = run_failing_evaluation(
        monkeypatch, ScriptedEngine(), agent="simple", games="pong,surround"
    )
    assert error.message == "agent 'simple' does not support surround"


@pytest.mark.parametrize(
    ("agent", "games"),
    [
        ("a2c/PongNoFrameskip-v4_1/best_model.zip", ["pong"]),
        ("BeamRider-v5__dqn_atari__1.cleanrl_model", ["beam_rider"]),
        ("policy.zip", 57),
        ("pong.pt2", 57),  # exported programs are not tied to a game
    ],
)
def test_eval_infers_game_from_policy_file_name(agent: str, games: Any) -> None:
    run = Run("atari.eval", make_config())
    actual = evaluate._infer_games_from_filename(agent, run)
    assert actual == games or len(actual) == games
    assert len(run.notes) == (games != 57)


def test_whole_benchmark_reports_mean_training_budget(monkeypatch, tmp_path):
    monkeypatch.setattr(evaluate, "make_engine", lambda *_, **__: ScriptedEngine())
    out = tmp_path / "eval"
    mlscale.run("atari.eval", agent="dqn_mbe", games="atari57", episodes=1, out=out, report=False)
    (runs,) = load_stored_agents(read_run(out))
    assert runs.frames == pytest.approx((56 * 10e6 + 37e6) / 57, rel=1e-3)
    assert read_scores(tmp_path).agents[0].frames == runs.frames  # read as a shard
    (pong,) = filter_games([runs], "pong")
    assert pong.frames == pytest.approx(10e6, rel=1e-3)


@pytest.mark.parametrize(
    ("game", "score", "end", "warns"),
    [
        ("skiing", -67, "frame cap", True),
        ("skiing", -3_000, "game over", False),
        ("skiing", -9_000, "frame cap", False),
        ("assault", 9_000, "frame cap", False),
    ],
)
def test_eval_warns_about_record_that_truncation_causes(monkeypatch, game, score, end, warns):
    config = make_config(games=game, episodes=1)
    engine = ScriptedEngine(**{f"{game}__0": [make_record(game, 0, 0, score, end=end)]})
    run = Run("atari.eval", config)
    result = run_evaluation(monkeypatch, engine, config, run)
    assert any("is not a broken record" in note for note in run.notes) == warns
    (row,) = result.tables["agents"][0]["games"]
    is_broken = row["hwrns"] >= 1 and not warns
    assert row["record_broken"] == result.metrics["records_broken"].value == is_broken
