"""A study's jobs: ordinary training runs, each in its directory, found again from the study's."""

import dataclasses
import json
from pathlib import Path
from typing import Any

import pytest

from mlscale.core.config import from_dict
from mlscale.core.engine.jobs import Progressed
from mlscale.core.errors import UserError
from mlscale.core.metrics_log import read_records
from mlscale.core.results import Result
from mlscale.core.runs import Run, open_run
from mlscale.rl.dqn.atari.config import AtariTrainConfig
from mlscale.rl.dqn.atari.study.config import AtariStudyConfig, tiny
from mlscale.rl.dqn.atari.study.job import Heard, train_job
from mlscale.rl.dqn.atari.study.run import StudyProgress, make_jobs
from mlscale.rl.dqn.atari.study.run import run as study
from mlscale.rl.dqn.atari.study.stored import runs_by_game
from mlscale.rl.dqn.atari.train import run as train


def config(**changes: Any) -> AtariStudyConfig:
    small = {"agents": ("dqn",), "learner": "parallel", "network": "compact", "frames": 2_000}
    return dataclasses.replace(tiny(), **{**small, **changes})


def test_jobs_take_turns_on_devices_and_games_come_before_seeds(tmp_path: Path) -> None:
    jobs = make_jobs(config(), ["pong", "breakout"], tmp_path, ["cuda:0", "cuda:1", "cuda:2"])
    assert [job.key for job in jobs] == ["pong-s0", "breakout-s0", "pong-s1", "breakout-s1"]
    devices = [job.payload["config"]["device"] for job in jobs]
    assert devices == ["cuda:0", "cuda:1", "cuda:2", "cuda:0"]
    assert jobs[2].payload["folder"] == str(tmp_path / "pong-s1")
    assert jobs[2].payload["frames"] == 2_048  # 64 steps are taken at a time


def records_of(job: Any, finished: list[Any]) -> list[Any]:
    return [one for one in train_job(job.payload, finished) if isinstance(one, dict)]


@pytest.mark.slow
def test_a_job_is_the_training_run_that_the_command_makes(tmp_path: Path) -> None:
    job = make_jobs(config(), ["breakout"], tmp_path, ["cpu"])[1]
    records = records_of(job, [])
    own = from_dict(AtariTrainConfig, job.payload["config"], where="job")
    alone = open_run("atari.train", own, out=tmp_path / "alone")
    alone.finish(train(own, alone))
    assert alone.records == read_records(tmp_path / "breakout-s1" / "metrics.jsonl") != []
    results = [
        json.loads((tmp_path / name / "result.json").read_text())
        for name in ("alone", "breakout-s1")
    ]
    for part in ("study", "status", "seed", "config", "protocol", "metrics", "notes"):
        assert results[0][part] == results[1][part], part
    assert records[-1]["final_return"] == results[0]["metrics"]["final_return"]["value"]

    # Cut off while it recorded: what is missing comes, and nothing is trained again
    assert records_of(job, records[:5]) == records[5:]
    assert alone.records == read_records(tmp_path / "breakout-s1" / "metrics.jsonl")


def test_what_training_runs_note_is_said_once(tmp_path: Path) -> None:
    jobs = make_jobs(config(), ["breakout"], tmp_path, ["cpu"])
    run = Run("atari.study", config())
    progress = StudyProgress(run, "frames", {job.key: 2_048 for job in jobs})
    heard = Heard(2_048)
    heard.note("trains for 2,048 frames, not 2,000")
    heard.progress(3, 7, "loading")
    heard.progress(1_024, 2_048, "training")
    news = list(heard.news())
    assert [one.values["frames"] for one in news] == [1_024, 1_024]
    assert list(heard.news()) == []
    for job in jobs:
        for one in news:
            progress.take(Progressed(job, one.values))
    assert run.notes == ["breakout-s0: trains for 2,048 frames, not 2,000"]


def test_a_job_that_is_refused_leaves_no_directory(tmp_path: Path) -> None:
    (job, _) = make_jobs(config(agents=("dqn_rnd",)), ["breakout"], tmp_path, ["cpu"])
    with pytest.raises(UserError, match="dqn_rnd learns its bonus from a replay"):
        records_of(job, [])
    assert list(tmp_path.iterdir()) == []


def test_a_job_on_a_machine_without_the_studys_disk_is_refused(tmp_path: Path) -> None:
    (job, _) = make_jobs(config(), ["breakout"], tmp_path / "elsewhere", ["cpu"])
    with pytest.raises(UserError, match="elsewhere is not there"):
        records_of(job, [])


def test_fewer_frames_than_finished_runs_have_had_are_refused(tmp_path: Path) -> None:
    asked = config(games="breakout")
    run = Run("atari.study", asked, tmp_path)
    names = {"agent": "dqn", "game": "breakout", "seed": 0}
    run.records = [{**names, "outcome": "trained", "frames": 4_000, "final_return": 1.0}]
    with pytest.raises(UserError, match="has training runs of 4,000 frames already"):
        study(asked, run)


def write_study(path: Path, **settings: Any) -> Path:
    run = open_run("atari.study", config(**settings), out=path)
    run.finish(Result(study="atari.study"))
    return path


def test_the_training_runs_of_the_first_seed_are_found(tmp_path: Path) -> None:
    path = write_study(tmp_path / "study", games="atari5", seed=3)
    runs = runs_by_game(path)
    assert runs is not None
    assert runs["qbert"] == path / "qbert-s3"
    assert len(runs) == 5
    assert runs_by_game(tmp_path) is None


def test_runs_of_several_agents_are_to_be_named(tmp_path: Path) -> None:
    path = write_study(tmp_path / "study", agents=("dqn", "dqn_mbe"))
    with pytest.raises(UserError, match="has runs of several agents: dqn, dqn_mbe") as error:
        runs_by_game(path)
    assert str(error.value.hint).endswith(f"--ckpt {path}/breakout-dqn-s0,{path}/berzerk-dqn-s0")
