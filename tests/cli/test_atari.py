"""CLI tests of `mlscale atari`: invalid input, published aggregates and score tables."""

import csv
import json
import re
import sys
from collections.abc import Callable
from importlib import resources
from pathlib import Path
from typing import Any

import jsonschema
import pytest
from platforms import native

from mlscale.cli import main
from mlscale.core.runs.metrics_log import read_records

SCHEMA = json.loads((resources.files("mlscale.core") / "result.schema.json").read_text())
LONG_CSV = "agent,game,seed,score\na,pong,0,1.5\na,breakout,0,10\nb,pong,0,-3\nb,breakout,0,864\n"
WIDE_CSV = "game,a,b\nPong,1.5,-3\nBreakout,10,864\n"
GAME_COLUMNS_CSV = "agent,ALE/Pong-v5,ALE/Breakout-v5\na,1.5,10\nb,-3,864\n"

Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    return tmp_path


@pytest.fixture
def run(capsys: Capture) -> Callable[..., dict[str, Any]]:
    """Return a function that runs a command with --json and returns its validated result."""

    def run(*arguments: str) -> dict[str, Any]:
        capsys.readouterr()
        assert main.run_command(["atari", *arguments, "--json"]) == 0
        document: dict[str, Any] = json.loads(capsys.readouterr().out)
        jsonschema.validate(document, SCHEMA)
        assert document["status"] == "complete"
        return document

    return run


def run_scoring(run: Callable[..., dict[str, Any]], *arguments: str) -> dict[str, Any]:
    return run(*arguments, "--no-report", "--resamples", "100")


def get_metric_values(document: dict[str, Any]) -> dict[str, float]:
    return {name: metric["value"] for name, metric in document["metrics"].items()}


# Invalid input exits with code 2, prints one error line and an optional hint, and writes no files


def run_expecting_error(capsys: Capture, workdir: Path, *arguments: str) -> tuple[str, str | None]:
    """Run a command that must fail with a usage error, and return the error and its hint."""
    before = sorted(workdir.rglob("*"))
    assert main.run_command(["atari", *arguments]) == 2
    out, err = capsys.readouterr()
    lines = err.splitlines()
    assert out == ""
    assert "Traceback" not in err
    assert lines[0].startswith("error: ")
    assert [line.partition(":")[0] for line in lines[1:]] in ([], ["hint"])
    left = [path for path in workdir.rglob("*") if path not in before]
    assert [path for path in left if path.parts[len(workdir.parts) :][0] != "runs"] == []
    assert [path for path in left if path.is_file() or "-s" in path.name] == []
    hint = lines[1].removeprefix("hint: ") if len(lines) > 1 else None
    return lines[0].removeprefix("error: "), hint


