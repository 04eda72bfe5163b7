"""Tests for `mlscale runs check`, and for the Markdown and JUnit output of `mlscale runs`."""

import json
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest
from markdown_it import MarkdownIt

import mlscale
from mlscale.cli.main import run_command
from mlscale.core.runs.results import Metric, Result, build_result_document

USER_TEXT = "<b>*a*|`b`\\|[c](d) &amp; _e_ ~~f~~ @g :x: h@i.io \x1b\n# ]]>\uffff"
ESCAPED_TEXT = USER_TEXT.replace("\x1b", "\\x1b").replace("\n", "\\n")


@pytest.fixture(autouse=True)
def working_dir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_run(name, metrics, study="batch.train", config=None, **fields):
    metrics = {
        key: value if isinstance(value, Metric) else Metric(value, "", 1)
        for key, value in metrics.items()
    }
    result, config = Result(study=study, metrics=metrics, **fields), config or {}
    document = build_result_document(
        result, seed=0, config=config, artifacts=[], elapsed_s=0, environment={}
    )
    Path(name).mkdir()
    Path(name, "result.json").write_text(json.dumps(document))
    Path(name, "config.json").write_text(json.dumps(config))


def check(*flags):
    return run_command(["runs", "check", "run", *flags])


@pytest.mark.parametrize(
    ("metric", "baseline", "value", "tolerance", "code"),
    [
        ("accuracy", 0.92, 0.44, "2%", 3),
        ("accuracy", 0.92, 0.9016, "2%", 0),
        ("accuracy", 0.92, 0.9015, "2%", 3),
        ("accuracy", 0.92, 0.9, "0.02", 0),
        ("accuracy", 0.44, 0.92, "0", 0),
        ("accuracy", 0.92, 0.1, "2", 2),  # No run could fail.
        ("accuracy", 0.92, 0.1, "100%", 2),
        ("accuracy", 0.92, 0.005, "0.91", 3),
        ("accuracy", 0, 0, "0.02", 0),
        ("test_loss", 0.5, 2.4, "2", 0),
        ("test_loss", 0.5, 0.51, "2%", 0),
        ("test_loss", 0.5, 0.52, "2%", 3),
        ("test_loss", -1, -0.98, "2%", 0),
        ("test_loss", -1, -0.97, "2%", 3),
        ("test_loss", 0, 0, "2%", 0),
        ("test_loss", 0, 1e-9, "2%", 3),
        ("test_loss", 1, None, "2%", 3),
        ("test_loss", None, -1, "2%", 3),
        ("test_loss", 1, 1, "-2%", 2),
        ("test_loss", 1, 1, "nan", 2),
        ("steps", 1, 1, "2%", 2),  # There is nothing to compare.
        ("time_8", 1, 1, "2%", 2),
    ],
)
def test_baseline_gate_follows_direction_and_tolerance(metric, baseline, value, tolerance, code):
    write_run("base", {metric: baseline})
    write_run("run", {metric: value})
    assert check("--baseline", "base/result.json", "--tolerance", tolerance) == code


@pytest.mark.parametrize(
    ("higher_is_better", "flags", "code"),
    [
        (None, "", 2),
        (None, "--only *", 2),
        (None, "--tolerance 0.6", 2),
        (None, "--tolerance 0.8", 0),
        (None, "--only accuracy", 0),
        (None, "--only * --only recall:higher", 3),
        (None, "--direction recall:higher", 3),
        (None, "--direction rec*:lower", 0),
        (None, "--direction recall:neither", 0),
        (None, "--direction recall", 2),
        (None, "--only recall:higher --tolerance 2", 2),
        (True, "", 3),
        (False, "", 0),
    ],
)
def test_task_metric_is_checked_or_needs_a_direction(higher_is_better, flags, code):
    write_run("base", {"accuracy": 0.9, "recall": 0.8})
    recall = Metric(0.1, "", 1, higher_is_better=higher_is_better)
    write_run("run", {"accuracy": 0.9, "recall": recall})
    assert check("--baseline", "base", *flags.split()) == code


