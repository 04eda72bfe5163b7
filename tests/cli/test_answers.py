"""The sentences that lead a result, and the short summaries in a terminal."""

import html
import re
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers

import mlscale
from mlscale.cli.main import run_command
from mlscale.cli.render import TerminalReporter
from mlscale.core.runs.reporter import DetailNote
from mlscale.decentral.training.answer import answer_train
from mlscale.quant.probe.answer import answer_probe


@pytest.fixture
def run_cli(tmp_path, monkeypatch, capsys):
    """Return a function that runs a command, and returns its stdout and its result."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("TERM", "dumb")

    def run(command, *, is_terminal=True):
        monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
        assert run_command([*command.split(), "--out", "run", "--overwrite"]) == 0
        return re.sub(r"\x1b\[[\d;]*m", "", capsys.readouterr().out), mlscale.load_result("run")

    return run


def assert_is_brief_and_leads_with_answer(output, result):
    assert " ".join(output.split("\n\n")[0].split()) == result.answer
    lines = [line for line in output.splitlines() if not line.startswith("mlscale ")]
    assert len(lines) <= 25  # The paths follow on stderr.
    assert max(map(len, lines)) <= 80
    report = html.unescape(Path("run/report.html").read_text())
    assert f'<p class="answer">{result.answer[:20]}' in report


def test_atari_eval_is_brief_only_in_a_terminal_without_details(run_cli):
    output, result = run_cli("atari eval --agent rainbow")
    assert_is_brief_and_leads_with_answer(output, result)
    assert re.findall(r"\d[\d.]*%?", result.answer) == ["4.65%", "56", "27.1%", "3"]
    assert "Assault" in output
    assert "Venture" in output
    assert "Alien" not in output
    detailed, _ = run_cli("atari eval --agent rainbow --no-report --details")
    redirected, same = run_cli("atari eval --agent rainbow --no-report", is_terminal=False)
    assert "Alien" in detailed
    assert redirected.startswith(f"{same.answer}\n\ngame ")
    assert detailed.split() == redirected.split()


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        # Random play scores 0 in Freeway, and the record is 38.
        ("a,freeway,0,19", "The agent 'a' reaches 50.0% of the human world record in Freeway"),
        ("a,freeway,0,19 a,freeway,1,19 a,freeway,2,19", "(95% CI 50.0% to 50.0%)"),
        ("a,freeway,0,38 b,freeway,0,19", "from 50.0% for b to 100% for a."),
        ("a,freeway,0,19 b,freeway,0,19", "Every agent has a median score of 50.0%"),
        ("a,surround,0,1", "None of the games"),
    ],
)
def test_atari_answer_states_hand_computed_scores(run_cli, rows, expected):
    Path("scores.csv").write_text("\n".join(["agent,game,seed,score", *rows.split()]))
    _, result = run_cli("atari score scores.csv --no-report")
    assert expected in result.answer


@pytest.mark.parametrize(
    ("rows", "arguments", "expected"),
    [
        ("a,freeway,1,0 b,freeway,2,1", "", "they played Freeway in different modes"),
        ("a,freeway,1,1 b,freeway,2,2 b,pong,3,2", "", "they played Freeway in different modes"),
        ("a,freeway,1,1 b,freeway,2,2", "rainbow", "they played Freeway in different modes"),
        ("a,freeway,1,1", "rainbow", "they played Freeway in different modes"),
        ("a,freeway,1,1 b,freeway,2,1", "", "b is ahead of a in 1 of 1 common game"),
        ("a,freeway,1,1 b,freeway,2,1", "--metric saber", "no common game has a SABER score"),
        ("a,freeway,1,1 b,pong,2,0", "", "no game has scores of all"),
    ],
)
def test_atari_comparison_says_why_agents_are_not_comparable(run_cli, rows, arguments, expected):
    Path("scores.csv").write_text("\n".join(["agent,game,score,mode", *rows.split()]))
    _, result = run_cli(f"atari compare scores.csv {arguments} --no-report")
    assert expected in result.answer


def test_result_is_saved_if_its_answer_fails(run_cli, monkeypatch):
    monkeypatch.setattr("mlscale.rl.atari.answer.answer_scores", lambda document: document["x"])
    with pytest.warns(UserWarning, match="KeyError"):
        _, result = run_cli("atari eval --agent rainbow --no-report")
    assert (result.status, result.answer) == ("complete", "")


def test_decentral_answer_compares_with_the_measured_traffic_of_all_reduce(run_cli):
    command = "decentral train --gpus 4 --engine simulate --epochs 1"
    _, baseline = run_cli(f"{command} --algorithm allreduce")
    output, ring = run_cli(f"{command} --graph ring")
    assert_is_brief_and_leads_with_answer(output, ring)
    measured = baseline.metrics["sent_bytes_per_step"].value
    assert ring.tables["all_reduce"]["sent_bytes_per_step"] == pytest.approx(measured)
    assert "1.3 times as much" in ring.answer  # two copies against 2 * 3 / 4
    assert f"{ring.metrics['accuracy'].value:.1%}" in ring.answer


@pytest.mark.parametrize(
    "command",
    [
        "atari eval --agent random --games pong --episodes 1 --max-frames 40 --workers 1",
        "decentral train --gpus 4 --engine simulate --epochs 1 --graph ada --form lazy",
        "decentral train --gpus 2 --engine simulate --epochs 1 --algorithm diloco --inner-steps 2",
    ],
)
def test_suggested_next_command_runs(command, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TERM", "dumb")
    for stream in (sys.stdout, sys.stderr):
        monkeypatch.setattr(stream, "isatty", lambda: True)
    assert run_command([*command.split(), "--out", "run"]) == 0
    suggested = re.search(r": mlscale (.*)", capsys.readouterr().err)[1]
    assert suggested.startswith(command.split()[0])
    assert run_command([part.strip('"') for part in suggested.split()]) == 0


def test_decentral_answer_says_if_the_replicas_are_better_than_their_mean(run_cli):
    _, result = run_cli("decentral train --gpus 2 --engine simulate --epochs 1")
    last = result.tables["epochs"][-1]
    assert "although" not in result.answer
    last["accuracy"] = last["local_accuracy"] - 0.06
    document = {"metrics": {}, "tables": result.tables, "protocol": result.protocol}
    assert "although" in answer_train(document)


def probe_small_model(run_cli):
    torch.manual_seed(0)
    config = transformers.GPT2Config(n_layer=1, n_embd=16, n_head=2, vocab_size=50)
    transformers.GPT2LMHeadModel(config).save_pretrained("model")
    np.save("ids.npy", np.random.default_rng(0).integers(50, size=400))
    return run_cli("quant probe --ckpt model --text ids.npy --seq-len 16")


def test_probe_answer_calls_a_gain_uncertain_unless_the_intervals_are_separate(run_cli):
    _, result = probe_small_model(run_cli)
    table = result.tables["recommendation"]
    table["verdict"] = {"status": "not good enough", "reason": None}
    table["best"] = "recommended"
    table["keep"] = ["transformer.h.0.mlp.c_proj"]
    table["models"]["w8a8"] |= {"error": 0.5, "ci95": [0.4, 0.6], "bytes": 100_000_000}
    for interval, is_uncertain in [([0.2, 0.39], False), ([0.2, 0.4], True), (None, True)]:
        table["models"]["recommended"] |= {"error": 0.3, "ci95": interval, "bytes": 112_500_000}
        answer = answer_probe({"tables": result.tables, "protocol": result.protocol})
        assert "removes 40% of the error; the kept layers add 12.5 MB" in answer
        assert ("their gain is uncertain" in answer) == is_uncertain


def test_probe_answer_gives_no_verdict_without_running_the_model(run_cli):
    output, result = probe_small_model(run_cli)
    assert_is_brief_and_leads_with_answer(output, result)
    assert "top predictions on 128 tokens" in result.answer
    assert output.count("KL, nats") == 1
    assert result.protocol["quantize_command"] in output
    assert "no verdict" in run_cli("quant probe --ckpt model --weights-only")[1].answer


@pytest.mark.parametrize(
    ("is_terminal", "details", "is_shown"),
    [(True, False, False), (True, True, True), (False, False, True)],
)
def test_detail_note_is_hidden_only_in_a_terminal(
    is_terminal, details, is_shown, monkeypatch, capsys
):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    reporter = TerminalReporter(quiet=False, plain=True, details=details)
    reporter.note(DetailNote("minor"))
    reporter.note("major")
    reporter.note("major")
    errors = capsys.readouterr().err
    assert ("minor" in errors) == is_shown
    assert errors.count("major") == (2 if is_shown else 1)