@pytest.mark.parametrize(
    ("arguments", "error", "hint"),
    [
        ("games --games pogn", "unknown game 'pogn'", "did you mean 'pong'?"),
        ("games --games pong,,xyzzy", "unknown game 'xyzzy'", "mlscale atari games"),
        ("games --games ,", "no games specified", "atari57"),
        ("games --games freddy", "unknown game 'freddy'", "did you mean 'freeway'?"),
        ("games --games kaboom", "game 'kaboom' is not one of the 57", "remove it"),
        ("eval --agent noop --games pogn", "unknown game 'pogn'", "did you mean 'pong'?"),
        ("eval --agent randm", "unknown agent 'randm'", "did you mean 'random'?"),
        (
            "eval --agent dqn --games alien",
            "agent 'dqn' does not support alien",
            "mlscale atari train",
        ),
        ("eval --agent nosuch:make", "cannot import agent 'nosuch:make'", "module:factory"),
        ("eval --agent nosuch.pt2", "nosuch.pt2: no such file", None),
        ("eval --agent s.pt2", "loading s.pt2", "--trust"),
        ("eval --agent noop --device tpu", "unknown device 'tpu'", None),
        ("eval --agent noop --protocol sabre", "protocol", "did you mean"),
        ("eval --agent noop --episodes 0", "episodes", None),
        ("eval --agent noop --max-frames 3", "--max-frames must be at least 4, got 3", None),
        ("eval --agent noop --preset huge", "unknown preset 'huge'", "presets: tiny"),
        ("eval --agent noop --records saber2019", "unknown record list", "did you mean 'saber-"),
        ("eval", "--agent is required", "--ckpt"),
        ("score", "FILE is required", "Score table"),
        ("score s.csv --records saber2019", "unknown record list 'saber2019'", "did you mean"),
        ("score s.csv --records nosuch.csv", "nosuch.csv: no such file", None),
        ("score s.csv --records bad.csv", "bad.csv, line 2", None),
        ("score s.csv --require hwr>=1", "metric 'hwr'", "did you mean 'hwrns_mean'?"),
        ("score s.csv --require median_hwr>=1", "metric", "did you mean 'hwrns_median'?"),
        ("score s.csv --require a/hwr_iqm>=1", "metric", "did you mean 'a/hwrns_iqm'?"),
        ("eval --agent noop --require hwrb>=1", "metric", "did you mean 'records_broken'?"),
        ("score s.csv --metric hrw", "metric", "did you mean 'hwr'?"),
        ("score s.csv --resamples 5", "resamples", None),
        ("score t.csv", "t.csv: no such file", "did you mean 's.csv'?"),
        ("score data", "data contains no score tables", "expected .csv"),
        ("compare", "AGENTS is required", "published agent"),
        ("compare agnet57", "unknown agent 'agnet57'", "did you mean 'agent57'?"),
        ("compare agent57 agent57", "'agent57' is listed twice", "once"),
        ("compare agent57 Agent57", "duplicate agent name 'agent57'", "LABEL=NAME"),
        ("compare random", "agent 'random' has no published scores", "`mlscale atari eval"),
        ("compare data", "data contains no score tables", "expected .csv"),
    ],
)
def test_atari_cli_rejects_invalid_arguments(
    capsys: Capture, workdir: Path, arguments: str, error: str, hint: str | None
) -> None:
    (workdir / "s.csv").write_text(LONG_CSV)
    (workdir / "bad.csv").write_text("game,record\npong,x\n")
    (workdir / "s.pt2").write_bytes(b"x")
    (workdir / "data").mkdir()
    message, actual_hint = run_expecting_error(capsys, workdir, *arguments.split())
    assert error in message
    assert hint is None or str(actual_hint).startswith(hint) or hint in str(actual_hint)


@pytest.mark.parametrize(
    ("content", "error", "hint"),
    [
        ("", "s.csv is empty", None),
        ("agent,game,seed\na,pong,0\n", "s.csv: missing column 'score'", "expected long format"),
        ("game,score\npong,1\nalien,high\n", "s.csv, line 3", None),
        ("game,score\npogn,1\n", "s.csv, line 2: unknown game 'pogn'", "did you mean 'pong'?"),
        (b"\x89PNG\r\n\x1a\n\0\0\0", "s.csv is a binary file", None),
        ('[{"game": "pong"', "s.csv, entry 1", None),
    ],
)
@pytest.mark.parametrize("command", ["score", "compare"])
def test_score_and_compare_reject_malformed_tables(
    capsys: Capture,
    workdir: Path,
    command: str,
    content: str | bytes,
    error: str,
    hint: str | None,
) -> None:
    (workdir / "s.csv").write_bytes(content if isinstance(content, bytes) else content.encode())
    message, actual_hint = run_expecting_error(capsys, workdir, command, "s.csv", "--no-report")
    assert message.startswith(error)
    assert (actual_hint or "").startswith(hint or "")


def test_atari_cli_rejects_file_as_output_directory(capsys: Capture, workdir: Path) -> None:
    (workdir / "s.csv").write_text(LONG_CSV)
    for arguments in (["score", "s.csv"], ["compare", "agent57"], ["eval", "--agent", "noop"]):
        message, hint = run_expecting_error(capsys, workdir, *arguments, "--out", "s.csv")
        assert "s.csv is a file" in message
        assert "--out" in str(hint)
        nested_message, _ = run_expecting_error(capsys, workdir, *arguments, "--out", "s.csv/run")
        assert native("s.csv/run") in nested_message


