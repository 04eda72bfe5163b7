"""Run `atari eval` in the test's own process, with scripted episodes instead of an emulator."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import pytest

from mlscale.core.engine.jobs import Job, JobFailed, JobFinished, JobRecorded, WorkerLost
from mlscale.core.errors import MlscaleError
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.rl.atari import evaluate
from mlscale.rl.atari.config import EvalConfig
from mlscale.rl.atari.play.jobs import EVAL_JOB_FUNCTION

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


def run_failing_evaluation(
    monkeypatch: pytest.MonkeyPatch, engine: ScriptedEngine, **changes: Any
) -> tuple[MlscaleError, Run]:
    settings = make_config(**changes)
    run = Run("atari.eval", settings)
    with pytest.raises(MlscaleError) as caught:
        run_evaluation(monkeypatch, engine, settings, run)
    return caught.value, run
