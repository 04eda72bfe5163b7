"""Tests for `atari study` jobs: per-run directories and progress."""

import dataclasses
import json
from pathlib import Path
from typing import Any

import pytest

from mlscale.core.config.serialization import from_dict
from mlscale.core.engine.jobs import JobProgressed
from mlscale.core.errors import UserError
from mlscale.core.runs.metrics_log import read_records
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.run import Run
from mlscale.core.sweeps.grid import JobGrid
from mlscale.rl.dqn.atari.config import AtariTrainConfig
from mlscale.rl.dqn.atari.study.config import AtariStudyConfig, make_tiny_study_preset
from mlscale.rl.dqn.atari.study.job import BufferedReporter, train_job
from mlscale.rl.dqn.atari.study.run import StudyProgress, make_jobs
from mlscale.rl.dqn.atari.study.run import run as study
from mlscale.rl.dqn.atari.train import run as train
from mlscale.rl.dqn.learning.value_range import ValueRange


def make_config(**changes: Any) -> AtariStudyConfig:
    small = {"agents": ("dqn",), "learner": "parallel", "network": "compact", "frames": 2_000}
    return dataclasses.replace(make_tiny_study_preset(), **{**small, **changes})


def test_make_jobs_varies_seed_slowest(tmp_path: Path) -> None:
    jobs = make_jobs(make_config(), ["pong", "breakout"], tmp_path)
    assert [job.key for job in jobs] == ["pong-s0", "breakout-s0", "pong-s1", "breakout-s1"]
    assert jobs[2].workspace.output == "pong-s1"
    assert jobs[2].payload["folder"] == str(tmp_path / "pong-s1")
    assert jobs[2].payload["frames"] == 2_048  # rounded up to a multiple of 64 steps


def run_job(job: Any, finished: list[Any]) -> list[Any]:
    payload = {**job.payload, "device": "cpu"}
    return [item for item in train_job(payload, finished) if isinstance(item, dict)]


@pytest.mark.slow
def test_train_job_matches_atari_train_command(tmp_path: Path) -> None:
    job = make_jobs(make_config(), ["breakout"], tmp_path)[1]
    records = run_job(job, [])
    train_config = from_dict(AtariTrainConfig, job.payload["config"], where="job")
    standalone = open_run("atari.train", train_config, out=tmp_path / "alone")
    standalone.finish(train(train_config, standalone))
    assert standalone.records == read_records(tmp_path / "breakout-s1" / "metrics.jsonl") != []
    results = [
        json.loads((tmp_path / name / "result.json").read_text())
        for name in ("alone", "breakout-s1")
    ]
    for part in ("study", "status", "seed", "config", "protocol", "metrics", "notes"):
        assert results[0][part] == results[1][part], part
    assert records[-1]["final_return"] == results[0]["metrics"]["final_return"]["value"]

    # Interrupted while logging: the job yields the missing records without retraining.
    assert run_job(job, records[:5]) == records[5:]
    assert standalone.records == read_records(tmp_path / "breakout-s1" / "metrics.jsonl")


@pytest.mark.slow
def test_train_job_records_diverged_q_values(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ValueRange, "describe_divergence", lambda _: "the Q-values diverged")
    (job, _) = make_jobs(make_config(learner="replay", frames=64), ["breakout"], tmp_path)
    assert run_job(job, [])[-1]["warning"] == "the Q-values diverged"


def test_study_progress_forwards_each_note_once(tmp_path: Path) -> None:
    jobs = make_jobs(make_config(), ["breakout"], tmp_path)
    run = Run("atari.study", make_config())
    grid = JobGrid(work="m:f", jobs=jobs, get_job_key=lambda record: record["name"])
    progress = StudyProgress(run, grid, "frames", 2_048)
    reporter = BufferedReporter(2_048)
    reporter.note("trains for 2,048 frames, not 2,000")
    reporter.progress(3, 7, "loading")
    reporter.progress(1_024, 2_048, "training")
    updates = list(reporter.drain())
    assert [update.values["frames"] for update in updates] == [1_024, 1_024]
    assert list(reporter.drain()) == []
    for job in jobs:
        for update in updates:
            progress.take(JobProgressed(job, update.values))
    assert run.notes == ["breakout-s0: trains for 2,048 frames, not 2,000"]


def test_train_job_with_invalid_settings_leaves_no_directory(tmp_path: Path) -> None:
    (job, _) = make_jobs(make_config(agents=("dqn_rnd",)), ["breakout"], tmp_path)
    with pytest.raises(UserError, match="dqn_rnd"):
        run_job(job, [])
    assert list(tmp_path.iterdir()) == []


def test_train_job_rejects_missing_study_directory(tmp_path: Path) -> None:
    (job, _) = make_jobs(make_config(), ["breakout"], tmp_path / "elsewhere")
    with pytest.raises(UserError, match=r"not found: .*elsewhere"):
        run_job(job, [])


def test_study_rejects_budget_below_finished_runs(tmp_path: Path) -> None:
    config_with_small_budget = make_config(games="breakout")
    run = Run("atari.study", config_with_small_budget, tmp_path)
    names = {"agent": "dqn", "game": "breakout", "seed": 0}
    run.records = [{**names, "outcome": "trained", "frames": 4_000, "final_return": 1.0}]
    with pytest.raises(UserError, match="4,000 frames"):
        study(config_with_small_budget, run)