@pytest.mark.skipif(
    sys.platform != "linux", reason="needs POSIX: /proc, which root cannot write to"
)
def test_score_rejects_unwritable_output_directory(capsys: Capture, workdir: Path) -> None:
    (workdir / "s.csv").write_text(LONG_CSV)
    actual, _ = run_expecting_error(capsys, workdir, "score", "s.csv", "--out", "/proc/self/run")
    assert "/proc/self/run" in actual


def test_score_rejects_output_directory_with_file_that_it_would_overwrite(
    capsys: Capture, workdir: Path
) -> None:
    (workdir / "s.csv").write_text(LONG_CSV)
    (workdir / "games.csv").write_text("mine")
    actual, hint = run_expecting_error(capsys, workdir, "score", "s.csv", "--out", ".")
    assert "games.csv" in actual
    assert "--out" in str(hint)
    assert (workdir / "games.csv").read_text() == "mine"


# Valid input


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("wide.csv", WIDE_CSV),
        ("across.csv", GAME_COLUMNS_CSV),
        ("table.tsv", WIDE_CSV.replace(",", "\t")),
        (
            "table.json",
            '{"a": {"pong": 1.5, "breakout": [10]}, "b": {"pong": -3, "breakout": 864}}',
        ),
        (
            "rows.json",
            json.dumps([dict(row) for row in csv.DictReader(LONG_CSV.splitlines())]),
        ),
    ],
)
def test_score_gives_same_metrics_for_every_table_layout(
    run: Callable[..., dict[str, Any]], workdir: Path, name: str, content: str
) -> None:
    (workdir / "long.csv").write_text(LONG_CSV)
    (workdir / name).write_text(content)
    long, other = run_scoring(run, "score", "long.csv"), run_scoring(run, "score", name)
    assert long["metrics"] == other["metrics"]
    for expected, actual in zip(long["tables"]["agents"], other["tables"]["agents"], strict=True):
        assert expected["games"] == actual["games"]
    assert get_metric_values(long)["b/records_broken"] == 1
    assert get_metric_values(long)["a/hwrns_mean"] == pytest.approx(
        ((1.5 + 20.7) / (21 + 20.7) + (10 - 1.7) / (864 - 1.7)) / 2
    )


