"""`mlscale pretrain finetune` end to end, on a tiny pretrained model."""

import json
from pathlib import Path

import pytest
from labeled_tables import make_labeled_table
from runner import run_mlscale

pytestmark = pytest.mark.slow


def test_finetune_command_evaluates_pretrained_encoder_and_baseline(tmp_path: Path) -> None:
    model, table, out = tmp_path / "model", tmp_path / "words.csv", tmp_path / "tuned"
    text = "".join(f"to {verb} is to {verb} again\n" for verb in ("read", "write", "count")) * 400
    (tmp_path / "text.txt").write_text(text)
    process = run_mlscale(
        "pretrain",
        "run",
        "--preset",
        "tiny",
        "--corpus",
        tmp_path / "text.txt",
        "--threads",
        1,
        "--out",
        model,
    )
    assert process.returncode == 0, process.stderr
    table.write_text(make_labeled_table({"to read": "1", "to write": "0"}, 40))
    process = run_mlscale(
        "pretrain",
        "finetune",
        model,
        "--task",
        table,
        "--epochs",
        1,
        "--seeds",
        2,
        "--baselines",
        "bag-of-words",
        "--out",
        out,
        "--json",
    )
    assert process.returncode == 0, process.stderr
    result = json.loads(process.stdout)
    assert result["status"] == "complete"
    assert result["metrics"]["trained/accuracy"]["n"] == 2
    assert result["metrics"]["bag-of-words/accuracy"]["value"] == 1.0
    assert not (out / "unfinished").exists()
