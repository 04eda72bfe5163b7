"""The whole grid in one process: its result, its report, its plan, what it refuses."""

import dataclasses
import json
from collections.abc import Generator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from mlscale.core.engine.jobs import Event, Failed, Finished, Job, Progress, Record, Recorded
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.runs import Run, open_run
from mlscale.quant.recipe import plan
from mlscale.quant.recipe import run as recipe
from mlscale.quant.recipe.config import RecipeConfig, m410
from mlscale.quant.recipe.job import train_job


class HereEngine:
    """Runs jobs in this process, one after another; some fail."""

    def __init__(self, failing: str = "") -> None:
        self.failing = failing
        self.done: list[str] = []

    def run(
        self, work: str, jobs: Sequence[Job], finished: Mapping[str, Sequence[Record]]
    ) -> Generator[Event]:
        assert work == "mlscale.quant.recipe.job:train_job"
        for job in jobs:
            if self.failing and self.failing in job.key:
                yield Failed(job, WorkFailed("its worker died"))
                continue
            for item in train_job(job.payload, finished[job.key]):
                if item is not None and not isinstance(item, Progress):
                    yield Recorded(job, item)
            self.done.append(job.key)
            yield Finished(job)


@pytest.fixture
def small(config: RecipeConfig) -> RecipeConfig:
    return dataclasses.replace(
        config, steps=2, dropouts=(0.0,), formats=("float32",), weight_decays=(0.1, 0.0)
    )


@pytest.fixture
def engine(monkeypatch: pytest.MonkeyPatch) -> HereEngine:
    made = HereEngine()
    monkeypatch.setattr(recipe, "engine_for", lambda *_, **__: made)
    return made


def open_grid(config: RecipeConfig, path: Path) -> Run:
    return open_run("quant.recipe", config, out=path)


def test_a_grid_is_compared_and_reported(
    small: RecipeConfig, engine: HereEngine, tmp_path: Path
) -> None:
    kept = dataclasses.replace(small, keep_models=True, clips=(1.0,))
    run = open_grid(kept, tmp_path / "run")
    result = recipe.run(kept, run)
    rows = result.tables["conditions"]
    assert [row["label"] for row in rows] == [
        "decay 0.1, clip 1, dropout 0, float32",
        "decay 0, clip 1, dropout 0, float32",
    ]
    assert all(row["seeds"] == [0, 1] for row in rows)
    assert {row["factor"] for row in result.tables["effects"]} == {"weight_decay"}
    assert result.protocol["control"] == rows[0]["label"]
    assert result.protocol["data"]["origin"].startswith("folder ")
    assert result.metrics[f"{rows[0]['label']}/loss"].n == 2
    json.dumps(run.finish(result))
    names = {path.name for path in (tmp_path / "run").iterdir()}
    assert names == {
        "config.json",
        "metrics.jsonl",
        "result.json",
        "report.html",
        "figures",
        "models",
        "tables",
    }
    assert len(list((tmp_path / "run" / "models").iterdir())) == 2 * 2 + 1
    page = (tmp_path / "run" / "report.html").read_text()
    for words in ("What each factor does", "feed-forward out", "decay 0, clip 1", "By site"):
        assert words in page


def test_only_what_is_missing_is_trained(
    small: RecipeConfig, engine: HereEngine, tmp_path: Path
) -> None:
    one = dataclasses.replace(small, seeds=1, report=False)
    begun = open_grid(one, tmp_path / "run")
    first = recipe.run(one, begun)
    begun.finish(first)
    assert len(engine.done) == 4
    engine.done.clear()
    more = dataclasses.replace(one, seeds=2)
    run = open_grid(more, tmp_path / "run")
    second = recipe.run(more, run)
    assert len(engine.done) == 4
    assert all(key.endswith("seed 1") for key in engine.done)
    assert run.notes == ["4 of 8 training runs are finished already"]
    for before, after in zip(first.tables["conditions"], second.tables["conditions"], strict=True):
        assert after["loss"]["values"][0] == before["loss"]["values"][0]


def test_a_training_that_fails_leaves_the_others(
    small: RecipeConfig, engine: HereEngine, tmp_path: Path
) -> None:
    engine.failing = "decay 0, clip 1"
    small = dataclasses.replace(small, report=False)
    with pytest.raises(WorkFailed) as caught:
        recipe.run(small, open_grid(small, tmp_path / "run"))
    assert caught.value.message == (
        "decay 0, clip 1, dropout 0, float32, seed 0: its worker died (2 of 8 training runs "
        "failed: decay 0, clip 1, dropout 0, float32, seed 0; decay 0, clip 1, dropout 0, float32, "
        "seed 1)"
    )
    assert caught.value.partial is not None
    assert caught.value.partial.status == "failed"
    assert len(caught.value.partial.tables["conditions"]) == 3


def test_without_a_folder_nothing_is_written(
    small: RecipeConfig, engine: HereEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    before = sorted(tmp_path.rglob("*"))
    one = dataclasses.replace(small, seeds=1, keep_models=True)
    result = recipe.run(one, Run("quant.recipe", one))
    assert result.status == "complete"
    assert sorted(tmp_path.rglob("*")) == before


def test_a_text_that_is_seen_often_is_said(
    small: RecipeConfig, engine: HereEngine, text_folder: Path
) -> None:
    (text_folder / "a.txt").write_text("abcdefgh" * 30)
    one = dataclasses.replace(small, steps=40, seeds=1, weight_decays=(0.1,), clips=(1.0,))
    run = Run("quant.recipe", one)
    recipe.run(one, run)
    assert run.notes == ["a training run reads the text 12 times: it has 216 tokens"]


def test_what_no_cpu_finishes_is_refused() -> None:
    config = dataclasses.replace(m410(), device="cpu")
    with pytest.raises(UserError) as caught:
        recipe.run(config, Run("quant.recipe", config))
    assert caught.value.message == (
        "39 training runs of 407M parameters on 8.18B tokens are 8.7e+20 FLOPs: too many for a CPU"
    )
    assert "--plan" in (caught.value.hint or "")
    recipe.check_size(RecipeConfig())


def test_the_plan_is_the_grids(small: RecipeConfig) -> None:
    result = plan.run(small, Run("quant.recipe_plan", small))
    values: dict[str, Any] = {name: metric.value for name, metric in result.metrics.items()}
    assert values["trainings"] == 4 * 2
    assert values["tokens"] == 2 * 4 * 16
    assert values["flops"] == 8 * values["flops_per_training"]
    assert values["device_days"] == pytest.approx(values["flops"] / 1e14 / 86_400)
    assert [row["axes"] for row in result.tables["conditions"]] == [
        ["dropout", "number format"],
        ["weight decay"],
        ["weight decay", "clipping"],
        ["clipping", "number format"],
    ]
