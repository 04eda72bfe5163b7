"""Tests for `--json` output and for progress and text on the console."""

import json
import os
import re
import subprocess
import sys
from importlib import resources
from pathlib import Path
from typing import Any

import jsonschema
import pytest
from platforms import needs_posix
from printed_results import assert_prints_result
from rich.table import Table
from rich.text import Text

from mlscale.cli import main, render
from mlscale.core.config.serialization import from_dict
from mlscale.rl.atari.config import ScoreConfig

SCHEMA = json.loads((resources.files("mlscale.core") / "result.schema.json").read_text())
TABLE = "agent,game,seed,score\na,pong,0,1\na,breakout,0,10\n"


@pytest.fixture(autouse=True)
def working_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "s.csv").write_text(TABLE)
    return tmp_path


def parse_result(text: str) -> dict[str, Any]:
    def reject_constant(name: str) -> None:
        raise AssertionError(f"{name} on stdout")

    document: dict[str, Any] = json.loads(text, parse_constant=reject_constant)
    jsonschema.validate(document, SCHEMA)
    return document


@pytest.mark.parametrize(
    ("arguments", "study"),
    [
        (["atari", "games", "--games", "pong"], "atari.games"),
        (["atari", "agents"], "atari.agents"),
        (["atari", "score", "s.csv", "--no-report"], "atari.score"),
        (["atari", "compare", "s.csv", "--no-report"], "atari.compare"),
        (["runs", "list"], "runs.list"),
        (["doctor"], "doctor"),
    ],
)
def test_json_flag_prints_the_stored_result(
    capsys: pytest.CaptureFixture[str], arguments: list[str], study: str
) -> None:
    assert main.run_command([*arguments, "--json", "--out", "run", "--seed", "5"]) == 0
    out = capsys.readouterr().out
    assert_prints_result(out, "run")
    document = parse_result(out)
    assert (document["study"], document["status"], document["seed"]) == (study, "complete", 5)
    stored_config = json.loads(Path("run/config.json").read_text())
    assert stored_config == {"schema": "mlscale.config/2", **document["config"]}


