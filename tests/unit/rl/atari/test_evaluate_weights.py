"""An evaluation records its weights, and can be resumed only with the same ones."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from scripted_evaluation import (
    ScriptedEngine,
    get_game_rows,
    make_config,
    run_evaluation,
    run_failing_evaluation,
)

from mlscale.core.engine.jobs import Job
from mlscale.core.errors import UserError
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.run import Run
from mlscale.rl.atari import evaluate
from mlscale.rl.atari.agents.base import AgentEntry
from mlscale.rl.atari.agents.registry import BUILTIN_AGENTS
from mlscale.rl.atari.config import EvalConfig
from mlscale.rl.atari.evaluated_weights import check_weights_unchanged, save_weights_metadata


def make_weights(**digests: str) -> dict[str, dict[str, Any]]:
    return {game: {"sha256": digest, "step": 5} for game, digest in digests.items()}


@pytest.fixture
def run(tmp_path: Path) -> Run:
    run = Run("atari.eval", EvalConfig(agent="random"), tmp_path)
    run.records.append({"game": "pong"})
    return run


def test_check_weights_accepts_unchanged_and_added_games(run: Run, tmp_path: Path) -> None:
    check_weights_unchanged(run, make_weights(pong="a"))  # no weights are recorded yet
    save_weights_metadata(run, make_weights(pong="a", alien="b"))
    assert json.loads((tmp_path / "weights.json").read_text())["alien"]["sha256"] == "b"
    check_weights_unchanged(run, make_weights(pong="a", alien="b"))
    check_weights_unchanged(run, make_weights(pong="a", qbert="c"))  # adding a game is allowed


def test_save_weights_metadata_merges_games_added_later(run: Run, tmp_path: Path) -> None:
    run.records.clear()
    for session_weights in (
        make_weights(pong="a"),
        make_weights(pong="a", alien="b"),
        make_weights(pong="a"),
    ):
        check_weights_unchanged(run, session_weights)
        save_weights_metadata(run, session_weights)
        run.records.append({"game": "pong"})
    stored = json.loads((tmp_path / "weights.json").read_text())
    assert stored == make_weights(pong="a", alien="b")
    with pytest.raises(UserError, match=r"different weights for alien$"):
        check_weights_unchanged(run, make_weights(pong="a", alien="changed"))


def test_save_weights_metadata_overwrites_if_no_episode_is_recorded(
    run: Run, tmp_path: Path
) -> None:
    run.records.clear()
    save_weights_metadata(run, make_weights(pong="a"))
    save_weights_metadata(run, make_weights(alien="b"))
    assert json.loads((tmp_path / "weights.json").read_text()) == make_weights(alien="b")


def test_check_weights_rejects_changed_hash(run: Run, tmp_path: Path) -> None:
    save_weights_metadata(run, make_weights(pong="a", alien="b"))
    with pytest.raises(UserError) as caught:
        check_weights_unchanged(run, make_weights(pong="a", alien="c"))
    assert f"{tmp_path} was started with different weights for alien" in caught.value.message
    assert caught.value.hint is not None
    assert "--ckpt RUN/checkpoints/STEP" in caught.value.hint
    run.records.clear()  # without recorded episodes, no scores can be mixed
    check_weights_unchanged(run, make_weights(alien="c"))


def test_save_weights_metadata_writes_no_file_without_weights(run: Run, tmp_path: Path) -> None:
    save_weights_metadata(run, {})
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("content", ["[", "[]", '{"pong": 3}', '{"pong": {}}'])
def test_check_weights_rejects_corrupt_metadata_file(
    run: Run, tmp_path: Path, content: str
) -> None:
    (tmp_path / "weights.json").write_text(content)
    with pytest.raises(UserError, match=r"weights\.json is corrupt"):
        check_weights_unchanged(run, make_weights(pong="a"))


@pytest.fixture
def set_trained_agent(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Return a function that installs a trained agent whose Pong weights have the given hash."""

    def train(digest: str, games: tuple[str, ...] = ("pong", "alien")) -> None:
        entry = AgentEntry(
            name="learner",
            factory=BUILTIN_AGENTS["noop"].factory,
            games=games,
            note="trained on 400 frames",
            other_games="train others",
            weights={"pong": {"sha256": digest, "step": 100}, "alien": {"sha256": "a"}},
            checkpoints={"pong": Path("runs/p/checkpoints/100")},
        )
        monkeypatch.setattr(evaluate, "find_agent", lambda name, **_: entry)

    return train


