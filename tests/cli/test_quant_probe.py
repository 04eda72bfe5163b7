"""CLI tests for the output and error handling of `quant probe`."""

from __future__ import annotations

import io
import json
import subprocess
import sys
from importlib import resources
from pathlib import Path
from typing import Any

import jsonschema
import numpy as np
import pytest
import torch
from platforms import needs_posix
from rich.console import Console
from transformers import LlamaConfig, LlamaForCausalLM

from mlscale.cli import main
from mlscale.cli.summary import print_summary
from mlscale.quant.probe.terminal import summarize_probe

SCHEMA = json.loads((resources.files("mlscale.core") / "result.schema.json").read_text())
SMALL_ARGS = ("--num-sequences", "2", "--seq-len", "32", "--batch-tokens", "64")
NO_REPORT_ARGS = ("--config", "quick.json")
"""Skips the figures and the report, which take seconds."""
Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def work_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to a temporary directory that contains a checkpoint."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "quick.json").write_text('{"report": false}')
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=40,
        hidden_size=32,
        intermediate_size=48,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
    )
    torch.save(LlamaForCausalLM(config).state_dict(), "model.pt")
    return tmp_path


def run_probe(*arguments: str) -> int:
    return main.run_command(["quant", "probe", *arguments])


def probe_json(capsys: Capture, *arguments: str) -> dict[str, Any]:
    capsys.readouterr()
    assert run_probe(*arguments, "--json") == 0
    result: dict[str, Any] = json.loads(capsys.readouterr().out)
    jsonschema.validate(result, SCHEMA)
    return result


def probe_error(capsys: Capture, *arguments: str) -> str:
    capsys.readouterr()
    assert run_probe(*arguments) == 2
    out, err = capsys.readouterr()
    lines = [line for line in err.splitlines() if not line.startswith("note: ")]
    assert out == ""
    assert lines[0].startswith("error: ")
    assert all(line.startswith("hint: ") for line in lines[1:])
    assert len(lines) <= 2
    return "\n".join(lines)


def test_probe_of_state_dict_prints_short_summary_and_writes_report(
    capsys: Capture, work_dir: Path
) -> None:
    assert run_probe("--ckpt", "model.pt", "--num-heads", "4", *SMALL_ARGS, "--out", "run") == 0
    out, err = capsys.readouterr()
    assert out.splitlines()[2].startswith("LlamaForCausalLM: 14 linear layers, 100")
    assert len(out.splitlines()) < 50
    for text in ("top-1", "most sensitive layers", "recommendation: ", "sampled tokens"):
        assert text in out
    assert "sampled from its own predictions" in err
    assert json.loads((work_dir / "run" / "result.json").read_text())["status"] == "complete"
    assert (work_dir / "run" / "advice" / "bitsandbytes.json").is_file()
    assert (work_dir / "run" / "report.html").is_file()


def test_probe_summary_fits_80_columns(capsys: Capture) -> None:
    result = probe_json(
        capsys,
        "--ckpt",
        "model.pt",
        "--num-heads",
        "4",
        *SMALL_ARGS,
        *NO_REPORT_ARGS,
        "--sweep",
        "--full",
    )
    for row in result["tables"]["layers"]:
        row["name"] = f"transformer.encoder.layer_groups.{row['name']}"
    result["tables"]["massive"] = [
        {"site": "a", "feature": 507, "value": -24179.0, "times_median": 13529.0},
        {"site": "b", "feature": 507, "value": 12.0, "times_median": 1.0},
    ]
    stream = io.StringIO()
    print_summary(
        summarize_probe(result), Console(file=stream, width=80, highlight=False, markup=False)
    )
    *lines, command = stream.getvalue().splitlines()
    assert command == result["protocol"]["quantize_command"]  # on one line, for copying
    assert max(len(line) for line in lines if not line.startswith("mlscale quant")) <= 80
    assert "feature 507 in 2 blocks, up to 24,179 (13,529x median)" in stream.getvalue()
    assert "measured error: " in stream.getvalue()
    # Piped output has no width limit, but the layer table is the same.
    piped = io.StringIO()
    print_summary(summarize_probe(result), Console(file=piped, width=1000, markup=False))
    narrow_table, piped_table = (
        text[text.index("most sensitive") : text.index("ranked by")]
        for text in (stream.getvalue(), piped.getvalue())
    )
    assert piped_table == narrow_table


