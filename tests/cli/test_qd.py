"""CLI tests of `mlscale qd`: custom tasks, `--trust`, presets and terminal output."""

import io
import json
from pathlib import Path

import pytest
from rich.console import Console

from mlscale.cli.main import run_command
from mlscale.cli.summary import print_summary
from mlscale.rl.qd.study.terminal import summarize_study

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
