"""Tests for `mlscale runs compare` and the generic training report."""

import json
from pathlib import Path

import markupsafe
import pytest

from mlscale.cli import main
from mlscale.core.report.training import write_training_report
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Metric, Result
from mlscale.core.runs.run import Run
from mlscale.core.system.shell import quote_argument
from mlscale.rl.dqn.config import TrainConfig

Capture = pytest.CaptureFixture[str]


def create_training_run(path: Path, seed: int, *returns: float) -> Run:
    run = open_run("rl.train", TrainConfig(seed=seed), out=path)
    for step, value in enumerate(returns, start=1):
        run.log({"step": step, "episode": step, "return": value, "epsilon": 1.0})
    run.finish(Result(study="rl.train", metrics={"best_return": Metric(max(returns), "", 1)}))
    return run


@pytest.mark.renders_figures
def test_runs_compare_tabulates_settings_metrics_and_curves(
    tmp_path: Path, capsys: Capture
) -> None:
    for seed, returns in ((0, (1.0, 2.0)), (1, (5.0, 3.0))):
        create_training_run(tmp_path / f"run{seed}", seed, *returns)
    names = [str(tmp_path / name) for name in ("run0", "run1")]
    out = str(tmp_path / "both")
    assert main.run_command(["runs", "compare", *names, "--json", "--out", out]) == 0
    rows = json.loads(capsys.readouterr().out)["tables"]["runs"]
    assert [row["settings"] for row in rows] == [{"seed": 0}, {"seed": 1}]
    assert [row["metrics"] for row in rows] == [{"best_return": 2.0}, {"best_return": 5.0}]
    figure = (tmp_path / "both" / "figures" / "training_curves.svg").read_text()
    assert all(text in figure for text in ("run0", "run1", "return"))
    assert "epsilon" not in figure.lower()  # Constant values are not plotted.
    table = (tmp_path / "both" / "tables" / "settings_that_differ.md").read_text()
    assert table.splitlines()[2] == "| seed | 0 | 1 |"
    assert main.run_command(["runs", "show", out]) == 0
    shown = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert ["seed", "0", "1"] in shown
    assert ["best_return", "2", "5", "+3", "(+150.0%)", "better"] in shown
    results = (tmp_path / "both" / "tables" / "results.md").read_text()
    assert results.splitlines()[2] == "| best_return | 2 | 5 |"


@pytest.mark.renders_figures
def test_runs_compare_omits_metric_logged_by_one_run(tmp_path: Path) -> None:
    for name, extra in (("run1", {}), ("run10", {"novelty": 2.0})):
        run = open_run("rl.train", TrainConfig(), out=tmp_path / name)
        for step in (1, 2):
            run.log(
                {"step": step, "return": step} | {key: value * step for key, value in extra.items()}
            )
        run.finish(Result(study="rl.train"))
    names = [str(tmp_path / name) for name in ("run1", "run10")]
    assert main.run_command(["runs", "compare", *names, "-q", "--out", str(tmp_path / "both")]) == 0
    figure = (tmp_path / "both" / "figures" / "training_curves.svg").read_text().lower()
    assert "return" in figure
    assert "novelty" not in figure


def test_runs_compare_rejects_single_run_and_unknown_axis(tmp_path: Path, capsys: Capture) -> None:
    create_training_run(tmp_path / "a", 0, 1.0)
    create_training_run(tmp_path / "b", 0, 1.0)
    names = [str(tmp_path / "a"), str(tmp_path / "b")]
    assert main.run_command(["runs", "compare", names[0]]) == 2
    assert "at least two" in capsys.readouterr().err
    out = ["--out", str(tmp_path / "c")]
    assert main.run_command(["runs", "compare", *names, "--x-axis", "chars", *out]) == 2
    assert "'chars'" in capsys.readouterr().err
    assert not (tmp_path / "c").exists()


def test_training_report_suggests_resume_or_next_commands(tmp_path: Path) -> None:
    run = create_training_run(tmp_path / "my run", 0, 1.0, 2.0)
    write_training_report(run, Result(study="rl.train", status="interrupted"))
    page = (tmp_path / "my run" / "report.html").read_text()
    assert "mlscale runs resume" in page
    write_training_report(run, Result(study="rl.train"), next_commands=("mlscale rl eval RUN",))
    page = (tmp_path / "my run" / "report.html").read_text()
    assert "mlscale runs resume" not in page
    assert f"mlscale rl eval {markupsafe.escape(quote_argument(run.shared_path))}" in page
