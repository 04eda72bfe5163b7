"""End-to-end tests of `mlscale tokenize compare`, from corpus to report."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest
from runner import run_mlscale

from mlscale.tokenize.gold.hunspell import find_installed_dictionary

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.slow
GOLD = "full_word,pt1,rest\n" + "".join(
    f"{prefix}{stem},{prefix},{stem}\n"
    for prefix in ("re", "un", "pre", "non")
    for stem in ("load", "named", "used", "fixed", "read", "defined", "compiled", "blocking")
)


def run_compare(out: Path, *flags: str) -> dict[str, Any]:
    command = ["tokenize", "compare", "--preset", "tiny", "--json", "--out", out, *flags]
    process = run_mlscale(*command, env={"RAYON_NUM_THREADS": "2"})
    assert process.returncode == 0, process.stderr
    document: dict[str, Any] = json.loads(process.stdout)
    return document


@pytest.mark.skipif(
    find_installed_dictionary() is None, reason="no hunspell dictionary is installed"
)
def test_compare_removing_markers_improves_boundary_f1(tmp_path: Path) -> None:
    tables = run_compare(tmp_path / "run")["tables"]
    changes = {row["model"]: row["golds"]["hunspell"] for row in tables["changes"]}
    # Unigram's overall gain depends on the text and gold set; only its prefix gain is robust.
    for model, rate in (("bpe", "f1"), ("wordpiece", "f1"), ("unigram", "prefix_f1")):
        assert changes[model][rate]["ci95"][0] > 0, (model, rate)
    rows = tables["tokenizers"]
    for marked, prime in zip(rows[::2], rows[1::2], strict=True):
        assert marked["redundancy"] > prime["redundancy"] == 0
        lengths = [row["streams"]["removed"]["num_tokens"] for row in (marked, prime)]
        assert 0.9 < lengths[1] / lengths[0] < 1.02


def test_compare_rerun_reuses_trained_tokenizers(tmp_path: Path) -> None:
    gold, out = tmp_path / "gold.csv", tmp_path / "run"
    gold.write_text(GOLD, encoding="utf-8")
    flags = (
        "--models",
        "bpe,wordpiece",
        "--vocab-size",
        "1500,3000",
        "--gold",
        f"morphscore:{gold}",
        "--words",
        "reloaded,unused",
    )
    document = run_compare(out, *flags)
    rows = document["tables"]["tokenizers"]
    assert [(row["name"], row["size"]) for row in rows[:4]] == [
        ("bpe-default", 3000),
        ("bpe-prime", 3000),
        ("bpe-default", 1500),
        ("bpe-prime", 1500),
    ]
    assert {row["golds"]["morphscore"]["f1"]["n"] for row in rows} == {32}
    for word in document["tables"]["words"]:
        assert {
            segmentation.replace("|", "") for segmentation in word["segmentations"].values()
        } == {word["word"]}
    assert 'id="explorer-data"' in (out / "report.html").read_text(encoding="utf-8")
    before = {path: path.stat().st_mtime_ns for path in (out / "tokenizers").rglob("*.json")}
    again = run_compare(out, *flags)
    assert again["tables"] == document["tables"]
    assert before == {path: path.stat().st_mtime_ns for path in before}


def test_compare_includes_existing_tokenizers_and_flota(tmp_path: Path) -> None:
    run_compare(tmp_path / "first", "--gold", "none", "--models", "bpe", "--vocab-size", "1000")
    existing = tmp_path / "first" / "tokenizers" / "bpe-prime-1000"
    document = run_compare(
        tmp_path / "second",
        "--gold",
        "none",
        "--models",
        "wordpiece",
        "--vocab-size",
        "1000",
        "--tokenizers",
        str(existing),
        "--flota",
        "2",
    )
    *_, row, first, _, _ = document["tables"]["tokenizers"]
    assert (first["name"], first["kind"]) == ("wordpiece-default+flota2", "flota")
    assert (row["name"], row["size"], row["vocabulary_size"]) == ("bpe-prime-1000", None, 1000)
    pairs = {(pair["first"], pair["second"]): pair for pair in document["tables"]["differences"]}
    assert pairs["wordpiece-prime", "bpe-prime-1000"]["fraction"] > 0