@pytest.mark.parametrize(
    ("metric", "code"),
    [(Metric(0.1, "", 4), 0), (Metric(0.1, "", 3, failed_seeds=1), 3), (Metric(0.1, "", 3), 3)],
)
def test_gate_fails_if_a_seed_failed_even_in_a_result_that_only_counts_the_others(metric, code):
    write_run("base", {"fixed 16/test_loss": Metric(1.0, "", 4)}, "batch.study", {"seeds": 4})
    write_run("run", {"fixed 16/test_loss": metric}, "batch.study", {"seeds": 4})
    assert check("--require", "fixed 16/test_loss<1") == check("--baseline", "base") == code


@pytest.mark.parametrize(
    "flags", ["--require accuracy=>1", "--requier accuracy>1", "--config missing.json", "--seed x"]
)
def test_invalid_check_leaves_no_earlier_junit_report(flags):
    write_run("run", {"accuracy": 0.9})
    Path("other.xml").write_text("<notes/>")
    assert check("--require", "accuracy>0", "--junit", "gates.xml") == 0
    assert check(*flags.split(), "--junit=gates.xml") == 2
    assert check("--junit", "other.xml", *flags.split()) == 2
    assert [path.name for path in Path().glob("*.xml")] == ["other.xml"]


def test_invalid_gate_leaves_no_junit_report_of_a_config_file_or_of_the_api():
    write_run("run", {"accuracy": 0.9})
    Path("check.json").write_text('{"junit": "gates.xml"}')
    assert check("--require", "accuracy>0", "--config", "check.json") == 0
    assert check("--require", "accuracy", "--config", "check.json") == 2
    assert not Path("gates.xml").exists()
    mlscale.run("runs.check", run="run", junit="gates.xml", require="accuracy>0")
    with pytest.raises(mlscale.UserError):
        mlscale.run("runs.check", run="run", junit="gates.xml", require="accuracy")
    assert not Path("gates.xml").exists()


@pytest.mark.parametrize("status", ["unfinished", "interrupted", "failed"])
def test_incomplete_run_never_passes(status):
    write_run("base", {"accuracy": 0.5})
    write_run("run", {"accuracy": 1.0}, status=status)
    assert check("--require", "accuracy>0") == check("--baseline", "base") == 3
    assert run_command(["runs", "check", "base", "--baseline", "run"]) == 2


def test_check_distinguishes_missing_unknown_and_no_gates(capsys):
    write_run("base", {"accuracy": 0.5, "test_loss": 1})
    write_run("run", {"test_loss": 1})
    before = Path("run/result.json").read_bytes()
    assert check("--require", "test_loss<=1") == 0
    assert check("--require", "accuracy<=1") == check("--baseline", "base") == 3
    assert check() == check("--require", "test_loss<=1", "--tolerance", "1%") == 2
    assert check("--baseline", "base", "--junit", "run/result.json") == 2
    assert check("--baseline", "base/config.json") == 2
    capsys.readouterr()
    assert check("--require", "bleu>0") == 2
    assert "metrics: test_loss" in capsys.readouterr().err
    assert Path("run/result.json").read_bytes() == before


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"study": "batch.probe"}, "batch.probe"),
        ({"config": {"task": "cifar10-cnn"}}, "cifar10"),
        ({"data_digest": "other"}, "data"),
    ],
)
def test_baseline_that_measures_something_else_is_rejected(capsys, changes, cause):
    write_run("base", {"accuracy": 0.5}, data_digest="same")
    write_run("run", {"accuracy": 1.0}, **{"data_digest": "same", **changes})
    assert check("--baseline", "base", "--junit", "report.xml") == 2
    assert cause in capsys.readouterr().err
    assert cause in ET.parse("report.xml").find("testsuite/testcase/error").get("message")