@pytest.mark.parametrize(
    ("flags", "message", "hint"),
    [((), "no progress was saved", "restart"), (("--sweep",), "progress has been saved", "resume")],
)
def test_interrupted_probe_reports_saved_progress_only_for_sweep(
    capsys: Capture,
    monkeypatch: pytest.MonkeyPatch,
    flags: tuple[str, ...],
    message: str,
    hint: str,
) -> None:
    def interrupt(*arguments: object) -> None:
        Path("run/metrics.jsonl").write_text('{"layer": "first"}\n')
        raise KeyboardInterrupt

    monkeypatch.setattr("mlscale.quant.probe.run._probe_checkpoint", interrupt)
    assert run_probe("--ckpt", "model.pt", "--out", "run", *flags) == 130
    err = capsys.readouterr().err
    assert f"interrupted; {message}" in err
    assert f"{hint} with: mlscale runs resume run" in err


def test_terminal_summaries_do_not_import_torch() -> None:
    code = (
        "import sys, mlscale.quant.probe.terminal, mlscale.quant.recipe.terminal; "
        "print({'torch', 'numpy', 'matplotlib'} & sys.modules.keys())"
    )
    process = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    assert process.stdout.strip() == "set()"


def test_probe_summary_lists_ten_layers(capsys: Capture) -> None:
    assert run_probe("--ckpt", "model.pt", "--num-heads", "4", *SMALL_ARGS, *NO_REPORT_ARGS) == 0
    lines = capsys.readouterr().out.splitlines()
    assert sum(line.startswith("model.layers.") for line in lines) == 10


def test_probe_weights_only_result_is_subset_of_full_result(capsys: Capture) -> None:
    assert run_probe("--ckpt", "model.pt", "--weights-only", *NO_REPORT_ARGS) == 0
    assert capsys.readouterr().out.splitlines()[3].startswith("weights only: 14 linear layers")
    quick = probe_json(capsys, "--ckpt", "model.pt", "--weights-only", *NO_REPORT_ARGS)
    full = probe_json(capsys, "--ckpt", "model.pt", *SMALL_ARGS, *NO_REPORT_ARGS)
    assert len(quick["tables"]["weights"]) == 14
    assert quick["protocol"].keys() - full["protocol"].keys() == {"factory_template"}
    for part in ("tables", "metrics"):
        assert quick[part] == {key: full[part][key] for key in quick[part]}


def test_probe_flags_unreliable_ranking(capsys: Capture) -> None:
    backbone = {
        name: tensor for name, tensor in torch.load("model.pt").items() if "head" not in name
    }
    torch.save(
        {name.removeprefix("model."): tensor for name, tensor in backbone.items()}, "bare.pt"
    )
    result = probe_json(capsys, "--ckpt", "bare.pt", *SMALL_ARGS, *NO_REPORT_ARGS)
    stream = io.StringIO()
    print_summary(
        summarize_probe(result), Console(file=stream, width=80, highlight=False, markup=False)
    )
    text = " ".join(stream.getvalue().split())
    assert "ranking is unreliable: the model ran on random tokens and the number of" in text
    assert "attention heads: 2, ASSUMED" in text


def test_probe_rerun_from_saved_config_gives_same_tables(capsys: Capture, work_dir: Path) -> None:
    known = ("--ckpt", "model.pt", "--num-heads", "4")
    first = probe_json(capsys, *known, *SMALL_ARGS, *NO_REPORT_ARGS, "--out", "run")
    again = probe_json(capsys, "--config", str(work_dir / "run" / "config.json"))
    assert first["tables"] == again["tables"]


def test_probe_reports_bad_input_in_one_line(capsys: Capture, work_dir: Path) -> None:
    known = ("--ckpt", "model.pt", "--num-heads", "4")
    (work_dir / "empty.txt").write_text("")
    np.save("ids.npy", np.full((2, 32), 99))
    (work_dir / "file").write_text("")
    nan = torch.load("model.pt")
    nan["model.layers.1.mlp.up_proj.weight"][0, 0] = float("nan")
    torch.save(nan, "nan.pt")
    for arguments, message in {
        (): "--ckpt is required",
        ("--ckpt", "none.pt"): "none.pt",
        ("--ckpt", "nan.pt", "--num-heads", "4"): "model.layers.1.mlp.up_proj.weight",
        (*known, "--text", "empty.txt"): "cannot tokenize empty.txt",
        (*known, "--text", "ids.npy"): "99, but the model's vocabulary size is 40",
        (*known, "--out", "file"): "is a file",
        (*known, "--seq-len", "1"): "--seq-len must be at least 2",
        (*known, "--model-config", "none.json"): "none.json",
    }.items():
        assert message in probe_error(capsys, *arguments)


@needs_posix("/proc")
def test_probe_reports_unwritable_output_directory(capsys: Capture) -> None:
    assert "cannot write /proc/none" in probe_error(
        capsys, "--ckpt", "model.pt", "--out", "/proc/none"
    )
