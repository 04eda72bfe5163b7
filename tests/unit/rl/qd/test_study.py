"""Tests for `qd study`: the equivalence test, the cost model and a small end-to-end study."""

import dataclasses
from pathlib import Path

import pytest

from mlscale.core.errors import UserError
from mlscale.core.runs import Run, open_run
from mlscale.rl.qd.study import run as study
from mlscale.rl.qd.study.config import StudyConfig, make_tiny_study_preset
from mlscale.rl.qd.study.results import assess_equivalence, describe_findings, fit_cost_model


@pytest.mark.parametrize(
    ("relative_ci", "expected"),
    [
        ((-0.002, 0.004), "same"),
        ((0.001, 0.004), "same"),  # significant, but within the margin
        ((-0.03, -0.02), "differs"),
        ((0.005, 0.02), "differs"),
        ((-0.02, 0.001), "open"),
        (None, "open"),
    ],
)
def test_assess_equivalence_requires_interval_inside_margin(
    relative_ci: tuple | None, expected: str
) -> None:
    assert assess_equivalence(relative_ci) == expected


def test_fit_cost_model_recovers_true_costs() -> None:
    batches = [64, 1024, 65_536]
    costs = fit_cost_model(batches, [(2e-4 + batch * 1e-7) / batch for batch in batches])
    assert costs is not None
    assert costs.fixed_s == pytest.approx(2e-4)
    assert costs.each_s == pytest.approx(1e-7)
    assert costs.min_efficient_batch_size == 18_000
    assert fit_cost_model([64], [1e-6]) is None


def test_describe_findings_names_differing_batch_sizes_and_cause() -> None:
    def row(batch: int, equivalence: str, generations: int) -> dict:
        relative_ci = (-0.21, -0.2)
        return {
            "batch": batch,
            "verdict": equivalence,
            "generations": generations,
            "difference": relative_ci,
        }

    rows = [row(256, "", 4096), row(1024, "same", 1024), row(131_072, "differs", 8)]
    findings = describe_findings(rows, 256, None)
    assert findings["same within 1 %"] == "Batch size 1,024 compared with 256."
    differs = findings["batches of 131,072"]
    assert "by \N{MINUS SIGN}21.0% to \N{MINUS SIGN}20.0%" in differs
    assert "8 generations" in differs
    assert len(findings) == 2


@pytest.mark.slow  # starts processes
def test_qd_study_runs_each_search_once_across_resumes(tmp_path: Path) -> None:
    config = dataclasses.replace(
        make_tiny_study_preset(), batches=(512, 2048), evaluations=8192, seeds=2, workers=1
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


def test_qd_study_config_rejects_invalid_batch_sizes() -> None:
    with pytest.raises(UserError, match="--batch"):
        StudyConfig(batches=(64, 64))
    with pytest.raises(UserError, match="4,096"):
        StudyConfig(batches=(64, 4096), evaluations=1000)


def test_qd_study_rejects_invalid_cells_before_starting_jobs() -> None:
    config = dataclasses.replace(make_tiny_study_preset(), cells="32")
    with pytest.raises(UserError, match=r"^[^/]*--cells.*32"):
        study.run(config, Run("qd.study", config))
