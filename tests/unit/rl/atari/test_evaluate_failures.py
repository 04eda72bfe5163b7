"""The error and the partial result of an evaluation whose jobs fail."""

from pathlib import Path

import pytest
from scripted_evaluation import (
    ScriptedEngine,
    get_game_rows,
    make_config,
    make_record,
    run_evaluation,
    run_failing_evaluation,
)

from mlscale.core.errors import MlscaleError, UserError, WorkFailed
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.run import Run
from mlscale.rl.atari.agents.base import PolicyOutputError


def test_eval_scores_no_game_after_invalid_policy_output(monkeypatch: pytest.MonkeyPatch) -> None:
    engine = ScriptedEngine(alien__0=[PolicyOutputError("NaN")])
    with pytest.raises(WorkFailed, match="alien/0: NaN") as caught:
        run_evaluation(monkeypatch, engine, make_config(), Run("atari.eval", make_config()))
    assert caught.value.partial is not None
    assert (caught.value.partial.status, caught.value.partial.tables) == ("failed", {})


def test_eval_partial_result_omits_incomplete_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    engine = ScriptedEngine(
        pong__1=[make_record("pong", 1, 0, 900), WorkFailed("the agent raised KeyError", "look")],
        alien__0=[WorkFailed("no heartbeat for 4 s")],
        alien__1=[make_record("alien", 1, 0, 900), WorkFailed("no heartbeat for 4 s")],
    )
    error, _ = run_failing_evaluation(monkeypatch, engine, seeds=2)
    assert (error.exit_code, error.hint) == (1, "look")
    assert (
        error.message
        == "pong/1: the agent raised KeyError (3 of 4 jobs failed: pong/1; alien/0; alien/1)"
    )
    assert error.worker_traceback == "traceback of the worker"
    assert error.partial is not None
    assert error.partial.status == "failed"
    assert {game: row["scores"] for game, row in get_game_rows(error.partial).items()} == {
        "pong": [5.0]
    }


def test_eval_partial_result_has_no_tables_if_no_game_completed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    error, _ = run_failing_evaluation(
        monkeypatch, ScriptedEngine(pong__0=[WorkFailed("broken")]), games="pong"
    )
    assert error.message == "pong/0: broken"
    assert error.partial is not None
    assert (error.partial.status, error.partial.tables) == ("failed", {})
    assert error.partial.protocol["name"] == "saber"
    assert error.partial.protocol["ties"] == "count"


def test_eval_aborts_when_first_three_jobs_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    broken = {f"{game}__0": [WorkFailed("broken")] for game in ("pong", "alien", "qbert", "hero")}
    engine = ScriptedEngine(**broken)
    error, run = run_failing_evaluation(monkeypatch, engine, games="pong,alien,qbert,hero")
    assert engine.job_keys == ["pong/0", "alien/0", "qbert/0"]
    assert error.message == "pong/0: broken (3 of 4 jobs failed: pong/0; alien/0; qbert/0)"
    assert any("first 3 jobs" in note for note in run.notes)


def test_eval_continues_after_three_failures_if_a_job_succeeded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    broken = {f"{game}__0": [WorkFailed("broken")] for game in ("alien", "qbert", "hero")}
    engine = ScriptedEngine(**broken)
    run_failing_evaluation(monkeypatch, engine, games="pong,alien,qbert,hero,freeway")
    assert engine.job_keys == ["pong/0", "alien/0", "qbert/0", "hero/0", "freeway/0"]


@pytest.mark.parametrize(
    ("first", "second", "kind"),
    [
        (UserError("bad file"), UserError("bad file"), UserError),
        (UserError("bad file"), WorkFailed("lost"), UserError),
        (WorkFailed("lost"), UserError("bad file"), WorkFailed),
        (WorkFailed("lost"), WorkFailed("lost"), WorkFailed),
    ],
)
def test_eval_error_type_follows_first_failure(
    monkeypatch: pytest.MonkeyPatch, first: MlscaleError, second: MlscaleError, kind: type
) -> None:
    error, _ = run_failing_evaluation(
        monkeypatch, ScriptedEngine(pong__0=[first], alien__0=[second])
    )
    assert type(error) is kind
    # If a user error prevented all episodes, the CLI removes the run directory.
    assert (error.partial is None) == (kind is UserError)


def test_eval_keeps_other_games_after_user_error_in_one_game(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    error, _ = run_failing_evaluation(
        monkeypatch, ScriptedEngine(pong__0=[UserError("the policy has 5 actions")])
    )
    assert isinstance(error, UserError)
    assert error.partial is not None
    assert list(get_game_rows(error.partial)) == ["alien"]


def test_eval_notes_lost_worker_and_completes(monkeypatch: pytest.MonkeyPatch) -> None:
    engine = ScriptedEngine(
        pong__0=["was killed by signal 9", *(make_record("pong", 0, n) for n in range(2))]
    )
    settings = make_config(games="pong")
    run = Run("atari.eval", settings)
    result = run_evaluation(monkeypatch, engine, settings, run)
    assert result.status == "complete"
    assert any(note.startswith("pong/0: ") and "signal 9" in note for note in run.notes)


def test_eval_report_compares_published_agents_on_completed_games_only(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    settings = make_config(report=True)
    run = open_run("atari.eval", settings, out=tmp_path / "run")
    with pytest.raises(WorkFailed):
        run_evaluation(monkeypatch, ScriptedEngine(alien__0=[WorkFailed("broken")]), settings, run)
    page = (tmp_path / "run" / "report.html").read_text("utf-8")
    run.withdraw()
    assert "15 published agents on the same 1 game (Pong)" in page