def test_score_reads_standard_input(
    run: Callable[..., dict[str, Any]], workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (workdir / "s.csv").write_text(LONG_CSV)
    expected = run_scoring(run, "score", "s.csv")
    with (workdir / "s.csv").open() as stream:
        monkeypatch.setattr(sys, "stdin", stream)
        assert run_scoring(run, "score", "-")["metrics"] == expected["metrics"]


def test_games_and_agents_commands_list_all_entries(run: Callable[..., dict[str, Any]]) -> None:
    games = run("games")["tables"]["games"]
    assert len(games) == 57
    assert [row["game"] for row in games if row["record"] is None] == ["surround"]
    assert games == sorted(games, key=lambda row: row["game"])
    five = run("games", "--games", "atari5")["tables"]["games"]
    assert [row["game"] for row in five] == [
        "battle_zone",
        "double_dunk",
        "name_this_game",
        "phoenix",
        "qbert",
    ]
    agents = run("agents")["tables"]
    assert [row["agent"] for row in agents["runnable"]][:2] == ["random", "noop"]
    assert len(agents["published"]) == 16


@pytest.mark.parametrize(
    ("agent", "metric", "shown"),
    [
        ("agent57", "hns_mean", "4766"),
        ("agent57", "hns_median", "1933"),
        ("agent57", "records_broken", "18"),
        ("r2d2", "hns_mean", "4025"),
        ("r2d2", "hns_median", "1923"),
        ("impala", "hns_mean", "957.3"),
        ("impala", "hns_median", "191.8"),
        ("dreamerv2", "hwrns_mean", "43.8"),
        ("gdi_h3", "records_broken", "22"),
    ],
)
def test_compare_and_eval_reproduce_published_aggregates(
    run: Callable[..., dict[str, Any]], agent: str, metric: str, shown: str
) -> None:
    scale = 1 if metric == "records_broken" else 100
    digits = len(shown.partition(".")[2])
    # 1,933.5 is truncated to 1933 in the paper's text; the other figures are rounded.
    half = 0.51 if shown == "1933" else 0.5
    for command in (("compare", agent), ("eval", "--agent", agent)):
        actual = scale * get_metric_values(run_scoring(run, *command))[metric]
        assert actual == pytest.approx(float(shown), abs=half * 10**-digits)


def test_compare_with_strict_ties_does_not_count_tied_world_records(
    run: Callable[..., dict[str, Any]],
) -> None:
    strict = run_scoring(run, "compare", "gdi_h3", "--ties", "strict")
    assert get_metric_values(strict)["records_broken"] == 18
    assert strict["protocol"]["ties"] == "strict"


@pytest.mark.parametrize(
    "agents", ["agent57", "agent57 muzero", "agent57 muzero r2d2 ngu gdi_h3 gdi_i3"]
)
def test_compare_on_atari5_prints_predicted_atari57_median(
    capsys: Capture, workdir: Path, agents: str
) -> None:
    command = ["atari", "compare", *agents.split(), "--games", "atari5", "--no-report"]
    assert main.run_command(command) == 0
    assert "predicted Atari-57 median HNS" in capsys.readouterr().out
    assert main.run_command([*command[:-3], "--games", "common", "--no-report"]) == 0
    assert "predicted" not in capsys.readouterr().out


def test_score_uses_custom_record_list(run: Callable[..., dict[str, Any]], workdir: Path) -> None:
    (workdir / "s.csv").write_text(LONG_CSV)
    (workdir / "mine.csv").write_text("game,record,random\nBreakout,10,0\n")
    document = run_scoring(run, "score", "s.csv", "--records", "mine.csv")
    assert get_metric_values(document)["a/records_broken"] == 1
    assert get_metric_values(document)["b/hwrns_mean"] == 86.4
    assert document["metrics"]["a/hwrns_mean"]["n"] == 1
    assert document["protocol"]["records"] == "mine.csv"
    assert "record: mine.csv (1 games)" in document["protocol"]["references"]
    assert "no record in mine.csv for Pong: excluded from world record metrics" in document["notes"]


def test_score_reports_learning_efficiency_and_game_time_from_frames(
    capsys: Capture, run: Callable[..., dict[str, Any]], workdir: Path
) -> None:
    (workdir / "s.csv").write_text("game,seed,score,frames\npong,0,14.6,2e8\nbreakout,0,30.5,2e8\n")
    (agent,) = run_scoring(run, "score", "s.csv")["tables"]["agents"]
    assert agent["learning_efficiency"]["hns_mean"] == pytest.approx(1 / 2e8)
    assert agent["game_days"] == pytest.approx(38.58, abs=0.01)
    for metric, name in (("hns", "HNS"), ("hwr", "HWRNS")):
        capsys.readouterr()
        assert main.run_command(["atari", "score", "s.csv", "--no-report", "--metric", metric]) == 0
        out = capsys.readouterr().out
        per_million = 100 * 1e6 * agent["learning_efficiency"][f"{name.lower()}_mean"]
        assert re.search(rf"  frames \(M\)  game days +{name} % per 1M$", out, re.MULTILINE)
        assert re.search(rf" 200\.0 +38\.6 +{per_million:.5f}$", out, re.MULTILINE)


def test_score_requires_three_seeds_for_confidence_intervals(
    run: Callable[..., dict[str, Any]], workdir: Path
) -> None:
    rows = [f"pong,{seed},{seed * 3}" for seed in range(3)]
    (workdir / "two.csv").write_text("\n".join(["game,seed,score", *rows[:2]]))
    (workdir / "three.csv").write_text("\n".join(["game,seed,score", *rows]))
    two, three = run_scoring(run, "score", "two.csv"), run_scoring(run, "score", "three.csv")
    assert two["metrics"]["hns_mean"]["ci95"] is None
    low, high = three["metrics"]["hns_mean"]["ci95"]
    assert low < three["metrics"]["hns_mean"]["value"] < high


# These tests start workers and emulators, so there are only a few


def test_eval_tiny_preset_runs_two_games(run: Callable[..., dict[str, Any]], workdir: Path) -> None:
    document = run("eval", "--preset", "tiny", "--no-report", "--out", "run")
    (agent,) = document["tables"]["agents"]
    assert agent["agent"] == "random"
    assert {row["game"]: row["episodes"] for row in agent["games"]} == {"breakout": 2, "pong": 2}
    assert all(row["frames"] <= 2 * 2_000 for row in agent["games"])
    assert "episodes are truncated at 2000 frames, overriding the protocol" in document["notes"]
    records = read_records(workdir / "run" / "metrics.jsonl")
    assert sorted((r["game"], r["episode"]) for r in records) == [
        ("breakout", 0),
        ("breakout", 1),
        ("pong", 0),
        ("pong", 1),
    ]


@pytest.mark.slow
def test_eval_with_invalid_agent_file_leaves_no_run_directory(
    capsys: Capture, workdir: Path
) -> None:
    (workdir / "p.pt2").write_bytes(b"no program")
    arguments = "eval --agent p.pt2 --trust --games pong -q"
    actual, hint = run_expecting_error(capsys, workdir, *arguments.split())
    assert actual.startswith("pong/0: p.pt2 is not a torch.export program: ")
    assert "torch.export.save" in str(hint)


@pytest.mark.parametrize(
    ("command_line", "expected"),
    [
        ("--games pong,breakout --seeds 2", ("pong,breakout", ("dqn_mbe",), 2)),
        ("--game=pong --agent dqn --seeds=5", ("pong", ("dqn",), 5)),
    ],
)
def test_train_with_several_games_or_seeds_runs_study(command_line, expected, monkeypatch):
    invocations = []
    monkeypatch.setattr(
        "mlscale.cli.execute.run_and_print", lambda call, **_: invocations.append(call)
    )
    assert main.run_command(["atari", "train", *command_line.split()]) == 0
    (invocation,) = invocations
    study, config = invocation.command.name, invocation.config
    assert (study, config.games, config.agents, config.seeds) == ("atari.study", *expected)


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ([1, 2, 3, 4, 5], [6, 7, 8, 9, 10], "b is better than a, with a probability of"),
        ([1, 3, 9], [2, 4, 5], "The data cannot tell whether b or a is better. "),
        ([3], [2], "a is ahead of b in 2 of 2 common games, and behind in 0. "),
    ],
)
def test_compare_starts_with_the_better_agent_on_common_games(run, first, second, expected):
    Path("a.json").write_text(json.dumps({"pong": first, "boxing": first, "alien": [9e4]}))
    Path("b.json").write_text(json.dumps({"pong": second, "boxing": second}))
    assert run("compare", "a.json", "b.json", "--no-report")["answer"].startswith(expected)


