"""`mlscale pretrain study` with in-process jobs: resuming, extending and failure handling."""

import dataclasses
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import wait
from pathlib import Path
from typing import Any

import pytest
from inline_engine import InlineEngine
from labeled_tables import make_labeled_table

from mlscale.core.engine.jobs import Job, JobEvent, JobRecorded, Progress
from mlscale.core.errors import DivergenceError, UserError, WorkFailed
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.pretrain.study import cells
from mlscale.pretrain.study import run as grid
from mlscale.pretrain.study.config import StudyConfig
from mlscale.pretrain.study.jobs import run_cell_job
from mlscale.pretrain.training.config import MODEL_SCALES, ModelScale

pytestmark = pytest.mark.slow

FINISHED_RUNS: list[Any] = []
BOUNDARIES = ("none", "marker")


class CrashingEngine(InlineEngine):
    """An engine that runs jobs sequentially in this process and can crash after some records."""

    def __init__(self, max_records: int | None = None) -> None:
        super().__init__()
        self.left = max_records

    def run(self, work: str, jobs: list[Job], finished: Any) -> Iterator[JobEvent]:
        for event in super().run(work, jobs, finished):
            if isinstance(event, JobRecorded):
                if self.left == 0:
                    raise ConnectionError
                self.left = None if self.left is None else self.left - 1
                if "outcome" in (item := event.record):
                    FINISHED_RUNS.append((item["boundary"], item.get("task"), item.get("model")))
            yield event


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str) -> StudyConfig:
    monkeypatch.setitem(
        MODEL_SCALES,
        "very-low",
        ModelScale(layers=1, width=16, heads=2, inner=32, lr=2e-3, batch_chars=4_096),
    )
    monkeypatch.setattr(grid, "make_job_engine", lambda *_, **__: CrashingEngine())
    (tmp_path / "text.txt").write_text(text[:60_000], encoding="utf-8")
    for name in ("words", "more"):
        table = make_labeled_table({"to read": "1", "to write": "0"})
        (tmp_path / f"{name}.csv").write_text(table)
    return StudyConfig(
        corpus=(str(tmp_path / "text.txt"),),
        tasks=(str(tmp_path / "words.csv"),),
        tokenizers=("bpe",),
        boundaries=BOUNDARIES,  # type: ignore[arg-type]
        seeds=1,
        batch_chars=16_000,
        finetune_epochs=1,
        vocab_size=300,
        num_validations=2,
        device="cpu",
        report=False,
    )


def run_study(config: StudyConfig, out: Path) -> Result:
    FINISHED_RUNS.clear()
    run = open_run("pretrain.study", config, out=out)
    try:
        result = grid.run(config, run)
    except ConnectionError:
        run.finish(Result(study="pretrain.study", status="unfinished"))
        raise
    run.finish(result)
    return result


