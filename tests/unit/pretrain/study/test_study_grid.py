"""`mlscale pretrain study` with its jobs in this process: what is done is not done again."""

import dataclasses
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import wait
from pathlib import Path
from typing import Any

import pytest

from mlscale.core.engine.jobs import Event, Finished, Job, Progress, Progressed, Recorded
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.results import Result
from mlscale.core.runs import Run, open_run
from mlscale.pretrain.study import cells
from mlscale.pretrain.study import run as grid
from mlscale.pretrain.study.config import StudyConfig
from mlscale.pretrain.study.jobs import run_cell_job
from mlscale.pretrain.training.config import MODEL_SCALES, ModelScale
from mlscale.pretrain.training.trainer import DivergedError

DONE: list[Any] = []
BOUNDARIES = ("none", "marker")


class Inline:
    """An engine that runs one job after another where it is, and is killed after some records."""

    def __init__(self, most_records: int | None = None) -> None:
        self.left = most_records

    def run(self, work: str, jobs: list[Job], finished: Any) -> Iterator[Event]:
        assert work == "mlscale.pretrain.study.jobs:run_cell_job"
        for job in jobs:
            for item in run_cell_job(job.payload, finished[job.key]):
                if isinstance(item, Progress):
                    yield Progressed(job, item.values)
                elif item is not None:
                    if self.left == 0:
                        raise ConnectionError
                    self.left = None if self.left is None else self.left - 1
                    if "outcome" in item:
                        DONE.append((item["boundary"], item.get("task"), item.get("model")))
                    yield Recorded(job, item)
            yield Finished(job)


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str) -> StudyConfig:
    monkeypatch.setitem(
        MODEL_SCALES,
        "very-low",
        ModelScale(layers=1, width=16, heads=2, inner=32, lr=2e-3, batch_chars=4_096),
    )
    monkeypatch.setattr(grid, "engine_for", lambda *_, **__: Inline())
    (tmp_path / "text.txt").write_text(text[:60_000], encoding="utf-8")
    for name in ("words", "more"):
        table = "text,label\n" + "to read,1\nto write,0\n" * 20
        (tmp_path / f"{name}.csv").write_text(table)
    return StudyConfig(
        corpus=(str(tmp_path / "text.txt"),),
        tasks=(str(tmp_path / "words.csv"),),
        tokenizers=("bpe",),
        boundaries=BOUNDARIES,  # type: ignore[arg-type]
        seeds=1,
        batch_chars=16_000,
        tune_epochs=1,
        vocab_size=300,
        num_validations=2,
        device="cpu",
        report=False,
    )


def study(config: StudyConfig, out: Path) -> Result:
    DONE.clear()
    run = open_run("pretrain.study", config, out=out)
    try:
        result = grid.run(config, run)
    except ConnectionError:
        run.finish(Result(study="pretrain.study", status="unfinished"))
        raise
    run.finish(result)
    return result