def test_compare_prints_the_paths_of_the_table_and_the_figure(capsys):
    assert main.run_command(["atari", "compare", "rainbow", "muzero", "--games=pong"]) == 0
    paths = re.findall(r"^(?:LaTeX table|main figure): (.+)$", capsys.readouterr().err, re.M)
    assert [Path(path).suffix for path in paths if Path(path).is_file()] == [".tex", ".pdf"]


def test_game_score_is_a_gate_but_a_baseline_check_needs_only(run):
    Path("old.csv").write_text("game,score\npong,1\nboxing,10\n")
    Path("new.csv").write_text("game,score\npong,0.99\nboxing,90\n")
    run("score", "old.csv", "--no-report", "--out", "old", "--require", "score_pong>=1")
    score = ["atari", "score", "new.csv", "--no-report", "--out", "new", "--require"]
    assert main.run_command([*score, "score_pongg>=1"]) == 2
    assert main.run_command([*score, "score_pong>=1"]) == 3
    assert main.run_command([*score, "score_pong>=0"]) == 0
    check = ["runs", "check", "new", "--baseline", "old", "--tolerance", "0"]
    assert main.run_command(check) == 0
    assert main.run_command([*check, "--only", "score_pong"]) == 3


def test_compare_names_the_runner_up_of_several_agents(run):
    Path("all.csv").write_text("game,last,first,second\npong,1,3,2\n")
    assert "first is ahead of second" in run("compare", "all.csv", "--no-report")["answer"]
