"""`mlscale pretrain finetune` with in-process jobs: resuming, extending and model selection."""

import dataclasses
import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from inline_engine import InlineEngine
from labeled_tables import make_labeled_table
from transformers import AutoTokenizer

from mlscale.core.engine.jobs import Job, JobEvent
from mlscale.core.errors import UserError
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result
from mlscale.pretrain.finetune import run as study
from mlscale.pretrain.finetune.config import FinetuneConfig
from mlscale.pretrain.finetune.job import make_paths_absolute, run_finetune_job
from mlscale.pretrain.finetune.model import get_candidate_model_dir, select_best_model
from mlscale.pretrain.trained import find_model_dir, load_trained

EXECUTED_JOBS: list[str] = []


class RecordingEngine(InlineEngine):
    """Adds the keys of the jobs that it runs to `EXECUTED_JOBS`."""

    def run(self, work: str, jobs: list[Job], finished: Any) -> Iterator[JobEvent]:
        EXECUTED_JOBS.extend(job.key for job in jobs)
        return super().run(work, jobs, finished)


@pytest.fixture
def config(
    write_model_dir: Callable[[str], Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> FinetuneConfig:
    monkeypatch.setattr(study, "make_job_engine", lambda *_, **__: RecordingEngine())
    table = tmp_path / "words.csv"
    table.write_text(make_labeled_table({"to read": "1", "to write": "0"}))
    return FinetuneConfig(
        ckpt=write_model_dir("finetune-only"), task=str(table), epochs=1, seeds=1, device="cpu"
    )


def run_finetune(config: FinetuneConfig, out: Path) -> Result:
    EXECUTED_JOBS.clear()
    run = open_run("pretrain.finetune", config, out=out)
    result = study.run(config, run)
    run.finish(result)
    return result


def test_finetune_runs_only_added_seeds_and_baselines(
    config: FinetuneConfig, tmp_path: Path
) -> None:
    first = run_finetune(config, tmp_path / "tuned")
    assert EXECUTED_JOBS == ["trained, seed 0"]
    assert first.protocol["measured_on"] == "test"
    more = dataclasses.replace(config, seeds=2, baselines=("random-start", "bag-of-words"))
    result = run_finetune(more, tmp_path / "tuned")
    assert EXECUTED_JOBS == [
        "random-start, seed 0",
        "bag-of-words, seed 0",
        "trained, seed 1",
        "random-start, seed 1",
    ]
    from_scratch = run_finetune(more, tmp_path / "at-once")
    assert result.tables == from_scratch.tables
    assert result.metrics["bag-of-words/accuracy"].value == 1.0
    assert result.metrics["trained/accuracy"].n == 2
    extended_dir, from_scratch_dir = (tmp_path / name / "model" for name in ("tuned", "at-once"))
    for name in ("config.json", "model.safetensors"):  # of the run with the best validation score
        assert (extended_dir / name).read_bytes() == (from_scratch_dir / name).read_bytes()
    assert result.protocol["model"] == from_scratch.protocol["model"]
    assert not (tmp_path / "tuned" / "kept").exists()


def test_select_best_model_skips_seeds_without_saved_model(
    config: FinetuneConfig, tmp_path: Path
) -> None:
    run = open_run("pretrain.finetune", config, out=tmp_path / "tuned")
    outcomes = [{"seed": seed, "dev": dev} for seed, dev in enumerate((0.5, 0.9, 0.9, 0.95))]
    for seed in range(3):  # the best seed has no saved model, as in earlier versions
        directory = tmp_path / "tuned" / get_candidate_model_dir(seed)
        directory.mkdir(parents=True)
        metadata = {"mlscale_finetuned": {"seed": seed}}
        (directory / "config.json").write_text(json.dumps(metadata))
    assert select_best_model(run, outcomes) == {"seed": 1}
    assert run.notes == ["no saved model found for seed 3"]
    assert select_best_model(run, outcomes) == {"seed": 1}


def test_finetune_job_rejects_changed_dataset(config: FinetuneConfig) -> None:
    (job,) = study.make_finetune_jobs(config, data="another hash", checkpoint_dir=None)
    with pytest.raises(UserError, match="task words has changed"):
        list(run_finetune_job({**job.payload, "device": "cpu"}, ()))


def test_finetune_rejects_resuming_with_different_dataset(
    config: FinetuneConfig, tmp_path: Path
) -> None:
    run_finetune(config, tmp_path / "tuned")
    table = Path(config.task)
    table.write_text(table.read_text().replace("to write", "to sing"))
    with pytest.raises(UserError, match="different dataset named words"):
        run_finetune(config, tmp_path / "tuned")


def test_make_paths_absolute_leaves_task_names_unchanged(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    config = FinetuneConfig(ckpt=Path("run"), task="movies", data=Path("archive"))
    resolved = make_paths_absolute(config)
    assert (resolved.ckpt, resolved.task, resolved.data) == (
        tmp_path / "run",
        "movies",
        tmp_path / "archive",
    )
    for task, expected in (("hf:a/b", "hf:a/b"), ("a/b.csv", str(tmp_path / "a" / "b.csv"))):
        assert make_paths_absolute(dataclasses.replace(config, task=task)).task == expected


def test_finetune_rejects_added_tokens_without_embeddings_before_any_job(
    config: FinetuneConfig, tmp_path: Path
) -> None:
    model_dir = shutil.copytree(find_model_dir(config.ckpt, ""), tmp_path / "extended")
    tokenizer = AutoTokenizer.from_pretrained(model_dir, trust_remote_code=True)
    tokenizer.add_tokens(["to write"])
    tokenizer.save_pretrained(model_dir)
    assert load_trained(model_dir).tokenize([["to read"]])  # other texts still work
    with pytest.raises(UserError, match="gives 'to write' the ID"):
        run_finetune(dataclasses.replace(config, ckpt=model_dir), tmp_path / "tuned")
    assert not EXECUTED_JOBS