def test_runs_show_json_prints_stored_result(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run_command(["atari", "score", "s.csv", "--no-report", "--out", "r", "-q"]) == 0
    capsys.readouterr()
    assert main.run_command(["runs", "show", "r", "--json"]) == 0
    out, err = capsys.readouterr()
    assert_prints_result(out, "r")
    assert not err


def test_default_run_directory_is_created_only_for_studies(
    capsys: pytest.CaptureFixture[str], working_dir: Path
) -> None:
    assert main.run_command(["atari", "games", "--json"]) == 0
    assert sorted(path.name for path in working_dir.iterdir()) == ["s.csv"]
    assert main.run_command(["atari", "score", "s.csv", "--no-report", "-q"]) == 0
    (run,) = (working_dir / "runs" / "atari.score").iterdir()
    assert run.match("*Z-s-s0")
    capsys.readouterr()


def test_json_flag_prints_nothing_on_user_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run_command(["atari", "score", "nosuch.csv", "--json"]) == 2
    assert capsys.readouterr().out == ""


def test_stored_config_reproduces_run(capsys: pytest.CaptureFixture[str]) -> None:
    command = ["atari", "score", "s.csv", "--no-report", "--metric", "hns", "--resamples", "200"]
    assert main.run_command([*command, "--json", "--out", "a"]) == 0
    first = parse_result(capsys.readouterr().out)
    replay = ["atari", "score", "--config", "a/config.json", "--json", "--out", "b"]
    assert main.run_command(replay) == 0
    second = parse_result(capsys.readouterr().out)
    for key in ("config", "metrics", "tables", "protocol"):
        assert first[key] == second[key], key
    assert from_dict(ScoreConfig, first["config"], where="x").resamples == 200


@pytest.mark.parametrize(
    "arguments",
    [
        ["atari", "games"],
        ["atari", "agents"],
        ["atari", "score", "s.csv", "--no-report"],
        ["atari", "score", "s.csv", "--no-report", "--metric", "all"],
        ["runs", "list"],
    ],
)
@pytest.mark.parametrize("json_out", [False, True])
def test_piped_output_has_no_control_codes(
    capsys: pytest.CaptureFixture[str], arguments: list[str], json_out: bool
) -> None:
    assert main.run_command([*arguments, *(["--json"] if json_out else [])]) == 0
    out, err = capsys.readouterr()
    assert out
    assert not {c for c in out + err if not c.isprintable()} - {"\n"}


def run_with_encoding(encoding: str, *arguments: str | bytes) -> subprocess.CompletedProcess[bytes]:
    environment = {**os.environ, "PYTHONIOENCODING": encoding, "PYTHONUTF8": "0"}
    command = [sys.executable, "-m", "mlscale", *arguments]
    return subprocess.run(command, capture_output=True, check=False, env=environment)


@needs_posix("file names of arbitrary bytes")
def test_cli_handles_non_utf8_file_name_and_ascii_stdout(working_dir: Path) -> None:
    name = b"caf\xe9.csv"
    Path(os.fsdecode(working_dir / "x")).with_name(os.fsdecode(name)).write_text(TABLE)
    command = ["atari", "score", name, "--no-report", "--out", "run", "-q"]
    done = run_with_encoding("ascii", *command)
    assert (done.returncode, done.stderr) == (0, b"")
    assert b"Pong" in done.stdout
    done = run_with_encoding("ascii", *command, "--json")
    assert (done.returncode, done.stderr) == (0, b"")
    document = parse_result(done.stdout.decode("ascii"))
    assert os.fsencode(document["config"]["file"]) == name


class FakeTerminal:
    """A stream that reports itself as a TTY and records its output."""

    encoding = "utf-8"

    def __init__(self) -> None:
        self.text = ""

    def isatty(self) -> bool:
        return True

    def write(self, text: str) -> int:
        self.text += text
        return len(text)

    def flush(self) -> None: ...


def test_progress_bar_handles_unknown_total_and_brackets(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    terminal = FakeTerminal()
    monkeypatch.setattr(sys, "stderr", terminal)
    monkeypatch.setenv("TERM", "xterm")
    with render.TerminalReporter(quiet=False, plain=False) as reporter:
        reporter.progress(0, None, "scoring [/x]")
        reporter.note("left out [b] :smile:")
        reporter.progress(3, 7, "playing [red]")
    assert "0/" not in terminal.text
    assert "scoring [/x]" in terminal.text
    assert "3/7" in terminal.text
    assert "playing [red]" in terminal.text
    assert "note: left out [b] :smile:\n" in terminal.text.replace("\r", "")


def test_console_escapes_control_and_bidi_characters(capsys: pytest.CaptureFixture[str]) -> None:
    name = "a\x1b[31m\x9b1m\u202egpj\x07"
    escaped = r"a\x1b[31m\x9b1m\u202egpj\x07"
    console = render.make_console()
    table = Table(name, box=None)
    table.add_row(name)
    table.add_row(Text(name.replace("\x07", ""), style="red"))
    console.print(table, name)
    render.print_error(f"no {name}\nerror: x", name)
    with render.TerminalReporter(quiet=False, plain=False) as reporter:
        reporter.note(f"{name}\nerror: x")
    out, err = capsys.readouterr()
    assert [line.strip() for line in out.splitlines()] == [escaped, escaped, escaped[:-4], escaped]
    assert err == f"error: no {escaped} error: x\nhint: {escaped}\nnote: {escaped} error: x\n"


def test_progress_bar_abbreviates_large_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = FakeTerminal()
    monkeypatch.setattr(sys, "stderr", terminal)
    monkeypatch.setenv("TERM", "xterm")
    with render.TerminalReporter(quiet=False, plain=False) as reporter:
        reporter.progress(200_000_000, 737_261_173, "chars")
    assert "200M/737M chars" in terminal.text


@pytest.mark.parametrize(("quiet", "plain"), [(True, False), (False, True)])
def test_progress_bar_is_disabled_by_quiet_and_json(
    monkeypatch: pytest.MonkeyPatch, quiet: bool, plain: bool
) -> None:
    terminal = FakeTerminal()
    monkeypatch.setattr(sys, "stderr", terminal)
    with render.TerminalReporter(quiet=quiet, plain=plain) as reporter:
        reporter.progress(1, 2, "playing")
    assert terminal.text == ""


def test_reporter_prints_periodic_lines_when_piped(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")  # CI systems set this, but it must not enable the bar.
    clock = [100.0]
    monkeypatch.setattr(render.time, "monotonic", lambda: clock[0])
    with render.TerminalReporter(quiet=False, plain=False) as reporter:
        for done in range(40):
            clock[0] += 1.0
            reporter.progress(done + 0.75, 200, "playing [x]")
        reporter.progress(40, None, "late")
    assert capsys.readouterr().err == (
        "7% done, about 3 min left: playing [x]\n14% done, about 3 min left: playing [x]\n"
    )


@pytest.mark.parametrize(
    ("done", "total", "line"),
    [
        (0, None, "running block 1 of 6"),
        (3, 0, "running block 1 of 6"),
        (0.999, 1, "99% done: running block 1 of 6"),
        (1_200, 5_000, "24% done (1,200 of 5,000): running block 1 of 6"),
        (10**8, 737 * 10**6, "13% done (100M of 737M): running block 1 of 6"),
    ],
)
def test_reporter_separates_the_count_from_the_text(monkeypatch, capsys, done, total, line):
    monkeypatch.setattr(render, "PROGRESS_LINE_INTERVAL_S", 0)
    with render.TerminalReporter(quiet=False, plain=False) as reporter:
        reporter.progress(done, total, "running block 1 of 6")
    assert capsys.readouterr().err == f"{line}\n"


@pytest.mark.parametrize(
    ("plain", "now_s", "ending"),
    [
        (True, 860, "80% done (8 of 10), about 4 min left: playing"),
        (False, 860, "0:03:35"),
        (True, 1001, "80% done (8 of 10): playing"),
        (False, 1001, "-:--:--"),
    ],
)
def test_reporter_keeps_its_estimate_until_it_is_overdue(monkeypatch, plain, now_s, ending):
    terminal = FakeTerminal()
    monkeypatch.setattr(sys, "stderr", terminal)
    monkeypatch.setenv("TERM", "xterm")
    clock = [0]
    monkeypatch.setattr(render.time, "monotonic", lambda: clock[0])
    with render.TerminalReporter(quiet=False, plain=plain) as reporter:
        for time_s, done in [(0, 0), (800, 8), (now_s, 8)]:
            clock[0] = time_s
            reporter.progress(done, 10, "playing")
    assert re.sub(r"\x1b\[[\d;?]*\w", "", terminal.text).rstrip().endswith(ending)
