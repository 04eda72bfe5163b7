"""A resumed evaluation validates its records and plays only the missing episodes."""

import dataclasses
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from scripted_evaluation import (
    ScriptedEngine,
    get_game_rows,
    make_config,
    make_record,
    run_evaluation,
)

from mlscale.core.errors import UserError
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.rl.atari import evaluate
from mlscale.rl.atari.agents.registry import BUILTIN_AGENTS
from mlscale.rl.atari.config import EvalConfig


@pytest.fixture
def reopen_run(tmp_path: Path) -> Callable[..., Run]:
    """Return a function that opens a run whose metrics.jsonl contains the given records."""

    def reopen(settings: EvalConfig, records: Sequence[Any]) -> Run:
        path = tmp_path / "run"
        first = open_run("atari.eval", settings, out=path)
        first.finish(Result(study="atari.eval", status="interrupted"))
        lines = [r if isinstance(r, str) else json.dumps(r) for r in records]
        (path / "metrics.jsonl").write_text("".join(f"{line}\n" for line in lines))
        return open_run("atari.eval", settings, out=path)

    return reopen


def test_eval_resume_skips_completed_episodes(
    monkeypatch: pytest.MonkeyPatch, reopen_run: Callable[..., Run]
) -> None:
    earlier = [
        make_record("pong", 0, 0, 1),
        make_record("pong", 0, 1, 3),
        make_record("alien", 0, 1, 9),
    ]
    run, engine = reopen_run(make_config(), earlier), ScriptedEngine()
    result = run_evaluation(monkeypatch, engine, make_config(), run)
    assert engine.job_keys == ["alien/0"]
    assert engine.finished["alien/0"] == [earlier[2]]
    assert get_game_rows(result)["pong"]["scores"] == [2.0]
    assert get_game_rows(result)["alien"]["scores"] == [7.0]
    assert "skipping 3 episodes that are already complete" in run.notes


def test_eval_resume_of_complete_run_starts_no_jobs(
    monkeypatch: pytest.MonkeyPatch, reopen_run: Callable[..., Run]
) -> None:
    earlier = [make_record(game, 0, n) for game in ("pong", "alien") for n in range(2)]
    engine = ScriptedEngine()
    result = run_evaluation(monkeypatch, engine, make_config(), reopen_run(make_config(), earlier))
    assert engine.job_keys == []
    assert result.status == "complete"


def test_eval_records_observation_and_rejects_resume_with_another(
    monkeypatch: pytest.MonkeyPatch, reopen_run: Callable[..., Run]
) -> None:
    entry = dataclasses.replace(BUILTIN_AGENTS["noop"], observation="ram")
    monkeypatch.setattr(evaluate, "find_agent", lambda *_, **__: entry)
    settings = make_config(games="pong", episodes=1)
    run = reopen_run(settings, [make_record("pong", 0, 0, observation="ram:128")])
    result = run_evaluation(monkeypatch, ScriptedEngine(), settings, run)
    assert result.protocol["observation"] == "ram:128"
    run.finish(result)
    run = reopen_run(settings, [make_record("pong", 0, 0)])
    with pytest.raises(UserError, match="observation grayscale:4x84x84, not ram:128"):
        run_evaluation(monkeypatch, ScriptedEngine(), settings, run)


def test_eval_ignores_records_outside_requested_games_seeds_and_episodes(
    monkeypatch: pytest.MonkeyPatch, reopen_run: Callable[..., Run]
) -> None:
    beyond = [
        make_record("pong", 0, 7, 1000),  # from a larger --episodes
        make_record("pong", 5, 0, 1000),  # from another seed
        make_record("pong", 5, 1, 1000),
        make_record("breakout", 0, 0, 1000),  # from a game that was not requested
        make_record("breakout", 0, 1, 1000),
    ]
    run, engine = reopen_run(make_config(), beyond), ScriptedEngine()
    result = run_evaluation(monkeypatch, engine, make_config(), run)
    assert engine.job_keys == ["pong/0", "alien/0"]
    assert {game: row["scores"] for game, row in get_game_rows(result).items()} == {
        "alien": [5.0],
        "pong": [5.0],
    }
    assert not any("already complete" in note for note in run.notes)


def test_eval_counts_duplicate_record_once(
    monkeypatch: pytest.MonkeyPatch, reopen_run: Callable[..., Run]
) -> None:
    twice = [make_record("pong", 0, 0, 1), make_record("pong", 0, 0, 1)]
    engine = ScriptedEngine()
    result = run_evaluation(monkeypatch, engine, make_config(), reopen_run(make_config(), twice))
    assert engine.job_keys == ["pong/0", "alien/0"]
    assert get_game_rows(result)["pong"]["scores"] == [3.0]


@pytest.mark.parametrize(
    "invalid_record",
    [
        {},
        {"step": 1},
        {**make_record("pong", 0, 1), "score": None},
        {**make_record("pong", 0, 1), "score": "5"},
        {**make_record("pong", 0, 1), "episode": "1"},
        {**make_record("pong", 0, 1), "episode": -1},
        {**make_record("pong", 0, 1), "episode": True},
        {**make_record("pong", 0, 1), "frames": None},
        {**make_record("pong", 0, 1), "seed": 0.5},
        {**make_record("pong", 0, 1), "game": 3},
        {key: value for key, value in make_record("pong", 0, 1).items() if key != "end"},
    ],
)
def test_eval_reports_line_number_of_invalid_record(
    monkeypatch: pytest.MonkeyPatch, reopen_run: Callable[..., Run], invalid_record: Any
) -> None:
    run, engine = (
        reopen_run(make_config(), [make_record("pong", 0, 0), invalid_record]),
        ScriptedEngine(),
    )
    with pytest.raises(UserError) as caught:
        run_evaluation(monkeypatch, engine, make_config(), run)
    assert caught.value.message.startswith(f"{run.path}/metrics.jsonl: line 2 ")
    assert "atari.eval" in caught.value.message
    assert engine.job_keys == []
