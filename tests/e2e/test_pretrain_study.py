"""`mlscale pretrain study` end to end: a small grid that is then extended by one method."""

import json
import random
from pathlib import Path

import pytest
from labeled_tables import make_labeled_table
from runner import run_mlscale

pytestmark = pytest.mark.slow


def run_study(*arguments: object) -> dict[str, object]:
    process = run_mlscale("pretrain", "study", *arguments)
    assert process.returncode == 0, process.stderr
    document: dict[str, object] = json.loads(process.stdout)
    return document


@pytest.mark.nightly
def test_study_command_extends_grid_and_writes_report(tmp_path: Path) -> None:
    words, table, settings = (tmp_path / name for name in ("text.txt", "task.csv", "c.json"))
    rng, verbs = random.Random(0), ("to read", "to write", "to count", "is", "again")
    words.write_text("".join(" ".join(rng.choices(verbs, k=20)) + "\n" for _ in range(600)))
    table.write_text(make_labeled_table({"to read": "1", "to write": "0"}))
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
        "--finetune-epochs",
        1,
        "--out",
        tmp_path / "grid",
        "--json",
    )
    first = run_study(*grid, "--boundaries", "none")
    more = run_study(*grid, "--boundaries", "none,marker")
    assert first["status"] == more["status"] == "complete"
    assert "2 of 3 jobs" in str(more["notes"])
    tables: dict[str, list[dict[str, object]]] = more["tables"]  # type: ignore[assignment]
    none, marker = tables["cells"]
    assert none["to_none"] is None
    assert marker["to_none"] is not None
    html = (tmp_path / "grid" / "report.html").read_text()
    assert "Do encoders need word boundaries?" in html
    assert (tmp_path / "grid" / "figures" / "learning_curves_very-low.svg").is_file()
    assert not list(tmp_path.rglob("checkpoints"))
