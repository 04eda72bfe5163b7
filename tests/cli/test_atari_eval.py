"""CLI tests of `mlscale atari eval`: corrupt metrics logs and the documented example agent."""

import json
import re
import subprocess
import sys
from importlib import resources
from pathlib import Path

import jsonschema
import pytest

from mlscale.cli import main

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
SCHEMA = json.loads((resources.files("mlscale.core") / "result.schema.json").read_text())

Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def write_interrupted_evaluation(workdir: Path, metrics: str) -> Path:
    """Write the run directory of an interrupted evaluation with the given metrics.jsonl."""
    path = workdir / "run"
    assert (
        main.run_command(
            ["atari", "eval", "--agent", "agent57", "--no-report", "-q", "--out", str(path)]
        )
        == 0
    )
    config = json.loads((path / "config.json").read_text())
    config |= {"agent": "noop", "games": "pong", "episodes": 2}
    (path / "config.json").write_text(json.dumps(config, indent=2) + "\n")
    result = json.loads((path / "result.json").read_text())
    (path / "result.json").write_text(json.dumps({**result, "status": "interrupted"}))
    (path / "metrics.jsonl").write_text(metrics)
    return path


VALID_RECORD_LINE = json.dumps(
    {"game": "pong", "seed": 0, "episode": 0, "score": -21, "frames": 4000, "end": "game over"}
)


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("{", "line 2"),
        ("[]", "line 2"),
        ("{}", "atari.eval"),
        (VALID_RECORD_LINE.replace("-21", '"-21"'), "atari.eval"),
        (VALID_RECORD_LINE.replace(', "end": "game over"', ""), "atari.eval"),
    ],
)
def test_resume_rejects_corrupt_metrics_log_without_modifying_run(
    capsys: Capture, workdir: Path, line: str, error: str
) -> None:
    path = write_interrupted_evaluation(workdir, f"{VALID_RECORD_LINE}\n{line}\n")
    before = {file.name: file.read_bytes() for file in path.iterdir()}
    capsys.readouterr()
    assert main.run_command(["runs", "resume", str(path)]) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert error in err.splitlines()[0]
    assert str(path / "metrics.jsonl") in err.splitlines()[0]
    assert "line 2" in err.splitlines()[0]
    assert err.splitlines()[1].startswith("hint: ")
    assert "Traceback" not in err
    assert {file.name: file.read_bytes() for file in path.iterdir()} == before


def test_eval_runs_example_agent_from_docs(workdir: Path) -> None:
    text = (ROOT / "docs" / "reference" / "atari.md").read_text()
    block, *_ = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    (workdir / "my_module.py").write_text(block)
    assert "--agent my_module:make_agent" in text
    arguments = (
        "atari eval --agent my_module:make_agent --protocol saber --games pong --episodes 2"
        " --max-frames 400 --no-report --json --out run"
    )
    completed = subprocess.run(
        [Path(sys.executable).with_name("mlscale"), *arguments.split()],
        capture_output=True,
        text=True,
        check=False,
        cwd=workdir,
    )
    assert completed.returncode == 0, completed.stderr
    document = json.loads(completed.stdout)
    jsonschema.validate(document, SCHEMA)
    (row,) = document["tables"]["agents"][0]["games"]
    assert (row["game"], row["episodes"], row["frames"]) == ("pong", 2, 800)
    assert row["ends"] == {"frame cap": 2}
