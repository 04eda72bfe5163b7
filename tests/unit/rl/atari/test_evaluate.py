"""The scores and progress of `atari eval`, for played and published agents."""

from pathlib import Path

import numpy as np
import pytest
from scripted_evaluation import (
    ScriptedEngine,
    get_game_rows,
    make_config,
    make_record,
    run_evaluation,
)

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.rl.atari.config import EvalConfig
from mlscale.rl.atari.published import find_published_agent, get_published_scores


def test_eval_averages_episodes_per_seed_then_over_seeds(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    engine = ScriptedEngine(
        pong__1=[make_record("pong", 1, 1, 8, end="stuck"), make_record("pong", 1, 0, 4)],
        pong__0=[make_record("pong", 0, 0, 1), make_record("pong", 0, 1, 2, frames=100)],
    )
    settings = make_config(seeds=2, games="pong")
    run = Run("atari.eval", settings)
    result = run_evaluation(monkeypatch, engine, settings, run)
    row = get_game_rows(result)["pong"]
    assert (row["scores"], row["score"], row["seeds"]) == ([1.5, 6.0], 3.75, 2)
    assert (row["episodes"], row["frames"]) == (4, 220)
    assert row["ends"] == {"game over": 3, "stuck": 1}
    assert result.status == "complete"
    assert result.protocol["name"] == "saber"
    assert result.protocol["records"] == "saber-2019"
    assert len(run.records) == 4
    assert "--episodes 100" in run.notes[0]


def test_eval_config_requires_agent_or_checkpoint() -> None:
    with pytest.raises(UserError) as caught:
        EvalConfig()
    assert caught.value.message == "--agent is required"
    assert EvalConfig(ckpt=(Path("x"),)).agent == ""


def test_eval_of_published_agent_starts_no_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    engine, settings = ScriptedEngine(), make_config(agent="Agent57", games="")
    run = Run("atari.eval", settings)
    result = run_evaluation(monkeypatch, engine, settings, run)
    assert engine.job_keys == []
    assert result.protocol["name"] == "published"
    assert any("Agent57" in note and "no episodes were run" in note for note in run.notes)
    scores = get_published_scores(find_published_agent("agent57"))
    assert {game: row["score"] for game, row in get_game_rows(result).items()} == pytest.approx(
        scores
    )


def test_eval_progress_counts_episodes_and_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[tuple[float, float | None, str]] = []

    class Reporter:
        def note(self, text: str) -> None: ...

        def progress(self, completed: float, total: float | None, text: str) -> None:
            seen.append((completed, total, text))

    settings = make_config(games="pong")
    run = Run("atari.eval", settings, reporter=Reporter())
    run_evaluation(monkeypatch, ScriptedEngine(), settings, run)
    assert [(completed, total) for completed, total, _ in seen[:2]] == [(1, 2), (2, 2)]
    assert seen[0][2].startswith("Pong, 40 frames")
    assert seen[1][2].startswith("Pong, 80 frames")
    assert np.all([completed <= (total or completed) for completed, total, _ in seen])
