"""Tests for a whole recipe sweep in one process: result, report, plan and errors."""

import dataclasses
import json
from collections.abc import Generator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from inline_engine import InlineEngine

from mlscale.core.engine.jobs import Job, JobEvent, JobFailed, Record
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.run import Run
from mlscale.quant.recipe import plan
from mlscale.quant.recipe import run as recipe
from mlscale.quant.recipe.config import RecipeConfig, make_410m_config


class InProcessEngine(InlineEngine):
    """Runs jobs sequentially in this process, failing those whose key contains `failing`."""

    def __init__(self, failing: str = "") -> None:
        super().__init__()
        self.failing = failing
        self.done: list[str] = []

    def run(
        self, work: str, jobs: Sequence[Job], finished: Mapping[str, Sequence[Record]]
    ) -> Generator[JobEvent]:
        for job in jobs:
            if self.failing and self.failing in job.key:
                yield JobFailed(job, WorkFailed("its worker died"))
                continue
            yield from super().run(work, [job], finished)
            self.done.append(job.key)


@pytest.fixture
def small_config(config: RecipeConfig) -> RecipeConfig:
    return dataclasses.replace(
        config, steps=2, dropouts=(0.0,), dtypes=("float32",), weight_decays=(0.1, 0.0)
    )


@pytest.fixture
def engine(monkeypatch: pytest.MonkeyPatch) -> InProcessEngine:
    in_process = InProcessEngine()
    monkeypatch.setattr(recipe, "make_job_engine", lambda *_, **__: in_process)
    return in_process


def open_grid(config: RecipeConfig, path: Path) -> Run:
    return open_run("quant.recipe", config, out=path)


def test_recipe_sweep_writes_result_report_and_models(
    small_config: RecipeConfig, engine: InProcessEngine, tmp_path: Path
) -> None:
    sweep_config = dataclasses.replace(small_config, keep_models=True, max_grad_norms=(1.0,))
    run = open_grid(sweep_config, tmp_path / "run")
    result = recipe.run(sweep_config, run)
    rows = result.tables["conditions"]
    assert [row["label"] for row in rows] == [
        "decay 0.1, clip 1, dropout 0, float32",
        "decay 0, clip 1, dropout 0, float32",
    ]
    assert all(row["seeds"] == [0, 1] for row in rows)
    assert {row["factor"] for row in result.tables["effects"]} == {"weight_decay"}
    assert result.protocol["control"] == rows[0]["label"]
    assert small_config.data_dir.as_posix() in result.protocol["data"]["origin"]
    assert result.metrics[f"{rows[0]['label']}/loss"].n == 2
    json.dumps(run.finish(result))
    names = {path.name for path in (tmp_path / "run").iterdir()}
    assert names == {
        "run_manifest.json",
        "config.json",
        "metrics.jsonl",
        "result.json",
        "report.html",
        "figures",
        "models",
        "tables",
    }
    assert len(list((tmp_path / "run" / "models").iterdir())) == 2 * 2 + 1
    report = (tmp_path / "run" / "report.html").read_text()
    for text in ("Effect of each factor", "feed-forward out", "decay 0, clip 1", "by site"):
        assert text in report


def test_recipe_sweep_resumes_with_only_missing_seeds(
    small_config: RecipeConfig, engine: InProcessEngine, tmp_path: Path
) -> None:
    one_seed = dataclasses.replace(small_config, seeds=1, report=False)
    first_run = open_grid(one_seed, tmp_path / "run")
    first = recipe.run(one_seed, first_run)
    first_run.finish(first)
    assert len(engine.done) == 4
    engine.done.clear()
    two_seeds = dataclasses.replace(one_seed, seeds=2)
    run = open_grid(two_seeds, tmp_path / "run")
    second = recipe.run(two_seeds, run)
    assert len(engine.done) == 4
    assert all(key.endswith("seed 1") for key in engine.done)
    note, warning = run.notes
    assert "4 of 8 training runs" in note
    assert "not clearly better than that of a bigram table" in warning
    for before, after in zip(first.tables["conditions"], second.tables["conditions"], strict=True):
        assert after["loss"]["values"][0] == before["loss"]["values"][0]


def test_recipe_sweep_keeps_partial_result_when_job_fails(
    small_config: RecipeConfig, engine: InProcessEngine, tmp_path: Path
) -> None:
    engine.failing = "decay 0, clip 1"
    small_config = dataclasses.replace(small_config, report=False)
    with pytest.raises(WorkFailed) as caught:
        recipe.run(small_config, open_grid(small_config, tmp_path / "run"))
    label = "decay 0, clip 1, dropout 0, float32"
    for part in (f"{label}, seed 0: its worker died", "2 of 8 training runs", f"{label}, seed 1"):
        assert part in caught.value.message
    assert caught.value.partial is not None
    assert caught.value.partial.status == "failed"
    assert len(caught.value.partial.tables["conditions"]) == 3


def test_recipe_sweep_without_run_directory_writes_nothing(
    small_config: RecipeConfig,
    engine: InProcessEngine,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    before = sorted(tmp_path.rglob("*"))
    one_seed = dataclasses.replace(small_config, seeds=1, keep_models=True)
    result = recipe.run(one_seed, Run("quant.recipe", one_seed))
    assert result.status == "complete"
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.nightly
def test_recipe_sweep_notes_high_epoch_count(
    small_config: RecipeConfig, engine: InProcessEngine, text_dir: Path
) -> None:
    (text_dir / "a.txt").write_text("abcdefgh" * 30)
    one_seed = dataclasses.replace(
        small_config, steps=40, seeds=1, weight_decays=(0.1,), max_grad_norms=(1.0,)
    )
    run = Run("quant.recipe", one_seed)
    recipe.run(one_seed, run)
    note = run.notes[0]
    assert "12 epochs" in note
    assert "216 tokens" in note


def test_recipe_sweep_rejects_too_many_flops_on_cpu() -> None:
    config = dataclasses.replace(make_410m_config(), device="cpu")
    with pytest.raises(UserError) as caught:
        recipe.run(config, Run("quant.recipe", config))
    for part in ("39 training runs", "407M parameters", "8.18B tokens", "8.7e+20 FLOPs"):
        assert part in caught.value.message
    assert "--plan" in (caught.value.hint or "")
    recipe.check_cpu_budget(RecipeConfig())


def test_recipe_plan_counts_runs_tokens_and_flops(small_config: RecipeConfig) -> None:
    result = plan.run(small_config, Run("quant.recipe_plan", small_config))
    values: dict[str, Any] = {name: metric.value for name, metric in result.metrics.items()}
    assert values["trainings"] == 4 * 2
    assert values["tokens"] == 2 * 4 * 16
    assert values["flops"] == 8 * values["flops_per_training"]
    assert values["device_days"] == pytest.approx(values["flops"] / 1e14 / 86_400)
    assert [row["axes"] for row in result.tables["conditions"]] == [
        ["dropout", "dtype"],
        ["weight decay"],
        ["weight decay", "gradient clipping"],
        ["gradient clipping", "dtype"],
    ]
