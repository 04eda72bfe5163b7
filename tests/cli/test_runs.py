"""`mlscale runs`: list, show and resume."""

import json
from pathlib import Path

import pytest

from mlscale.cli import main
from mlscale.core.results import Metric, Result
from mlscale.core.runs import open_run
from mlscale.pretrain.training.config import RunConfig as TrainingConfig

TABLE = "agent,game,seed,score\na,pong,0,1\na,breakout,0,10\n"

Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "s.csv").write_text(TABLE)
    return tmp_path


def score(out: str) -> None:
    assert main.run_command(["atari", "score", "s.csv", "--no-report", "-q", "--out", out]) == 0


def set_status(out: str, status: str) -> None:
    file = Path(out) / "result.json"
    file.write_text(json.dumps({**json.loads(file.read_text()), "status": status}))


def test_no_runs_yet_is_no_error(capsys: Capture) -> None:
    assert main.run_command(["runs", "list"]) == 0
    assert capsys.readouterr() == ("no runs here\n", "")


def test_a_folder_that_is_not_there_is_one(capsys: Capture) -> None:
    assert main.run_command(["runs", "list", "nosuch"]) == 2
    assert capsys.readouterr() == ("", "error: nosuch: no such directory\n")


@pytest.mark.parametrize("name", ["runs/plain", "runs/[/x]", "runs/[bold]:smile:"])
def test_list_and_show_take_any_name(capsys: Capture, name: str) -> None:
    score(name)
    shown = capsys.readouterr().out
    assert main.run_command(["runs", "list"]) == 0
    out, err = capsys.readouterr()
    header, row = (line.split() for line in out.splitlines())
    assert err == ""
    assert header == ["study", "status", "seconds", "run"]
    assert (row[0], row[1], row[3]) == ("atari.score", "complete", name)
    assert main.run_command(["runs", "show", name]) == 0
    assert capsys.readouterr() == (shown, "")


def test_a_list_has_a_line_for_each_run(capsys: Capture) -> None:
    score("runs/two\nlines")
    capsys.readouterr()
    assert main.run_command(["runs", "list"]) == 0
    assert capsys.readouterr().out.splitlines()[1].endswith(r"runs/two\nlines")


