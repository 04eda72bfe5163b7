"""`mlscale pretrain study` as a user types it: a small grid, and another way joining it."""

import json
from pathlib import Path

import pytest
from runner import run_mlscale

pytestmark = pytest.mark.slow


def study(*arguments: object) -> dict[str, object]:
    done = run_mlscale("pretrain", "study", *arguments)
    assert done.returncode == 0, done.stderr
    found: dict[str, object] = json.loads(done.stdout)
    return found


def test_a_grid_answers_with_a_report(tmp_path: Path) -> None:
    words, table, settings = (tmp_path / name for name in ("text.txt", "task.csv", "c.json"))
    text = "".join(f"to {verb} is to {verb} again\n" for verb in ("read", "write", "count"))
    words.write_text(text * 1_000)
    table.write_text("text,label\n" + "to read,1\nto write,0\n" * 20)
    settings.write_text('{"vocab_size": 150, "batch_chars": 16000, "num_validations": 2}')
    grid = (
        "--config",
        settings,
        "--corpus",
        words,
        "--tasks",
        table,
        "--tokenizers",
        "bpe",
        "--seeds",
        1,
        "--tune-epochs",
        1,
        "--out",
        tmp_path / "grid",
        "--json",
    )
    first = study(*grid, "--boundaries", "none")
    more = study(*grid, "--boundaries", "none,marker")
    assert first["status"] == more["status"] == "complete"
    assert "2 of 3 jobs are finished already" in str(more["notes"])
    tables: dict[str, list[dict[str, object]]] = more["tables"]  # type: ignore[assignment]
    none, marker = tables["cells"]
    assert (none["to_none"] is None, marker["to_none"] is None) == (True, False)
    page = (tmp_path / "grid" / "report.html").read_text()
    assert "Do encoders need word boundaries?" in page
    assert (tmp_path / "grid" / "figures" / "curves-very-low.svg").is_file()
    assert not list(tmp_path.rglob("checkpoints"))