@pytest.mark.nightly
@pytest.mark.usefixtures("tiny_model_scale")
def test_study_resumes_exactly_after_crash(
    config: StudyConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    uninterrupted = run_study(config, tmp_path / "whole")
    assert (
        len(FINISHED_RUNS) == 1 + 2 * 3
    )  # bag of words; per cell, pretraining and two fine-tuning runs
    with monkeypatch.context() as patch:
        # Crash within the second cell's pretraining records.
        patch.setattr(grid, "make_job_engine", lambda *_, **__: CrashingEngine(9))
        with pytest.raises(ConnectionError):
            run_study(config, tmp_path / "killed")
    before = len(FINISHED_RUNS)
    result = run_study(config, tmp_path / "killed")
    assert 0 < before < 7
    assert len(FINISHED_RUNS) == 7 - before
    assert result.tables == uninterrupted.tables
    shutil.move(tmp_path / "killed", tmp_path / "moved")
    more = dataclasses.replace(config, tasks=(*config.tasks, str(tmp_path / "more.csv")))
    run_study(more, tmp_path / "moved")
    assert {task for _, task, _ in FINISHED_RUNS} == {"more"}  # no encoder is pretrained again


def test_study_rejects_invalid_inputs_before_training(config: StudyConfig, tmp_path: Path) -> None:
    small = dataclasses.replace(config, vocab_size=20)
    short = dataclasses.replace(config, batch_chars=100_000)
    for wrong, message in ((small, "--vocab-size 20"), (short, "one batch of 100,000")):
        out = tmp_path / f"{wrong.batch_chars}"
        with pytest.raises(UserError, match=message):
            run_study(wrong, out)
        assert not FINISHED_RUNS
        assert not (out / "text").exists()
    (tmp_path / "sub").mkdir()
    shutil.copy(tmp_path / "words.csv", tmp_path / "sub" / "words.csv")
    twice = dataclasses.replace(config, tasks=(*config.tasks, str(tmp_path / "sub" / "words.csv")))
    with pytest.raises(UserError, match="--tasks has two tasks named words"):
        run_study(twice, tmp_path / "twice")


def test_study_hints_refer_to_kind_flag(config: StudyConfig, tmp_path: Path) -> None:
    run = Run("pretrain.study", config)
    assert grid.load_study_tasks(config, run)[config.tasks[0]].kind == "classes"
    assert any("--kind" in note for note in run.notes)
    numbers = dataclasses.replace(config, kind="regression")
    assert grid.load_study_tasks(numbers, run)[config.tasks[0]].kind == "number"
    (tmp_path / "words.csv").write_text(make_labeled_table({"to read": "good", "to write": "bad"}))
    with pytest.raises(UserError, match="is not a number") as caught:
        grid.load_study_tasks(numbers, run)
    assert caught.value.hint == "use --kind classes"


@pytest.fixture
def submitted_jobs(monkeypatch: pytest.MonkeyPatch) -> list[Job]:
    """Return a list that collects the grid's jobs, which are submitted but never finish."""
    jobs: list[Job] = []

    class Engine(InlineEngine):
        def run(self, work: str, submitted: list[Job], finished: object) -> Iterator[JobRecorded]:
            jobs.extend(submitted)
            yield JobRecorded(submitted[0], submitted[0].payload["names"])

    monkeypatch.setattr(grid, "make_job_engine", lambda *_, **__: Engine())
    return jobs


def test_study_rejects_new_cells_after_corpus_changes(
    config: StudyConfig, submitted_jobs: list[Job], tmp_path: Path
) -> None:
    run_study(dataclasses.replace(config, boundaries=("none",)), tmp_path / "study")
    corpus_files = set((tmp_path / "study" / "text").iterdir())
    with Path(config.corpus[0]).open("a") as corpus:
        corpus.write("and one more line\n")
    with pytest.raises(UserError, match="the corpus has changed"):
        run_study(config, tmp_path / "study")
    assert set((tmp_path / "study" / "text").iterdir()) == corpus_files
    assert len(submitted_jobs) == 2


def test_study_keeps_original_dtype_when_resumed(
    config: StudyConfig, submitted_jobs: list[Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for device_dtype in ("bfloat16", "float32"):
        monkeypatch.setattr(
            "mlscale.core.engine.dtype_probe.resolve_dtype",
            lambda *_, taken=device_dtype: taken,
        )
        run_study(config, tmp_path / "study")
    payloads = [
        payload
        for job in submitted_jobs
        for payload in (job.payload["pretraining"], *job.payload["tunings"])
    ]
    assert {payload["config"]["dtype"] for payload in payloads if payload} == {"bfloat16"}


@pytest.mark.nightly
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_study_jobs_use_requested_dtype(config, submitted_jobs, tmp_path, dtype) -> None:
    run_study(dataclasses.replace(config, dtype=dtype), tmp_path / "study")
    payloads = [
        payload
        for job in submitted_jobs
        for payload in (job.payload["pretraining"], *job.payload["tunings"])
    ]
    assert {payload["config"]["dtype"] for payload in payloads if payload} == {dtype}


def test_study_job_payloads_use_absolute_paths(
    config: StudyConfig, submitted_jobs: list[Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    run_study(dataclasses.replace(config, tasks=("words.csv",)), Path("study"))
    for job in submitted_jobs:
        for finetune_payload in job.payload["tunings"]:
            assert finetune_payload["config"]["task"] == str(tmp_path / "words.csv")
            assert Path(finetune_payload["config"]["ckpt"]).is_relative_to(tmp_path / "study")
        if job.payload["pretraining"]:
            tokenizer = Path(job.payload["pretraining"]["config"]["tokenizer"])
            assert tokenizer.is_relative_to(tmp_path / "study")


@pytest.mark.usefixtures("tiny_model_scale")
def test_study_rejects_different_dataset_with_same_task_name(
    config: StudyConfig, tmp_path: Path
) -> None:
    config = dataclasses.replace(config, boundaries=("none",))
    run_study(config, tmp_path / "study")
    (tmp_path / "sub").mkdir()
    other = tmp_path / "sub" / "words.csv"
    other.write_text((tmp_path / "words.csv").read_text().replace("to write", "to sing"))
    with pytest.raises(UserError, match="different dataset named words"):
        run_study(dataclasses.replace(config, tasks=(str(other),)), tmp_path / "study")


def test_study_records_diverged_pretraining_as_result(
    config: StudyConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def diverge(_: object, run: Run) -> None:
        assert run.path is not None
        (run.path / "checkpoints" / "2").mkdir(parents=True, exist_ok=True)
        raise WorkFailed("step 3: the loss became nan") from DivergenceError("nan")

    monkeypatch.setattr("mlscale.pretrain.study.jobs.run", diverge)
    result = run_study(config, tmp_path / "study")
    assert [
        (None, "words", "bag-of-words"),
        *[(boundary, None, None) for boundary in BOUNDARIES],
    ] == FINISHED_RUNS
    assert [row["diverged"] for row in result.tables["pretraining"]] == [[0], [0]]
    assert result.tables["answers"][0]["answer"] == "all training runs diverged"
    assert (
        len(list((tmp_path / "study").glob("models/*/checkpoints/2"))) == 2
    )  # kept, because the error names it
    run_study(config, tmp_path / "study")
    assert not FINISHED_RUNS


def test_cell_job_reports_corpus_missing_on_worker() -> None:
    names = {"scale": "very-low", "tokenizer": "bpe", "boundary": "none", "seed": 0}
    pretraining = {"config": {}, "folder": "/none/models/a", "text": "/none/text/b", "chars": 1}
    payload = {"names": names, "pretraining": pretraining, "tunings": []}
    with pytest.raises(UserError, match="/none/text/b was not found"):
        list(run_cell_job({**payload, "device": "cpu"}, ()))


def test_hung_pretraining_sends_no_heartbeats(
    config: StudyConfig, submitted_jobs: list[Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_study(config, tmp_path / "study")
    monkeypatch.setattr("mlscale.pretrain.study.jobs.PROGRESS_POLL_INTERVAL_S", 0.001)
    polls = threading.Semaphore(0)

    def counting_wait(*options: Any) -> Any:
        polls.release()
        return wait(*options)

    def hang(_: object, run: Run) -> None:
        for step in (1, 2):
            run.reporter.progress(step, 4, "")
            for _ in range(20):
                polls.acquire()
        raise WorkFailed("step 3: the loss became nan") from DivergenceError("nan")

    monkeypatch.setattr("mlscale.pretrain.study.jobs.wait", counting_wait)
    monkeypatch.setattr("mlscale.pretrain.study.jobs.run", hang)
    payload = submitted_jobs[1].payload
    heartbeats = [
        item
        for item in run_cell_job({**payload, "device": "cpu"}, ())
        if isinstance(item, Progress)
    ]
    chars = payload["pretraining"]["chars"]
    assert [item.values["chars"] / chars for item in heartbeats] == [0.25, 0.5]


def test_study_cleanup_keeps_unrelated_files_and_symlinks(tmp_path: Path) -> None:
    run_dir, disk = tmp_path / "model", tmp_path / "disk"
    for directory in (run_dir / "checkpoints" / "2", run_dir / "model", disk / "1"):
        directory.mkdir(parents=True)
        (directory / "state.json").touch()
    (run_dir / "tuning").symlink_to(disk)
    job = Job("a", {"pretraining": {"folder": str(run_dir)}})
    (run_dir / "checkpoints" / "letter.txt").touch()
    grid._remove_job_checkpoints(job)
    assert (disk / "1" / "state.json").exists()
    assert (run_dir / "checkpoints" / "letter.txt").exists()
    (run_dir / "checkpoints" / "letter.txt").unlink()
    grid._remove_job_checkpoints(job)
    assert not (run_dir / "checkpoints").exists()
    for name in ("ids.bin", "text.json", "letter.txt"):
        (disk / name).touch()
    cells._remove_generated_files(run_dir / "tuning")
    assert (disk / "ids.bin").exists()  # behind a link
    cells._remove_generated_files(disk)
    assert {path.name for path in disk.iterdir()} == {"1", "letter.txt"}