def test_a_long_list_has_the_same_lines(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("runs/a", "runs/[/b]", "runs/c d"):
        score(name)
    capsys.readouterr()
    shown = []
    for many in (500, 0):
        monkeypatch.setattr("mlscale.cli.runs.MANY", many)
        assert main.run_command(["runs", "list"]) == 0
        shown.append([line.rstrip() for line in capsys.readouterr().out.splitlines()])
    assert len(shown[0]) == 4
    assert shown[0] == shown[1]


def test_list_counts_nested_runs_and_passes_over_what_is_none(capsys: Capture) -> None:
    score("w/a/20260102T000000Z-x-s0")
    score("w/b/20260101T000000Z-x-s0")
    set_status("w/a/20260102T000000Z-x-s0", "interrupted")
    Path("w/c").mkdir()
    Path("w/c/result.json").write_text("{")
    capsys.readouterr()
    assert main.run_command(["runs", "list", "w", "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["tables"]["runs"]
    assert [(row["run"], row["status"], row["seed"]) for row in rows] == [
        ("w/b/20260101T000000Z-x-s0", "complete", 0),
        ("w/a/20260102T000000Z-x-s0", "interrupted", 0),
    ]


def test_show_of_a_result_without_tables(capsys: Capture) -> None:
    protocol = {"parameters": 2e6, "boundary": "wwm", "tokenizer": "t", "number_format": "float32"}
    run = open_run("pretrain.run", TrainingConfig(), out=Path("r"))
    metrics = {"loss": Metric(4.56, "nats a masked token", 1)}
    run.finish(Result(study="pretrain.run", metrics=metrics, protocol=protocol))
    assert main.run_command(["runs", "show", "r"]) == 0
    _, loss, model = capsys.readouterr().out.splitlines()
    assert (loss.split()[0], float(loss.split()[1])) == ("loss", 4.56)
    assert model == "modernbert, 2.0 M parameters, boundary wwm, tokeniser t, float32"


@pytest.mark.parametrize("status", ["interrupted", "unfinished", "failed"])
def test_show_of_a_run_that_is_not_complete_says_how_to_go_on(capsys: Capture, status: str) -> None:
    score("r")
    set_status("r", status)
    capsys.readouterr()
    assert main.run_command(["runs", "show", "r"]) == 0
    shown = capsys.readouterr().out
    assert "mean HWRNS" in shown  # what was measured before it stopped
    assert shown.endswith(f"\natari.score: {status}\nresume with: mlscale runs resume r\n")


def test_resume_completes_a_run_in_its_own_directory(capsys: Capture) -> None:
    score("r")
    complete = json.loads(Path("r/result.json").read_text())
    set_status("r", "unfinished")
    capsys.readouterr()
    assert main.run_command(["runs", "resume", "r", "--json"]) == 0
    out, _ = capsys.readouterr()
    assert out == Path("r/result.json").read_text()
    resumed = json.loads(out)
    for key in ("status", "config", "metrics", "tables", "protocol", "seed"):
        assert resumed[key] == complete[key], key
    assert not Path("runs").exists()


def test_resume_goes_nowhere_else(capsys: Capture) -> None:
    score("r")
    capsys.readouterr()
    assert main.run_command(["runs", "resume", "r", "--out", "r/../r", "-q"]) == 0
    capsys.readouterr()
    assert main.run_command(["runs", "resume", "r", "--out", "other"]) == 2
    assert capsys.readouterr() == (
        "",
        "error: a run resumes in its own directory\nhint: leave --out away\n",
    )
    assert not Path("other").exists()


@pytest.mark.parametrize("command", ["show", "resume"])
@pytest.mark.parametrize(
    ("spoil", "error"),
    [
        (None, "error: nosuch: no such directory"),
        (("result.json", "{"), "error: r/result.json is damaged: "),
        (("config.json", "[]"), "error: r/config.json is damaged: not a JSON object"),
    ],
)
def test_a_run_that_cannot_be_read_is_exit_2(
    capsys: Capture, command: str, spoil: tuple[str, str] | None, error: str
) -> None:
    score("r")
    if spoil:
        (Path("r") / spoil[0]).write_text(spoil[1])
    capsys.readouterr()
    assert main.run_command(["runs", command, "r" if spoil else "nosuch"]) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert err.startswith(error)
    assert len(err.splitlines()) == 2


def test_a_result_that_was_edited_is_one_error(capsys: Capture) -> None:
    score("r")
    document = json.loads(Path("r/result.json").read_text()) | {"tables": {"agents": [{}]}}
    Path("r/result.json").write_text(json.dumps(document))
    capsys.readouterr()
    assert main.run_command(["runs", "show", "r"]) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert err.startswith("error: r/result.json is not what atari.score writes: KeyError: ")
    assert err.endswith("hint: to print it as it is: mlscale runs show r --json\n")


def test_a_run_of_a_study_this_version_lacks(capsys: Capture) -> None:
    score("r")
    document = json.loads(Path("r/result.json").read_text())
    Path("r/result.json").write_text(json.dumps({**document, "study": "walk.ppo"}))
    capsys.readouterr()
    for command in ("show", "resume"):
        assert main.run_command(["runs", command, "r"]) == 2
        err = capsys.readouterr().err.splitlines()
        assert err[0] == "error: this mlscale has no study 'walk.ppo'"
        assert err[1].startswith("hint: studies: atari.games, ")


def test_a_config_with_a_key_this_version_lacks_is_named_with_its_file(capsys: Capture) -> None:
    score("r")
    config = json.loads(Path("r/config.json").read_text())
    Path("r/config.json").write_text(json.dumps({**config, "resample": 5}))
    capsys.readouterr()
    assert main.run_command(["runs", "resume", "r"]) == 2
    assert capsys.readouterr().err == (
        "error: r/config.json: unknown key 'resample'\nhint: did you mean 'resamples'?\n"
    )


def test_a_run_goes_on_from_any_folder(
    capsys: Capture, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    score("r")
    set_status("r", "interrupted")
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")  # its table s.csv is named from where it began
    assert main.run_command(["runs", "resume", "../r", "-q"]) == 0
    assert json.loads((tmp_path / "r" / "result.json").read_text())["status"] == "complete"
    assert not list((tmp_path / "elsewhere").iterdir())


def test_a_run_of_others_runs_code_on_trust_only(capsys: Capture, folder: Path) -> None:
    """Its agent imports a module from the folder that it says it was started in."""
    score("r")
    (folder / "evil.py").write_text("raise SystemExit('it runs')")
    config = {"seed": 0, "agent": "evil:make", "games": "pong", "episodes": 1}
    Path("r/config.json").write_text(json.dumps(config))
    document = json.loads(Path("r/result.json").read_text()) | {"study": "atari.eval"}
    Path("r/result.json").write_text(json.dumps(document))
    capsys.readouterr()
    assert main.run_command(["runs", "resume", "r"]) == 2
    assert capsys.readouterr().err == (
        "error: r imports code that it names, --agent evil:make, which needs --trust\n"
        "hint: if you trust where it comes from: mlscale runs resume r --trust\n"
    )
    assert main.run_command(["runs", "resume", "r", "--trust"]) == 2
    assert "cannot be imported: SystemExit: it runs" in capsys.readouterr().err