def test_eval_result_records_weights_metadata(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, set_trained_agent: Callable[[str], None]
) -> None:
    set_trained_agent("p1")
    settings = make_config(agent="", ckpt=(Path("runs/p"),), games="pong")
    run = open_run("atari.eval", settings, out=tmp_path / "run")
    result = run_evaluation(monkeypatch, ScriptedEngine(), settings, run)
    assert result.protocol["weights"] == {"pong": {"sha256": "p1", "step": 100}}
    assert run.notes[0] == "trained on 400 frames"
    assert json.loads((tmp_path / "run" / "weights.json").read_text()) == result.protocol["weights"]
    (agent,) = result.tables["agents"]
    assert agent["agent"] == "learner"


def test_eval_resume_requires_same_weights(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, set_trained_agent: Callable[[str], None]
) -> None:
    set_trained_agent("p1")
    first, more = (
        make_config(agent="learner", games="pong"),
        make_config(agent="learner", games="pong", episodes=3, ckpt=(Path("moved"),)),
    )
    run = open_run("atari.eval", first, out=tmp_path / "run")
    run.finish(run_evaluation(monkeypatch, ScriptedEngine(), first, run))
    set_trained_agent("p2")
    run = open_run("atari.eval", more, out=tmp_path / "run")
    engine = ScriptedEngine()
    with pytest.raises(UserError, match="different weights for pong"):
        run_evaluation(monkeypatch, engine, more, run)
    run.withdraw()
    assert engine.job_keys == []
    set_trained_agent("p1")
    run = open_run("atari.eval", more, out=tmp_path / "run")
    result = run_evaluation(monkeypatch, ScriptedEngine(), more, run)
    assert get_game_rows(result)["pong"]["episodes"] == 3


def test_eval_records_weights_of_game_added_on_resume(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, set_trained_agent: Callable[..., None]
) -> None:
    settings = make_config(
        agent="learner", games=""
    )  # every game that the agent supports at the time
    for games in (("alien",), ("pong", "alien")):
        set_trained_agent("p1", games)
        run = open_run("atari.eval", settings, out=tmp_path / "run")
        run.finish(run_evaluation(monkeypatch, ScriptedEngine(), settings, run))
    set_trained_agent("p2")
    run = open_run("atari.eval", settings, out=tmp_path / "run")
    with pytest.raises(UserError, match="different weights for pong"):
        run_evaluation(monkeypatch, ScriptedEngine(), settings, run)
    run.withdraw()


def test_eval_passes_checkpoint_paths_to_jobs(
    monkeypatch: pytest.MonkeyPatch, set_trained_agent: Callable[[str], None]
) -> None:
    set_trained_agent("p1")
    payloads = {}
    engine, settings = ScriptedEngine(), make_config(agent="learner")
    play = engine.run

    def run(work: str, jobs: Sequence[Job], finished: Mapping[str, Any]) -> Iterator[Any]:
        payloads.update({job.payload["game"]: job.payload for job in jobs})
        return play(work, jobs, finished)

    engine.run = run  # type: ignore[method-assign]
    run_evaluation(monkeypatch, engine, settings, Run("atari.eval", settings))
    assert payloads["pong"]["agent"] == ""
    assert payloads["pong"]["checkpoints"] == [str(Path("runs/p/checkpoints/100").resolve())]
    assert (payloads["alien"]["agent"], payloads["alien"]["checkpoints"]) == ("learner", [])


def test_eval_unsupported_game_hint_includes_agent_advice(
    monkeypatch: pytest.MonkeyPatch, set_trained_agent: Callable[[str], None]
) -> None:
    set_trained_agent("p1")
    error, _ = run_failing_evaluation(monkeypatch, ScriptedEngine(), agent="learner", games="qbert")
    assert error.hint == "supported games: pong, alien; train others"
