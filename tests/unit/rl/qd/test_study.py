"""Batch sizes compared: what intervals show, what time is made of, and a small study."""

import dataclasses
from pathlib import Path

import pytest

from mlscale.core.errors import UserError
from mlscale.core.runs import Run, open_run
from mlscale.rl.qd.config import StudyConfig, tiny_study
from mlscale.rl.qd.study import run as study
from mlscale.rl.qd.study.results import fit_costs, judge, verdict


@pytest.mark.parametrize(
    ("ends", "expected"),
    [
        ((-0.002, 0.004), "same"),
        ((0.001, 0.004), "same"),  # apart, by less than matters
        ((-0.03, -0.02), "differs"),
        ((0.005, 0.02), "differs"),
        ((-0.02, 0.001), "open"),
        (None, "open"),
    ],
)
def test_sameness_is_an_interval_inside_the_margin(ends: tuple | None, expected: str) -> None:
    assert judge(ends) == expected


def test_costs_come_back_from_the_times_that_they_make() -> None:
    batches = [64, 1024, 65_536]
    costs = fit_costs(batches, [(2e-4 + batch * 1e-7) / batch for batch in batches])
    assert costs is not None
    assert costs.fixed_s == pytest.approx(2e-4)
    assert costs.each_s == pytest.approx(1e-7)
    assert costs.enough == 18_000
    assert fit_costs([64], [1e-6]) is None


def test_the_verdict_says_where_batches_differ_and_why() -> None:
    def row(batch: int, found: str, generations: int) -> dict:
        ends = (-0.21, -0.2)
        return {"batch": batch, "verdict": found, "generations": generations, "difference": ends}

    rows = [row(256, "", 4096), row(1024, "same", 1024), row(131_072, "differs", 8)]
    found = verdict(rows, 256, None)
    assert found["same within 1 %"] == "Batches of 1,024 beside batches of 256."
    differs = found["batches of 131,072"]
    assert "by \N{MINUS SIGN}21.0 to \N{MINUS SIGN}20.0 %" in differs
    assert "8 generations" in differs
    assert len(found) == 2


@pytest.mark.slow  # it starts processes
def test_a_study_runs_every_search_once(tmp_path: Path) -> None:
    config = dataclasses.replace(
        tiny_study(), batches=(512, 2048), evaluations=8192, seeds=2, workers=1
    )
    for num_seeds in (2, 3):
        config = dataclasses.replace(config, seeds=num_seeds)
        run = open_run("qd.study", config, out=tmp_path / "run")
        result = study.run(config, run)
        run.finish(result)
        rows = result.tables["batches"]
        assert [(row["batch"], row["generations"], row["seeds"]) for row in rows] == [
            (512, 16, num_seeds),
            (2048, 4, num_seeds),
        ]
    assert run.notes[0] == "4 of 6 searches are finished already"
    finished = [record for record in run.records if "outcome" in record]
    assert len(finished) == 6
    assert (tmp_path / "run" / "report.html").exists()


def test_one_size_is_no_comparison() -> None:
    with pytest.raises(UserError, match="--batches"):
        StudyConfig(batches=(64, 64))
    with pytest.raises(UserError, match="--batches 4,096 is more than"):
        StudyConfig(batches=(64, 4096), evaluations=1000)


def test_what_no_search_can_use_is_refused_at_once() -> None:
    config = dataclasses.replace(tiny_study(), cells="32")
    with pytest.raises(UserError, match=r"^--cells 32: the task has 2 descriptors"):
        study.run(config, Run("qd.study", config))
