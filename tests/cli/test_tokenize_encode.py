"""CLI tests of `mlscale tokenize encode`: output paths, summaries and invalid input."""

from __future__ import annotations

import errno
import json
from importlib import resources
from typing import TYPE_CHECKING

import jsonschema
import pyarrow.parquet as pq
import pytest
from tokenizers import Tokenizer

from mlscale.cli import main
from mlscale.core.errors import UserError
from mlscale.tokenize.encoding.reader import open_ids
from mlscale.tokenize.tokenizer.saving import serialize_tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import WordCounts

if TYPE_CHECKING:
    from pathlib import Path

SCHEMA = json.loads((resources.files("mlscale.core") / "result.schema.json").read_text())
Capture = pytest.CaptureFixture[str]
TEXT = "the cat sat on the unkind cat\nkindness is unkind\n\na cat sits, kindly\n"


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to a directory with a text and a tokenizer trained on it."""
    monkeypatch.chdir(tmp_path)
    words = WordCounts()
    words.add(TEXT)
    variant = TokenizerVariant(model="bpe", spaces="removed")
    (tmp_path / "bpe").mkdir()
    for name, content in serialize_tokenizer(variant, train_vocabulary(variant, words, 45)).items():
        (tmp_path / "bpe" / name).write_text(content, encoding="utf-8")
    (tmp_path / "text.txt").write_text(TEXT, encoding="utf-8")
    return tmp_path


def run_encode(*arguments: str) -> int:
    default = [] if "--tokenizer" in arguments else ["--tokenizer", "bpe"]
    return main.run_command(["tokenize", "encode", *default, *arguments])


def test_encode_writes_named_id_file_and_prints_summary(directory: Path, capsys: Capture) -> None:
    assert run_encode("text.txt", "--out", "ids.bin") == 0
    out, err = capsys.readouterr()
    _answer, _, *lines = out.splitlines()
    num_ids = len(open_ids("ids.bin"))
    num_bytes = sum(map(len, TEXT.strip().split("\n\n")))
    assert lines[0] == f"bpe, spaces removed, {num_bytes / num_ids:.2f} bytes per token"
    assert lines[2].split()[:2] == ["tokens", str(num_ids)]
    assert lines[3].split()[:2] == ["documents", "2"]
    assert lines[-1] == "token IDs: ids.bin"
    assert max(map(len, lines)) <= 80
    assert err.splitlines()[-1] == "run directory: ids.run"
    assert run_encode("text.txt", "--out", "ids.bin") == 0
    assert "1 of 1 shards are already encoded" in capsys.readouterr().err


def test_encode_json_output_and_default_run_directory(directory: Path, capsys: Capture) -> None:
    assert run_encode("text.txt", "--spaces", "kept", "--json") == 0
    document = json.loads(capsys.readouterr().out)
    jsonschema.validate(document, SCHEMA)
    assert document["protocol"]["spaces"] == "kept"
    assert document["metrics"]["words"]["value"] == 15
    (run_dir,) = (directory / "runs" / "tokenize.encode").iterdir()
    assert len(open_ids(run_dir)) == document["metrics"]["tokens"]["value"]


@pytest.mark.parametrize(
    ("content", "arguments", "message"),
    [
        (b"", [], "error: the corpus is empty"),
        (b" \n\n", [], "error: the corpus is empty"),
        (b"\xc3\xa9\n\xe9\n", [], "error: text.txt, line 2"),
        (b"abc\0", [], "error: text.txt is a binary file: byte 3"),
        (b"a", ["--format", "parquet", "--out", "a.bin"], "error: --format parquet conflicts"),
        (b"a", ["--tokenizer", "none"], "error: tokenizer not found: none"),
        (b"a", ["--eos-token", "[SEP]"], "error: --eos-token requires --append-eos"),
        (b"a", ["--append-eos", "--eos-token", "<x>"], "error: the EOS token '<x>' is not in"),
    ],
)
def test_encode_invalid_input_prints_error_and_writes_nothing(
    directory: Path, capsys: Capture, content: bytes, arguments: list[str], message: str
) -> None:
    (directory / "text.txt").write_bytes(content)
    assert run_encode("text.txt", "--out", "ids.bin", *arguments) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert err.startswith(message)
    assert sorted(path.name for path in directory.iterdir()) == ["bpe", "text.txt"]


def test_encode_rejects_changed_corpus_on_rerun(directory: Path, capsys: Capture) -> None:
    assert run_encode("text.txt", "--out", "ids.bin") == 0
    (directory / "text.txt").write_text("another text", encoding="utf-8")
    assert run_encode("text.txt", "--out", "ids.bin") == 2
    assert "text.txt has changed" in capsys.readouterr().err


def test_encode_keeps_finished_shards_after_disk_full(
    directory: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr("mlscale.tokenize.encoding.writing._write_all", full)
        assert run_encode("text.txt", "--out", "ids.bin") == 1
    assert "No space left on device" in capsys.readouterr().err
    assert not list(directory.glob("ids.*.unfinished")) + list(directory.glob("ids.bin"))
    assert run_encode("text.txt", "--out", "ids.bin") == 0
    assert "1 of 1 shards are already encoded" in capsys.readouterr().err
    assert len(open_ids("ids.bin")) > 0


def test_encode_no_words_omits_word_boundaries(directory: Path, capsys: Capture) -> None:
    assert run_encode("text.txt", "--out", "all.bin") == 0
    (directory / "ids.words.bin").write_bytes(b"from another run")
    capsys.readouterr()
    assert run_encode("text.txt", "--out", "ids.bin", "--no-words", "--json") == 0
    assert "words" not in json.loads(capsys.readouterr().out)["metrics"]
    assert (directory / "ids.words.bin").read_bytes() == b"from another run"
    window = open_ids("ids.bin").document(1)
    assert window.ids_W.tolist() == open_ids("all.bin").document(1).ids_W.tolist()
    assert window.word_W is None
    with pytest.raises(UserError, match="no word boundaries"):
        _ = window.start_W
    assert run_encode("text.txt", "--out", "table.parquet", "--no-words") == 0
    assert pq.read_table("table.parquet").column_names == ["input_ids"]


@pytest.mark.parametrize(
    ("arguments", "eos_id"), [((), 3), (("--eos-token", "[PAD]", "--documents", "files"), 0)]
)
def test_encode_append_eos_ends_every_document(
    directory: Path, monkeypatch: pytest.MonkeyPatch, arguments: tuple[str, ...], eos_id: int
) -> None:
    # Documents span several blocks, part files and shards.
    monkeypatch.setattr("mlscale.tokenize.encoding.worker.READ_CHUNK_BYTES", 1)
    monkeypatch.setattr("mlscale.core.data.corpus.records.READ_CHUNK_BYTES", 16)
    monkeypatch.setattr("mlscale.tokenize.encoding.writing.TOKENS_PER_PART_FILE", 7)
    (directory / "text.txt").write_text("\n".join([TEXT] * 3), encoding="utf-8")
    (directory / "small.json").write_text('{"stretch_mb": 0.0001, "workers": 1}')
    common = ("text.txt", "--config", "small.json")
    assert run_encode(*common, "--out", "plain.bin", *arguments[2:]) == 0
    assert run_encode(*common, "--out", "ids.bin", "--append-eos", *arguments) == 0
    plain, ids = open_ids("plain.bin"), open_ids("ids.bin")
    assert ids.facts["eos_token_id"] == eos_id
    assert len(ids.begin_D) == len(plain.begin_D) == (1 if arguments else 6)
    for index in range(len(plain.begin_D)):
        assert ids.document(index).ids_W.tolist() == [*plain.document(index).ids_W, eos_id]
        assert ids.document(index).word_W.tolist() == [*plain.document(index).word_W, -1]


def test_encode_turns_off_bpe_dropout_and_detects_the_column(
    directory: Path, capsys: Capture
) -> None:
    (directory / "rows.jsonl").write_text(f"{json.dumps({'title': 'a', 'body': TEXT})}\n" * 5)
    backend = Tokenizer.from_file("bpe/tokenizer.json")
    for name, dropout, flags in (("plain", None, ["--text-column", "body"]), ("random", 0.5, [])):
        backend.model.dropout = dropout
        backend.save(f"{name}.json")
        assert run_encode("rows.jsonl", "--tokenizer", f"{name}.json", "--out", name, *flags) == 0
    assert capsys.readouterr().err.count("dropout of 0.5") == 1
    assert (directory / "plain/ids.bin").read_bytes() == (directory / "random/ids.bin").read_bytes()
