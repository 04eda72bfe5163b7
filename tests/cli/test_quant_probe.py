"""`mlscale quant probe` as it is typed: what it prints, and bad input."""

from __future__ import annotations

import io
import json
import subprocess
import sys
from importlib import resources
from typing import TYPE_CHECKING, Any

import jsonschema
import numpy as np
import pytest
import torch
from rich.console import Console
from transformers import LlamaConfig, LlamaForCausalLM

from mlscale.cli import main
from mlscale.cli.quant_probe_tables import draw_probe

if TYPE_CHECKING:
    from pathlib import Path

SCHEMA = json.loads((resources.files("mlscale.core") / "result.schema.json").read_text())
SMALL = ("--sequences", "2", "--length", "32", "--batch-tokens", "64")
QUICK = ("--config", "quick.json")
"""Without figures and a report, which take seconds."""
Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Run in an empty folder, with a checkpoint in it."""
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


def run(*arguments: str) -> int:
    return main.run_command(["quant", "probe", *arguments])


def document(capsys: Capture, *arguments: str) -> dict[str, Any]:
    capsys.readouterr()
    assert run(*arguments, "--json") == 0
    found: dict[str, Any] = json.loads(capsys.readouterr().out)
    jsonschema.validate(found, SCHEMA)
    return found


def refused(capsys: Capture, *arguments: str) -> str:
    capsys.readouterr()
    assert run(*arguments) == 2
    out, err = capsys.readouterr()
    lines = [line for line in err.splitlines() if not line.startswith("note: ")]
    assert out == ""
    assert lines[0].startswith("error: ")
    assert all(line.startswith("hint: ") for line in lines[1:])
    assert len(lines) <= 2
    return "\n".join(lines)


def test_a_bare_file_gives_one_page(capsys: Capture, folder: Path) -> None:
    assert run("--ckpt", "model.pt", "--heads", "4", *SMALL, "--out", "run") == 0
    out, err = capsys.readouterr()
    assert out.startswith("LlamaForCausalLM: 14 matrices, 100 % of ")
    assert len(out.splitlines()) < 40
    for text in ("whole model", "worst matrices", "remedies for 25 dB", "sampled tokens"):
        assert text in out
    assert "sampled from its own predictions" in err
    assert json.loads((folder / "run" / "result.json").read_text())["status"] == "complete"
    assert (folder / "run" / "advice" / "bitsandbytes.json").is_file()
    assert (folder / "run" / "report.html").is_file()


def test_the_page_fits_a_terminal(capsys: Capture) -> None:
    found = document(
        capsys, "--ckpt", "model.pt", "--heads", "4", *SMALL, *QUICK, "--sweep", "--full"
    )
    for row in found["tables"]["layers"]:
        row["name"] = f"transformer.encoder.layer_groups.{row['name']}"
    found["tables"]["massive"] = [
        {"site": "a", "feature": 507, "value": -24179.0, "times_median": 13529.0},
        {"site": "b", "feature": 507, "value": 12.0, "times_median": 1.0},
    ]
    stream = io.StringIO()
    draw_probe(found, Console(file=stream, width=80, highlight=False, markup=False))
    assert max(map(len, stream.getvalue().splitlines())) <= 80
    assert "feature 507 after 2 layers, up to 24,179, 13,529 medians" in stream.getvalue()
    assert "alone: measured" in stream.getvalue()


def test_stored_results_are_drawn_without_torch() -> None:
    code = (
        "import sys, mlscale.cli.quant_probe_tables, mlscale.cli.quant_recipe_tables; "
        "print({'torch', 'numpy', 'matplotlib'} & sys.modules.keys())"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "set()"


def test_ten_matrices_and_no_more_are_shown(capsys: Capture) -> None:
    assert run("--ckpt", "model.pt", "--heads", "4", *SMALL, *QUICK) == 0
    lines = capsys.readouterr().out.splitlines()
    assert sum(line.startswith("model.layers.") for line in lines) == 10


def test_probe_weights_only_is_part_of_the_full_result(capsys: Capture) -> None:
    assert run("--ckpt", "model.pt", "--weights-only", *QUICK) == 0
    assert capsys.readouterr().out.startswith("weights only: 14 matrices")
    quick = document(capsys, "--ckpt", "model.pt", "--weights-only", *QUICK)
    full = document(capsys, "--ckpt", "model.pt", *SMALL, *QUICK)
    assert len(quick["tables"]["weights"]) == 14
    assert quick["protocol"].keys() <= full["protocol"].keys()
    for part in ("tables", "metrics"):
        assert quick[part] == {key: full[part][key] for key in quick[part]}


def test_probe_flags_unreliable_ranking(capsys: Capture) -> None:
    backbone = {
        name: tensor for name, tensor in torch.load("model.pt").items() if "head" not in name
    }
    torch.save(
        {name.removeprefix("model."): tensor for name, tensor in backbone.items()}, "bare.pt"
    )
    result = document(capsys, "--ckpt", "bare.pt", *SMALL, *QUICK)
    stream = io.StringIO()
    draw_probe(result, Console(file=stream, width=80, highlight=False, markup=False))
    text = " ".join(stream.getvalue().split())
    assert "ranking is unreliable: the model ran on random tokens and the number of" in text
    assert "attention heads: 2, ASSUMED" in text


def test_a_run_is_replayed_from_its_settings(capsys: Capture, folder: Path) -> None:
    known = ("--ckpt", "model.pt", "--heads", "4")
    first = document(capsys, *known, *SMALL, *QUICK, "--out", "run")
    again = document(capsys, "--config", str(folder / "run" / "config.json"))
    assert first["tables"] == again["tables"]


def test_bad_input_is_one_clear_line(capsys: Capture, folder: Path) -> None:
    known = ("--ckpt", "model.pt", "--heads", "4")
    (folder / "empty.txt").write_text("")
    np.save("ids.npy", np.full((2, 32), 99))
    (folder / "file").write_text("")
    nan = torch.load("model.pt")
    nan["model.layers.1.mlp.up_proj.weight"][0, 0] = float("nan")
    torch.save(nan, "nan.pt")
    for arguments, message in {
        (): "--ckpt is required",
        ("--ckpt", "none.pt"): "none.pt",
        ("--ckpt", "nan.pt", "--heads", "4"): "model.layers.1.mlp.up_proj.weight",
        (*known, "--text", "empty.txt"): "no tokenizer to read empty.txt",
        (*known, "--text", "ids.npy"): "token id 99, but the model knows 40 only",
        (*known, "--out", "file"): "file is a file",
        (*known, "--length", "1"): "--length must be at least 2",
        (*known, "--model-config", "none.json"): "none.json",
    }.items():
        assert message in refused(capsys, *arguments)


def test_a_place_that_cannot_be_written(capsys: Capture) -> None:
    assert "cannot write /proc/none" in refused(capsys, "--ckpt", "model.pt", "--out", "/proc/none")
