"""In-process tests of `atari eval`: resuming, episode accounting and failure handling."""

import dataclasses
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mlscale.core.engine.jobs import Job, JobFailed, JobFinished, JobRecorded, WorkerLost
from mlscale.core.errors import MlscaleError, UserError, WorkFailed
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.rl.atari import evaluate
from mlscale.rl.atari.agents.base import AgentEntry, PolicyOutputError
from mlscale.rl.atari.agents.registry import BUILTIN_AGENTS
from mlscale.rl.atari.config import EvalConfig
from mlscale.rl.atari.play.jobs import EVAL_JOB_FUNCTION
from mlscale.rl.atari.published import find_published_agent, get_published_scores

QUICK_EVAL_OPTIONS = {
    "agent": "noop",
    "report": False,
    "resamples": 100,
    "games": "pong,alien",
    "episodes": 2,
}


def make_config(**changes: Any) -> EvalConfig:
    return EvalConfig(**{**QUICK_EVAL_OPTIONS, **changes})


def make_record(
    game: str, seed: int, episode: int, score: int = 5, **changes: Any
) -> dict[str, Any]:
    fields = {"game": game, "seed": seed, "episode": episode, "score": score, "frames": 40}
    return {**fields, "end": "game over", **changes}


# Full evaluations with a scripted engine


class ScriptedEngine:
    """A fake engine that yields scripted events by job key, or else one record per episode."""

    device = "cpu"
    is_remote = False

    def __init__(self, **events: list[Any]) -> None:
        self.events = {key.replace("__", "/"): job_events for key, job_events in events.items()}
        self.job_keys: list[str] = []
        self.finished: dict[str, list[Any]] = {}

    def run(self, work: str, jobs: Sequence[Job], finished: Mapping[str, Any]) -> Iterator[Any]:
        assert work == EVAL_JOB_FUNCTION
        self.finished = {key: list(records) for key, records in finished.items()}
        for job in jobs:
            self.job_keys.append(job.key)
            recorded = {r["episode"] for r in finished[job.key]}
            game, seed = job.payload["game"], job.payload["seed"]
            wanted = [n for n in range(job.payload["episodes"]) if n not in recorded]
            for event in self.events.get(job.key, [make_record(game, seed, n) for n in wanted]):
                if isinstance(event, MlscaleError):
                    yield JobFailed(job, event, "traceback of the worker")
                elif isinstance(event, str):
                    yield WorkerLost(job, 1, event)
                else:
                    yield JobRecorded(job, event)
            yield JobFinished(job)


def run_evaluation(
    monkeypatch: pytest.MonkeyPatch, engine: ScriptedEngine, settings: EvalConfig, run: Run
) -> Result:
    monkeypatch.setattr(evaluate, "make_engine", lambda *_, **__: engine)
    return evaluate.run(settings, run)


def get_game_rows(result: Result) -> dict[str, Any]:
    (agent,) = result.tables["agents"]
    return {row["game"]: row for row in agent["games"]}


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


def test_eval_resume_of_complete_run_starts_no_jobs(
    monkeypatch: pytest.MonkeyPatch, reopen_run: Callable[..., Run]
) -> None:
    earlier = [make_record(game, 0, n) for game in ("pong", "alien") for n in range(2)]
    engine = ScriptedEngine()
    result = run_evaluation(monkeypatch, engine, make_config(), reopen_run(make_config(), earlier))
    assert engine.job_keys == []
    assert result.status == "complete"


def test_eval_resume_keeps_legacy_sb3_action_settings(
    monkeypatch: pytest.MonkeyPatch, reopen_run: Callable[..., Run]
) -> None:
    deterministic_args = []

    def find(name: str, *, deterministic: Any, **_: Any) -> AgentEntry:
        deterministic_args.append(deterministic)
        return dataclasses.replace(
            BUILTIN_AGENTS["noop"], name="p", fire=True, choice="as it likes"
        )

    monkeypatch.setattr(evaluate, "find_agent", find)
    settings = make_config(agent="p.zip", games="breakout")
    for fields, expected in (({}, (True, False)), ({"fire": True}, (False, True))):
        run = reopen_run(settings, [make_record("breakout", 0, 0, **fields)])
        result = run_evaluation(monkeypatch, ScriptedEngine(), settings, run)
        assert (deterministic_args.pop(), result.protocol["fire"]) == expected
        assert result.protocol["choice"] == "as it likes"
        run.finish(result)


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


def test_eval_scores_no_game_after_invalid_policy_output(monkeypatch: pytest.MonkeyPatch) -> None:
    engine = ScriptedEngine(alien__0=[PolicyOutputError("NaN")])
    with pytest.raises(WorkFailed, match="alien/0: NaN") as caught:
        run_evaluation(monkeypatch, engine, make_config(), Run("atari.eval", make_config()))
    assert caught.value.partial is not None
    assert (caught.value.partial.status, caught.value.partial.tables) == ("failed", {})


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


# Failures


def run_failing_evaluation(
    monkeypatch: pytest.MonkeyPatch, engine: ScriptedEngine, **changes: Any
) -> tuple[MlscaleError, Run]:
    settings = make_config(**changes)
    run = Run("atari.eval", settings)
    with pytest.raises(MlscaleError) as caught:
        run_evaluation(monkeypatch, engine, settings, run)
    return caught.value, run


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


# Game selection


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


def test_eval_config_requires_agent_or_checkpoint() -> None:
    with pytest.raises(UserError) as caught:
        EvalConfig()
    assert caught.value.message == "--agent is required"
    assert EvalConfig(ckpt=(Path("x"),)).agent == ""


def test_eval_defaults_to_all_57_games(monkeypatch: pytest.MonkeyPatch) -> None:
    engine, settings = ScriptedEngine(), make_config(games="", episodes=1)
    run_evaluation(monkeypatch, engine, settings, Run("atari.eval", settings))
    assert len(set(engine.job_keys)) == 57


# Published agents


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


def test_eval_applies_game_filter_to_published_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = make_config(agent="simple", games="pong,breakout")
    result = run_evaluation(monkeypatch, ScriptedEngine(), settings, Run("atari.eval", settings))
    assert list(get_game_rows(result)) == ["pong", "breakout"]
    error, _ = run_failing_evaluation(
        monkeypatch, ScriptedEngine(), agent="simple", games="pong,surround"
    )
    assert error.message == "agent 'simple' does not support surround"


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
