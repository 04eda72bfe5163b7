"""CLI tests of `mlscale qd`: custom tasks, `--trust`, presets and terminal output."""

import csv
import io
import json
from pathlib import Path

import pytest
from rich.console import Console

from mlscale.cli.main import run_command
from mlscale.cli.summary import print_summary
from mlscale.rl.qd.study.terminal import summarize_study
from mlscale.rl.qd.tasks.custom import ONE_SOLUTION_HINT

SOURCE = "def solve(genomes): return -genomes.std(axis=1), genomes[:, :2]\n"
FLAGS = ["--evaluations", "600", "--batch-size", "200", "--cells", "5,5", "--genes", "3", "--json"]


@pytest.fixture(autouse=True)
def _chdir_to_task_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "own_qd_task.py").write_text(SOURCE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)


def test_qd_run_imports_typed_task_but_resume_requires_trust(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert run_command(["qd", "run", "--task", "own_qd_task:solve", *FLAGS, "--out", "run"]) == 0
    metrics = json.loads(capsys.readouterr().out)["metrics"]
    assert metrics["coverage"]["value"] == 1.0
    assert run_command(["runs", "resume", "run"]) == 2
    assert "--trust" in capsys.readouterr().err
    assert run_command(["runs", "resume", "run", "--trust", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["metrics"] == metrics


def test_qd_resume_does_not_import_untrusted_task(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["qd", "run", "--task", "own_qd_task:solve", *FLAGS, "--out", "run"]) == 0
    settings = json.loads(Path("run/config.json").read_text())
    settings |= {"trust": False, "task": "other_qd_task:solve"}
    Path("run/config.json").write_text(json.dumps(settings))
    Path("other_qd_task.py").write_text("raise SystemExit('imported')\n")
    capsys.readouterr()
    assert run_command(["runs", "resume", "run"]) == 2
    assert "requires --trust" in capsys.readouterr().err


def test_qd_run_directory_may_share_name_with_task_module(
    capsys: pytest.CaptureFixture[str],
) -> None:
    command = ["qd", "run", "--task", "own_qd_task:solve", *FLAGS, "--out", "own_qd_task"]
    for _ in range(2):
        assert run_command(command) == 0
    # A package directory shadows the module file, and its code may come from anyone.
    Path("own_qd_task/__init__.py").write_text("raise SystemExit('imported')\n")
    assert run_command([*command[:-1], "other"]) == 2
    assert "names custom code" in capsys.readouterr().err


def test_qd_study_table_fits_80_columns() -> None:
    row = {
        "batch_size": 131_072,
        "generations": 16_384,
        "seeds": 10,
        "qd_score": {"mean": 3189.0, "ci95": None},
        "coverage": {"mean": 0.805, "ci95": None},
        "difference": [-0.2149, -0.2002],
        "verdict": "same within 1%",
        "seconds": 110.66,
    }
    stream = io.StringIO()
    print_summary(
        summarize_study({"tables": {"batch_sizes": [row], "verdict": {}}}),
        Console(file=stream, width=80),
    )
    title, line = stream.getvalue().splitlines()
    assert " ".join(title.split()) == "batch QD-score coverage % diff. % low high verdict time (s)"
    assert " ".join(line.split()) == "131,072 3,189 80.5 -21.49 -20.02 same within 1% 110.66"


def test_qd_quadruped_task_selects_its_own_preset(capsys: pytest.CaptureFixture[str]) -> None:
    command = [
        "qd",
        "run",
        "--task",
        "quadruped",
        "--evaluations",
        "8",
        "--batch-size",
        "8",
        "--json",
    ]
    assert run_command([*command, "--descriptor", "gait", "--out", "run"]) == 0
    config = json.loads(capsys.readouterr().out)["config"]
    assert (config["cells"], config["iso_sigma"]) == ("5,5,5,5", 0.02)


def test_qd_run_invalid_cells_prints_error_and_creates_no_run(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert run_command(["qd", "run", "--cells", "64", "--out", "run"]) == 2
    error = capsys.readouterr().err
    message, hint = error.splitlines()
    assert message.startswith("error: --cells 64: the task has 2 descriptors")
    assert hint.startswith("hint: ")
    assert not Path("run").exists()


def test_resume_says_when_the_run_was_already_complete(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["qd", "run", *FLAGS, "--out", "run"]) == 0
    assert run_command(["runs", "resume", "run"]) == 0
    assert capsys.readouterr().err.count("run was already complete") == 1
    result = Path("run/result.json")
    result.write_text(json.dumps(json.loads(result.read_text()) | {"status": "interrupted"}))
    assert run_command(["runs", "resume", "run"]) == 0
    assert "already complete" not in capsys.readouterr().err


@pytest.mark.renders_figures
def test_qd_run_exports_the_heatmap_and_locates_the_best_solution(
    capsys: pytest.CaptureFixture[str],
) -> None:
    flags = [flag for flag in FLAGS if flag != "--json"]
    assert run_command(["qd", "run", "--task", "own_qd_task:solve", *flags, "--out", "run"]) == 0
    out, err = capsys.readouterr()
    assert "descriptor 1" in Path("run/figures/archive_heatmap.svg").read_text()
    assert f"solutions: {Path('run/archive.csv')}" in err
    rows = csv.DictReader(Path("run/archive.csv").read_text().splitlines())
    best = max(rows, key=lambda row: float(row["objective"]))
    assert f"best solution: cell {best['index']} (index in archive.csv)" in out
    stored = json.loads(Path("run/result.json").read_text())["tables"]["best"]["descriptors"]
    expected = [float(best["measures_0"]), float(best["measures_1"])]
    assert [axis["value"] for axis in stored] == pytest.approx(expected)


@pytest.mark.parametrize(
    ("source", "takes_one_solution"),
    [
        ("def solve(x): return -x.std(), x[:2]", True),
        ("def solve(x): return (1 if x[0] > 0.5 else 0), [x[0], x[1]]", True),
        ("import torch\ndef solve(x): return x.dot(x).item(), x[:2]", True),
        ("def solve(x): return x.std(axis=-1), x[..., :3]", False),
        ("def solve(x): raise ValueError('broken')", False),
    ],
)
def test_qd_run_tells_a_function_of_one_solution_to_accept_a_batch(
    capsys: pytest.CaptureFixture[str], source: str, takes_one_solution: bool
) -> None:
    Path("single.py").write_text(source)
    assert run_command(["qd", "run", "--task", "single.py:solve", *FLAGS]) == 2
    assert ("must accept a batch" in capsys.readouterr().err) == takes_one_solution


def test_qd_run_accepts_the_loop_that_its_hint_suggests() -> None:
    loop = ONE_SOLUTION_HINT.partition("returns ")[2]
    source = f"def evaluate_one(x): return -x.std(), x[:2]\ndef solve(genomes): return {loop}\n"
    Path("looped.py").write_text(source)
    assert run_command(["qd", "run", "--task", "looped.py:solve", *FLAGS]) == 0