def test_a_killed_grid_goes_on_to_the_same_result(
    config: StudyConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = study(config, tmp_path / "whole")
    assert len(DONE) == 1 + 2 * 3  # bags of words; each model, tuned, and from random weights
    with monkeypatch.context() as patch:
        # within the second cell's records of pre-training
        patch.setattr(grid, "engine_for", lambda *_, **__: Inline(9))
        with pytest.raises(ConnectionError):
            study(config, tmp_path / "killed")
    before = len(DONE)
    result = study(config, tmp_path / "killed")
    assert 0 < before < 7
    assert len(DONE) == 7 - before
    assert result.tables == whole.tables
    shutil.move(tmp_path / "killed", tmp_path / "moved")
    more = dataclasses.replace(config, tasks=(*config.tasks, str(tmp_path / "more.csv")))
    study(more, tmp_path / "moved")
    assert {task for _, task, _ in DONE} == {"more"}  # nothing is trained beforehand again


def test_what_cannot_be_read_leaves_nothing_behind(config: StudyConfig, tmp_path: Path) -> None:
    small = dataclasses.replace(config, vocab_size=20)
    short = dataclasses.replace(config, batch_chars=100_000)
    for wrong, message in ((small, "has no room for"), (short, "less than one batch of 100,000")):
        out = tmp_path / f"{wrong.batch_chars}"
        with pytest.raises(UserError, match=message):
            study(wrong, out)
        assert not DONE
        assert not (out / "text").exists()
    (tmp_path / "sub").mkdir()
    shutil.copy(tmp_path / "words.csv", tmp_path / "sub" / "words.csv")
    twice = dataclasses.replace(config, tasks=(*config.tasks, str(tmp_path / "sub" / "words.csv")))
    with pytest.raises(UserError, match="--tasks has two called words"):
        study(twice, tmp_path / "twice")


def test_advice_on_labels_names_a_setting_that_the_study_has(
    config: StudyConfig, tmp_path: Path
) -> None:
    run = Run("pretrain.study", config)
    assert grid.load_study_tasks(config, run)[config.tasks[0]].kind == "classes"
    assert any('"kind" in a --config file changes that' in note for note in run.notes)
    assert "--kind" not in " ".join(run.notes)
    numbers = dataclasses.replace(config, kind="regression")
    assert grid.load_study_tasks(numbers, run)[config.tasks[0]].kind == "number"
    (tmp_path / "words.csv").write_text("text,label\n" + "to read,good\nto write,bad\n" * 20)
    with pytest.raises(UserError, match="is not a number") as caught:
        grid.load_study_tasks(numbers, run)
    assert caught.value.hint == '"kind": "classes" in a --config file'


@pytest.fixture
def given(monkeypatch: pytest.MonkeyPatch) -> list[Job]:
    """Return where the jobs of a grid go, which are begun and not finished."""
    jobs: list[Job] = []

    class Engine:
        def run(self, work: str, asked: list[Job], finished: object) -> Iterator[Recorded]:
            jobs.extend(asked)
            yield Recorded(asked[0], asked[0].payload["names"])

    monkeypatch.setattr(grid, "engine_for", lambda *_, **__: Engine())
    return jobs


def test_no_encoder_joins_that_would_read_another_corpus(
    config: StudyConfig, given: list[Job], tmp_path: Path
) -> None:
    study(dataclasses.replace(config, boundaries=("none",)), tmp_path / "study")
    kept = set((tmp_path / "study" / "text").iterdir())
    with Path(config.corpus[0]).open("a") as corpus:
        corpus.write("and one more line\n")
    with pytest.raises(UserError, match="the corpus has changed"):
        study(config, tmp_path / "study")
    assert set((tmp_path / "study" / "text").iterdir()) == kept
    assert len(given) == 2


def test_all_trainings_have_one_number_format(
    config: StudyConfig, given: list[Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for device_takes in ("bfloat16", "float32"):
        monkeypatch.setattr(
            "mlscale.pretrain.runs.resolve_number_format",
            lambda *_, taken=device_takes: taken,
        )
        study(config, tmp_path / "study")
    payloads = [
        one for job in given for one in (job.payload["pretraining"], *job.payload["tunings"])
    ]
    assert {one["config"]["number_format"] for one in payloads if one} == {"bfloat16"}


def test_jobs_do_not_depend_on_where_a_worker_is(
    config: StudyConfig, given: list[Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    study(dataclasses.replace(config, tasks=("words.csv",)), Path("study"))
    for job in given:
        for tuning in job.payload["tunings"]:
            assert tuning["config"]["task"] == str(tmp_path / "words.csv")
            assert Path(tuning["config"]["ckpt"]).is_relative_to(tmp_path / "study")
        if job.payload["pretraining"]:
            tokenizer = Path(job.payload["pretraining"]["config"]["tokenizer"])
            assert tokenizer.is_relative_to(tmp_path / "study")


def test_a_task_with_the_name_of_another_is_refused(config: StudyConfig, tmp_path: Path) -> None:
    config = dataclasses.replace(config, boundaries=("none",))
    study(config, tmp_path / "study")
    (tmp_path / "sub").mkdir()
    other = tmp_path / "sub" / "words.csv"
    other.write_text((tmp_path / "words.csv").read_text().replace("to write", "to sing"))
    with pytest.raises(UserError, match="has results for other texts called words"):
        study(dataclasses.replace(config, tasks=(str(other),)), tmp_path / "study")


def test_a_training_that_diverges_is_a_result(
    config: StudyConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def diverge(_: object, run: Run) -> None:
        assert run.path is not None
        (run.path / "checkpoints" / "2").mkdir(parents=True, exist_ok=True)
        raise WorkFailed("step 3: the loss became nan") from DivergedError("nan")

    monkeypatch.setattr("mlscale.pretrain.study.jobs.run", diverge)
    result = study(config, tmp_path / "study")
    assert [(None, "words", "bag-of-words"), *[(one, None, None) for one in BOUNDARIES]] == DONE
    assert [row["diverged"] for row in result.tables["pretraining"]] == [[0], [0]]
    assert result.tables["answers"][0]["answer"] == "all training runs diverged"
    assert len(list((tmp_path / "study").glob("models/*/checkpoints/2"))) == 2  # it is named
    study(config, tmp_path / "study")
    assert not DONE


def test_a_disk_that_a_machine_does_not_see_is_named() -> None:
    names = {"scale": "very-low", "tokenizer": "bpe", "boundary": "none", "seed": 0}
    pretraining = {"config": {}, "folder": "/none/models/a", "text": "/none/text/b", "chars": 1}
    payload = {"names": names, "pretraining": pretraining, "tunings": []}
    with pytest.raises(UserError, match="is not there"):
        list(run_cell_job(payload, ()))


def test_a_training_that_hangs_gives_no_sign_of_life(
    config: StudyConfig, given: list[Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    study(config, tmp_path / "study")
    monkeypatch.setattr("mlscale.pretrain.study.jobs.PROGRESS_POLL_INTERVAL_S", 0.001)
    looks = threading.Semaphore(0)

    def look(*options: Any) -> Any:
        looks.release()
        return wait(*options)

    def hang(_: object, run: Run) -> None:
        for step in (1, 2):
            run.reporter.progress(step, 4, "")
            for _ in range(20):
                looks.acquire()
        raise WorkFailed("step 3: the loss became nan") from DivergedError("nan")

    monkeypatch.setattr("mlscale.pretrain.study.jobs.wait", look)
    monkeypatch.setattr("mlscale.pretrain.study.jobs.run", hang)
    payload = given[1].payload
    signs = [one for one in run_cell_job(payload, ()) if isinstance(one, Progress)]
    chars = payload["pretraining"]["chars"]
    assert [one.values["chars"] / chars for one in signs] == [0.25, 0.5]


def test_what_the_run_did_not_write_stays(tmp_path: Path) -> None:
    folder, disk = tmp_path / "model", tmp_path / "disk"
    for place in (folder / "checkpoints" / "2", folder / "model", disk / "1"):
        place.mkdir(parents=True)
        (place / "state.json").touch()
    (folder / "tuning").symlink_to(disk)
    job = Job("a", {"pretraining": {"folder": str(folder)}})
    (folder / "checkpoints" / "letter.txt").touch()
    grid._remove_job_checkpoints(job)
    assert (disk / "1" / "state.json").exists()
    assert (folder / "checkpoints" / "letter.txt").exists()
    (folder / "checkpoints" / "letter.txt").unlink()
    grid._remove_job_checkpoints(job)
    assert not (folder / "checkpoints").exists()
    for name in ("ids.bin", "text.json", "letter.txt"):
        (disk / name).touch()
    cells._remove_generated_files(folder / "tuning")
    assert (disk / "ids.bin").exists()  # behind a link
    cells._remove_generated_files(disk)
    assert {one.name for one in disk.iterdir()} == {"1", "letter.txt"}
