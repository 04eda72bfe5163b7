"""`mlscale data inspect` without a model."""

import json
from pathlib import Path

import pytest
from runner import run_python

from mlscale.cli import main


@pytest.mark.parametrize(
    ("row", "kind", "columns"),
    [
        (
            {"text": "good", "label": "pos", "id": 1},
            "one class",
            "text (text), label (label), id (unused)",
        ),
        ({"text": "good", "id": 1}, "text", "text (text), id (unused)"),
        (
            {"prompt": "good", "completion": "b"},
            "conversations",
            "prompt (prompt), completion (completion)",
        ),
    ],
)
def test_inspect_reports_splits_columns_and_examples(row, kind, columns, tmp_path, capsys):
    for name, size in (("train", 30), ("test", 10)):
        rows = [row | {"label": "neg"} if k % 3 and "label" in row else row for k in range(size)]
        (tmp_path / f"{name}.jsonl").write_text("".join(json.dumps(item) + "\n" for item in rows))
    assert main.run_command(["data", "inspect", str(tmp_path)]) == 0
    text = " ".join(capsys.readouterr().out.split())
    assert kind in text
    assert "train 30 train.jsonl test 10 test.jsonl" in text
    assert f"columns: {columns}" in text
    assert ("labels: neg 20, pos 10" in text) == ("label" in row)
    assert text.count("'good'") == 3


@pytest.mark.slow
def test_inspect_does_not_import_torch(tmp_path):
    Path(tmp_path, "a.csv").write_text(
        "text,label\n" + "".join(f"t {k},{k % 2}\n" for k in range(20))
    )
    code = "import sys, mlscale; mlscale.run('data.inspect', path='a.csv'); "
    code += "print('torch' in sys.modules)"
    assert run_python("-c", code, cwd=tmp_path, fresh=True).stdout.strip() == "False"
