"""Tests for `qd study`: the equivalence test, the cost model and a small end-to-end study."""

import dataclasses
import json
import math
import sys
from pathlib import Path

import pytest

from mlscale.cli.main import run_command
from mlscale.commands.qd import QD_RUN_COMMAND, QD_STUDY_COMMAND
from mlscale.commands.resolution import resolve_config
from mlscale.core.config.serialization import to_dict
from mlscale.core.errors import UserError
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.run import Run
from mlscale.rl.qd.study import job
from mlscale.rl.qd.study import run as study
from mlscale.rl.qd.study.config import StudyConfig, get_shared_settings, make_tiny_study_preset
from mlscale.rl.qd.study.results import (
    assess_equivalence,
    compare_batch_sizes,
    describe_findings,
    fit_cost_model,
)
from mlscale.rl.qd.tasks.arm import ArmTask


@pytest.mark.parametrize(
    ("relative_ci", "expected"),
    [
        ((-0.002, 0.004), "same within 1%"),
        ((0.001, 0.004), "same within 1%"),  # significant, but within the margin
        ((-0.03, -0.02), "differs"),
        ((0.005, 0.02), "differs"),
        ((-0.02, 0.001), "inconclusive"),
        (None, "inconclusive"),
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
            "batch_size": batch,
            "verdict": equivalence,
            "generations": generations,
            "difference": relative_ci,
        }

    rows = [
        row(256, "baseline", 4096),
        row(1024, "same within 1%", 1024),
        row(131_072, "differs", 8),
    ]
    findings = describe_findings(rows, 256, None)
    assert findings["same within 1%"] == "Batch size 1,024 compared with 256."
    differs = findings["batches of 131,072"]
    assert "by \N{MINUS SIGN}21.0% to \N{MINUS SIGN}20.0%" in differs
    assert "8 generations" in differs
    assert len(findings) == 2


@pytest.mark.slow  # starts processes
def test_qd_study_runs_each_search_once_across_resumes(tmp_path: Path) -> None:
    config = dataclasses.replace(
        make_tiny_study_preset(), batch_sizes=(512, 2048), evaluations=8192, seeds=2, workers=1
    )
    for num_seeds in (2, 3):
        config = dataclasses.replace(config, seeds=num_seeds)
        run = open_run("qd.study", config, out=tmp_path / "run")
        result = study.run(config, run)
        run.finish(result)
        rows = result.tables["batch_sizes"]
        assert [(row["batch_size"], row["generations"], row["seeds"]) for row in rows] == [
            (512, 16, num_seeds),
            (2048, 4, num_seeds),
        ]
    assert run.notes[0] == "4 of 6 searches are finished already"
    finished = [record for record in run.records if "outcome" in record]
    assert len(finished) == 6
    assert (tmp_path / "run" / "report.html").exists()


def test_qd_study_config_rejects_invalid_batch_sizes() -> None:
    with pytest.raises(UserError, match="--batch-sizes"):
        StudyConfig(batch_sizes=(64, 64))
    with pytest.raises(UserError, match="4,096"):
        StudyConfig(batch_sizes=(64, 4096), evaluations=1000)


def test_qd_study_rejects_invalid_cells_before_starting_jobs() -> None:
    config = dataclasses.replace(make_tiny_study_preset(), cells="32")
    with pytest.raises(UserError, match=r"^[^/]*--cells.*32"):
        study.run(config, Run("qd.study", config))


@pytest.mark.parametrize(
    ("baseline", "scores", "verdict", "difference"),
    [
        ([-100, -101, -99], [-90, -92, -88], "differs", [0.07516, 0.12484]),
        ([-100, -101, -99], [-110, -112, -108], "differs", [-0.12484, -0.07516]),
        ([-100, -101, -99], [-100.5, -101.6, -99.4], "same within 1%", [-0.00748, -0.00252]),
        ([-100, -101, -99], [-80, -121, -99], "inconclusive", [-0.49683, 0.49683]),
        ([-1, 0, 1], [4, 5.5, 6], "differs", None),
        ([-1, 1e-9, 1], [1, 0, -1], "inconclusive", None),
        ([0, 0, 0], [0.001, -0.001, 0], "inconclusive", None),
    ],
)
def test_compare_batch_sizes_handles_negative_and_near_zero_scores(
    baseline: list, scores: list, verdict: str, difference: list | None
) -> None:
    config = StudyConfig(batch_sizes=(4, 8), seeds=3, evaluations=8)
    run = Run("qd.study", config)
    common = {"step": 8, "generation": 1, "coverage": 0.5, "seconds": 1.0, "outcome": "finished"}
    for batch, values in ((4, baseline), (8, scores)):
        for seed, value in enumerate(values):
            run.log({**common, "batch_size": batch, "seed": seed, "qd_score": value})
    tables = compare_batch_sizes(config, run, ArmTask(), {}, status="complete").tables
    row, findings = tables["batch_sizes"][1], tables["verdict"]
    assert row["verdict"] == verdict
    assert row["difference"] == (difference and pytest.approx(difference, abs=1e-5))
    assert ("baseline" in findings) == (difference is None)
    assert ("batches of 8" in findings) == (verdict == "differs")
    # Too few generations cannot explain a higher score.
    assert ("generation" in findings.get("batches of 8", "")) == (scores[0] == -110)


@pytest.mark.parametrize("preset", [None, "paper"])
@pytest.mark.parametrize(
    "options",
    [
        {"task": "arm", "search": "cma-me"},
        {"task": "quadruped"},
        {"task": "quadruped", "descriptor": "gait", "search": "sep-cma-mae"},
        {"task": "sphere"},
        {"task": "rastrigin", "search": "cma-mae"},
        {"task": "Pendulum-v1"},
        {"task": "module:function", "genes": 3, "offset": -2.0},
    ],
)
def test_qd_study_searches_with_the_settings_of_qd_run(options: dict, preset: str | None) -> None:
    config = resolve_config(QD_STUDY_COMMAND, options, preset=preset)
    expected = resolve_config(QD_RUN_COMMAND, options)
    search = config.make_run_config(config.batch_sizes[0], seed=0)
    budget = {"evaluations": config.evaluations}
    assert get_shared_settings(search) == get_shared_settings(expected) | budget
    assert (config.evaluations == 39 * 131_072) == (preset == "paper")


COUNTING_TASK = """
sizes = []

def evaluate(genomes):
    sizes.append(len(genomes))
    return -1 - genomes.sum(axis=1), genomes[:, :2]
"""


def test_search_job_evaluates_each_solution_once_and_resumes_exactly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "counting_task.py").write_text(COUNTING_TASK)
    monkeypatch.syspath_prepend(tmp_path)
    config = StudyConfig(
        task="counting_task:evaluate",
        trust=True,
        genes=3,
        batch_sizes=(4, 8),
        evaluations=42,
        cells="4,4",
        checkpoint_every_s=1e-9,
    )
    settings = to_dict(config.make_run_config(4, seed=1))

    def run_job(folder: Path | None, finished: list, stop_at: int | None = None) -> list[dict]:
        payload, records = {"settings": settings, "device": "cpu", "folder": folder}, []
        for item in job.search_job(payload, finished):
            if isinstance(item, dict):
                records.append(item | {"seconds": None})
                if item["step"] == stop_at:
                    break
        return records

    expected = run_job(None, [])
    sizes = sys.modules["counting_task"].sizes
    held_out_sizes = [4] * math.ceil(16 * expected[-1]["coverage"] / 4)  # the elites, once more
    assert sizes == [4] * 10 + [2] + held_out_sizes
    assert expected[-1]["num_below_offset"] == 16 * expected[-1]["coverage"]
    # The checkpoints are at steps 16 and 20. Those that are ahead of the log must be skipped.
    for num_logged, num_evaluated in ((6, 22), (4, 26), (2, 42)):
        folder = tmp_path / str(num_logged)
        logged = run_job(folder, [], stop_at=24)[:num_logged]
        sys.modules["counting_task"].sizes.clear()
        assert logged + run_job(folder, logged) == expected
        assert sum(sys.modules["counting_task"].sizes) == num_evaluated + sum(held_out_sizes)


@pytest.mark.slow  # starts processes
def test_qd_study_runs_custom_task_and_requires_trust_to_resume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("study_task.py").write_text(COUNTING_TASK)
    command = "qd study --task study_task:evaluate --genes 3 --search cma-me --cells 4,4 --json"
    budget = "--batch-sizes 32,64 --evaluations 128 --seeds 2 --workers 1 --out run"
    assert run_command([*command.split(), *budget.split()]) == 0
    document = json.loads(capsys.readouterr().out)
    protocol = document["protocol"]
    assert (protocol["task"], protocol["search"]) == ("study_task:evaluate", "cma-me")
    assert protocol["seconds"] == "wall time"
    assert "--offset" in document["tables"]["verdict"]["offset"]
    assert not document["metrics"]
    assert "cma-me on study_task:evaluate" in Path("run/report.html").read_text()
    assert run_command(["runs", "resume", "run"]) == 2
    assert "--trust" in capsys.readouterr().err