def test_atari_baseline_needs_the_same_games(capsys):
    for name, game in (("base", "pong"), ("run", "breakout")):
        Path("scores.csv").write_text(f"agent,game,seed,score\na,{game},0,1\n")
        assert run_command(["atari", "score", "scores.csv", "--no-report", "--out", name]) == 0
    assert check("--baseline", "base") == 2
    assert "['pong'] only in the baseline" in capsys.readouterr().err


def test_check_lists_differences_and_intervals(capsys):
    write_run("base", {"accuracy": Metric(0.5, "", 3, (0.25, 0.75))}, config={"task": "digits"})
    write_run("run", {"accuracy": 0.4}, config={"task": "digits-cnn", "seed": 1})
    assert check("--baseline", "base") == 3
    out = capsys.readouterr().out
    assert "[0.2500, 0.7500]" in out
    lines = [line.split() for line in out.splitlines()]
    assert ["seed", "1", "0"] in lines
    assert ["task", "digits-cnn", "digits"] in lines


def test_only_selects_metrics_and_gives_directions():
    write_run("base", {"accuracy": 0.5, "test_loss": 1, "mae": 1})
    write_run("run", {"accuracy": 0.5, "test_loss": 2, "mae": 2})
    for selector, code in {"acc*": 0, "*s*": 3, "mae": 2, "mae:higher": 0, "mae:lower": 3}.items():
        assert check("--baseline", "base", "--only", selector) == code, selector
    result = mlscale.run("runs.check", run="run", baseline="base", only="accuracy", require="mae>1")
    assert [gate["metric"] for gate in result.gates] == ["mae", "accuracy"]


def test_single_methods_with_different_names_are_compared():
    write_run("base", {"bpe.v1.kept.fertility": 1.5}, study="tokenize.eval")
    write_run("run", {"unigram.kept.fertility": 1.4}, study="tokenize.eval")
    assert check("--baseline", "base") == 0


def test_success_counts_are_compared_as_rates():
    write_run("base", {"successes": Metric(20, "", 20)}, study="rl.eval")
    write_run("run", {"successes": Metric(50, "", 100)}, study="rl.eval")
    assert check("--baseline", "base") == 3


def test_junit_has_one_case_per_gate_and_keeps_user_text():
    write_run("run", {USER_TEXT: 1, "accuracy": 1})
    gates = ["--require", f"{USER_TEXT}<1", "--require", "accuracy>=1"]
    assert check(*gates, "--junit", "reports/gates.xml") == 3
    suite = ET.parse("reports/gates.xml").find("testsuite")
    assert (suite.get("tests"), suite.get("failures"), suite.get("errors")) == ("2", "1", "0")
    failed, passed = suite
    assert failed.get("name") == ESCAPED_TEXT.replace("\uffff", "\\uffff") + " < 1.0"
    assert failed.find("failure") is not None
    assert passed.find("failure") is None


@pytest.mark.parametrize("arguments", ["show run", "check run --baseline base", "compare run base"])
def test_markdown_keeps_user_text(capsys, arguments):
    notes = (USER_TEXT, "- a", "1. b", "---")
    for name, model in (("run", USER_TEXT), ("base", "other")):
        metrics = {"accuracy": 1, USER_TEXT: Metric(1, "", 1, higher_is_better=True)}
        write_run(name, metrics, config={"model": model}, notes=notes)
    assert run_command(["runs", *arguments.split(), "--markdown"]) == 0
    parser = MarkdownIt("commonmark").enable(["table", "strikethrough"])
    tokens = parser.parse(capsys.readouterr().out)
    block_tags = {"", "h3", "p", "table", "thead", "tbody", "tr", "th", "td"}
    assert {token.tag for token in tokens} <= block_tags
    inlines = [token.children for token in tokens if token.type == "inline"]
    assert {child.type for children in inlines for child in children} <= {"text", "code_inline"}
    assert ESCAPED_TEXT in ["".join(child.content for child in children) for children in inlines]
