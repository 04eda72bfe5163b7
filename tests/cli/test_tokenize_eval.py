"""CLI tests of `mlscale tokenize eval`: tables, JSON output and invalid input."""

from __future__ import annotations

import json
import re
from importlib import resources
from typing import TYPE_CHECKING, Any

import jsonschema
import pytest
from tokenizers import Tokenizer, pre_tokenizers
from tokenizers.models import BPE, Model, WordPiece

from mlscale.cli import main
from mlscale.tokenize.tokenizer.saving import serialize_tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import WordCounts

if TYPE_CHECKING:
    from pathlib import Path

SCHEMA = json.loads((resources.files("mlscale.core") / "result.schema.json").read_text())
Capture = pytest.CaptureFixture[str]
TEXT = "the cat sat on the unkind cat; kindness is unkind.\n\n  a cat sits, kindly\n" * 4
GOLD = "word\tparts\nunkind\tun|kind\nkindness\tkind|ness\nkindly\tkind|ly\ncat\tcat\n"


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to a directory with a text, two tokenizers, gold segmentations and labels."""
    monkeypatch.chdir(tmp_path)
    words = WordCounts()
    words.add(TEXT)
    for spaces in ("default", "prime"):
        variant = TokenizerVariant(model="bpe", spaces=spaces)
        (tmp_path / f"bpe-{spaces}").mkdir()
        for name, content in serialize_tokenizer(
            variant, train_vocabulary(variant, words, 45)
        ).items():
            (tmp_path / f"bpe-{spaces}" / name).write_text(content, encoding="utf-8")
    (tmp_path / "text.txt").write_text(TEXT, encoding="utf-8")
    (tmp_path / "gold.tsv").write_text(GOLD, encoding="utf-8")
    labels = "".join(f"the cat {k},0\nkindness {k},1\n" for k in range(5))
    (tmp_path / "labels.csv").write_text(f"text,label\n{labels}", encoding="utf-8")
    (tmp_path / "de.txt").write_text(TEXT.replace("cat", "Katze"), encoding="utf-8")
    return tmp_path


ALL_ARGUMENTS = (
    "bpe-default",
    "bpe-prime",
    "--corpus",
    "text.txt",
    "--gold",
    "gold.tsv",
    "--parallel",
    "en=text.txt,de=de.txt",
    "--labeled",
    "labels.csv",
    "--resamples",
    "100",
)


def run_eval(*arguments: str) -> int:
    return main.run_command(["tokenize", "eval", *arguments])


def test_eval_tables_fit_80_columns(capsys: Capture) -> None:
    assert run_eval(*ALL_ARGUMENTS) == 0
    out, err = capsys.readouterr()
    _answer, _, *lines = out.splitlines()
    assert lines[0] == "morpheme boundaries on 3 unimorph words (%)"
    # Two rows each of boundary metrics, classification and corpus metrics, and one parity table.
    assert sum(line.startswith("bpe-prime") for line in lines) == 7
    assert f"56 words, {len(TEXT.replace(chr(10), ''))} bytes" in lines
    assert "token parity on parallel text (en = 1); Gini is 0 if all languages are equal" in lines
    assert "diagnostics" in lines[-1]
    assert all(len(line) <= 80 for line in lines)
    assert "note: unimorph: skipped 1 entries" in err


def test_eval_json_reports_metrics_with_and_without_space_tokens(capsys: Capture) -> None:
    assert run_eval(*ALL_ARGUMENTS, "--json") == 0
    document: dict[str, Any] = json.loads(capsys.readouterr().out)
    jsonschema.validate(document, SCHEMA)
    default, prime = document["tables"]["tokenizers"]
    assert prime["redundancy"] == 0 < default["redundancy"]
    kept, removed = prime["streams"]["kept"], prime["streams"]["removed"]
    assert kept["num_tokens"] - removed["num_tokens"] == TEXT.count(" ")
    assert default["streams"]["kept"]["relative_length"] == 1
    assert document["metrics"]["bpe-prime.unimorph.f1"]["n"] == 3
    (change,) = document["tables"]["differences"]
    f1 = [row["golds"]["unimorph"]["f1"]["value"] for row in (default, prime)]
    assert change["rates"]["f1"]["value"] == pytest.approx(f1[1] - f1[0])
    assert prime["languages"]["kept"]["parity"]["de"] > 1
    assert prime["labeled"]["labels"]["macro_f1"]["value"] == 1
    assert document["protocol"]["golds"]["unimorph"]["origin"] == "gold.tsv"


def test_eval_flota_adds_one_row_per_tokenizer(capsys: Capture) -> None:
    assert (
        run_eval(
            "bpe-default",
            "bpe-prime",
            "--corpus",
            "text.txt",
            *ALL_ARGUMENTS[4:6],
            "--flota",
            "1",
            "--json",
        )
        == 0
    )
    rows = json.loads(capsys.readouterr().out)["tables"]["tokenizers"]
    names = ["bpe-default", "bpe-prime", "bpe-default+flota1", "bpe-prime+flota1"]
    assert [row["name"] for row in rows] == names
    assert rows[3]["streams"]["removed"]["num_tokens"] == len(re.findall(r"\w+|[^\w\s]+", TEXT))


def test_eval_single_tokenizer_without_gold_sets(capsys: Capture) -> None:
    assert run_eval("bpe-prime", "--corpus", "text.txt", "--gold", "none") == 0
    out, err = capsys.readouterr()
    assert out.splitlines()[2].startswith("56 words")
    assert err == ""


def test_eval_warns_about_high_unknown_token_rate(capsys: Capture, directory: Path) -> None:
    (directory / "greek.txt").write_text("\u03b1\u03b2\u03b3 the cat\n", encoding="utf-8")
    assert run_eval("bpe-prime", "--corpus", "greek.txt", "--gold", "none") == 0
    err = capsys.readouterr().err
    assert "note: bpe-prime: 60% of the text's tokens are unknown" in err


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ((), "TOKENIZER is required"),
        (("nowhere",), "not found: nowhere"),
        (("bpe-prime", "bpe-prime"), "bpe-prime is listed twice"),
        (("bpe-prime", "--gold", "ladec"), "--gold ladec requires a file"),
        (("bpe-prime", "--gold", "gold.tsv,unimorph:gold.tsv"), "--gold lists unimorph twice"),
        (
            ("bpe-prime", "--gold", "labels.csv"),
            "labels.csv contains labeled texts",
        ),
        (("bpe-prime", "--parallel", "en=text.txt"), "--parallel requires at least two languages"),
        (("bpe-prime", "--gold", "none", "--corpus", "empty"), "empty contains no words"),
    ],
)
def test_eval_invalid_input_prints_error_and_hint(
    arguments: tuple[str, ...], error: str, capsys: Capture, directory: Path
) -> None:
    (directory / "empty").touch()
    assert run_eval(*arguments) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert err.startswith("error: ")
    assert error in err.splitlines()[0]
    assert err.splitlines()[1].startswith("hint: ")


def save_english_tokenizer(directory: Path, model: Model) -> None:
    """Save `en.txt`, `el.txt` with five Greek words a line, and a tokenizer without Greek."""
    backend = Tokenizer(model)
    backend.pre_tokenizer = pre_tokenizers.Whitespace()
    backend.save(str(directory / "english.json"))
    (directory / "en.txt").write_text("a b a b\n" * 10, encoding="utf-8")
    (directory / "el.txt").write_text("τα παιδιά παίζουν στον κήπο\n" * 10, encoding="utf-8")


def test_eval_shows_unknown_tokens_by_file_and_language(capsys: Capture, directory: Path) -> None:
    save_english_tokenizer(directory, WordPiece({"[UNK]": 0, "a": 1, "b": 2}, unk_token="[UNK]"))
    texts = ("--corpus", "en.txt,el.txt", "--parallel", "en=en.txt,el=el.txt")
    assert run_eval("english.json", *texts, "--gold", "none") == 0
    out, err = capsys.readouterr()
    rows = [line.split() for line in out.splitlines()]
    # A Greek line has 23 letters of two bytes and 4 spaces.
    assert rows[rows.index(["el.txt", "tokens", "unknown", "B/tok"]) + 1][1:] == [
        "50",
        "50",
        "10.00",
    ]
    assert ["en", "40", "0", "1.75", "1.00", "1.00"] in rows
    assert ["el", "50", "50", "10.00", "1.25", "1.25"] in rows
    assert "56% with english" in out
    assert "parity of el with english" in " ".join(out.split())
    assert "50 of the 50 tokens of el are unknown" in err
    assert "tokens of en" not in err


def test_eval_notes_characters_that_bpe_drops(capsys: Capture, directory: Path) -> None:
    save_english_tokenizer(directory, BPE({"a": 0, "b": 1}, []))
    texts = ("--corpus", "en.txt,el.txt", "--parallel", "en=en.txt,el=el.txt")
    assert run_eval("english.json", *texts, "--gold", "none") == 0
    out, err = capsys.readouterr()
    assert "parity of el with english" in " ".join(out.split())
    assert "drops 230 characters of el" in err
    assert "dropped characters distort the counts of english" in " ".join(out.split())
