"""End-to-end tests of `mlscale tokenize train`: complete, interrupted and invalid runs."""

import json
import signal
import time
from importlib import resources
from pathlib import Path
from typing import Any

import jsonschema
import pytest
from runner import TIMEOUT_S, run_mlscale, start_mlscale, wait_until

from mlscale.core.runs.metrics_log import read_records
from mlscale.tokenize.tokenizer.loading import load_tokenizer

pytestmark = pytest.mark.slow

SCHEMA = json.loads((resources.files("mlscale.core") / "result.schema.json").read_text())
ALL_VARIANTS_FLAGS = ["--model", "all", "--spaces", "all", "--vocab-size", "2000"]


def run_cli(*arguments: str, code: int = 0, **options: Any) -> tuple[str, str]:
    process = run_mlscale(*arguments, **options)
    assert process.returncode == code, process.stderr
    return process.stdout, process.stderr


def parse_result(out: str) -> dict[str, Any]:
    document: dict[str, Any] = json.loads(out)
    jsonschema.validate(document, SCHEMA)
    return document


@pytest.fixture(scope="module")
def text(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a megabyte of the standard library's sources."""
    directory = Path(json.__file__).parent.parent
    sources = "".join(
        path.read_text(errors="replace") for path in sorted(directory.glob("[a-f]*.py"))
    )
    path = tmp_path_factory.mktemp("text") / "text.txt"
    path.write_text(sources[:1_000_000].replace("\0", ""))
    return path


def test_train_single_variant_saves_tokenizer_in_run_directory(text: Path, tmp_path: Path) -> None:
    arguments = ["tokenize", "train", str(text), "--vocab-size", "2k", "--byte-level"]
    document = parse_result(run_cli(*arguments, "--out", "one", "--json", cwd=tmp_path)[0])
    (row,) = document["tables"]["vocabularies"]
    tokenizer = load_tokenizer(tmp_path / "one")
    assert (row["name"], row["vocabulary_size"], row["folder"]) == ("bpe-prime", 2000, ".")
    assert row["sha256"] == tokenizer.facts["vocabulary_sha256"]
    assert document["metrics"]["corpus_bytes"]["value"] == text.stat().st_size
    sample = text.read_text()[:100_000]
    ids = tokenizer.encode(sample).ids_T.tolist()
    assert tokenizer.backend.decode(ids) == sample
    run_cli("tokenize", "train", "--config", "one/config.json", "--out", "two", cwd=tmp_path)
    for name in ("tokenizer.json", "mlscale_tokenizer.json"):
        assert (tmp_path / "one" / name).read_bytes() == (tmp_path / "two" / name).read_bytes()


def test_killed_training_resumes_with_missing_variants(text: Path, tmp_path: Path) -> None:
    process = start_mlscale(
        "tokenize", "train", str(text), *ALL_VARIANTS_FLAGS, "--out", "killed", cwd=tmp_path
    )
    metrics = tmp_path / "killed" / "metrics.jsonl"
    wait_until(lambda: read_records(metrics), process)
    process.send_signal(signal.SIGKILL)
    process.communicate(timeout=TIMEOUT_S)
    before = read_records(metrics)
    assert 0 < len(before) < 9
    document = parse_result(run_cli("runs", "resume", "killed", "--json", cwd=tmp_path)[0])
    assert read_records(metrics)[: len(before)] == before
    whole = parse_result(
        run_cli("tokenize", "train", str(text), *ALL_VARIANTS_FLAGS, "--json", cwd=tmp_path)[0]
    )
    names = [row["name"] for row in whole["tables"]["vocabularies"]]
    assert len(names) == 9
    for row, other in zip(
        document["tables"]["vocabularies"], whole["tables"]["vocabularies"], strict=True
    ):
        assert (row["name"], row["sha256"]) == (other["name"], other["sha256"])
    assert sorted(document["artifacts"]) == sorted(whole["artifacts"])
    text_then = text.read_text()
    text.write_text(text_then + "more\n")
    try:
        err = run_cli("runs", "resume", "killed", cwd=tmp_path, code=2)[1]
    finally:
        text.write_text(text_then)
    assert "text.txt has changed" in err


def test_sigint_stops_training_promptly_and_prints_resume_command(
    text: Path, tmp_path: Path
) -> None:
    lines = text.read_text().splitlines()
    # Each copy adds new words, so that training takes a long time.
    with (tmp_path / "long.txt").open("w") as file:
        for copy in range(6):
            file.writelines(f"{line.replace('e', f'e{copy}')}\n" for line in lines)
    process = start_mlscale(
        "tokenize", "train", "long.txt", *ALL_VARIANTS_FLAGS, "--out", "run", cwd=tmp_path
    )
    wait_until((tmp_path / "run" / "result.json").exists, process)  # written just before training
    time.sleep(2)
    process.send_signal(signal.SIGINT)
    _, err = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 130
    assert " with: mlscale runs resume run" in err  # "resume" if a variant has finished
    stored = json.loads((tmp_path / "run" / "result.json").read_text())
    assert stored["status"] == "interrupted"


@pytest.mark.parametrize(
    ("content", "flags", "message"),
    [
        ("", [], "corpus a.txt contains no words"),
        ("a" * 2_000, ["--long-words", "skip"], "longer than --max-word-chars 1,000"),
        ("abc def\n", ["--vocab-size", "8"], "--vocab-size 8 is too small for the 5 special"),
        ("abc\n", ["--model", "bpe,unigramm"], "'unigramm'"),
        ("a\0b\n", [], "a.txt is a binary file: byte 1"),
    ],
)
def test_train_invalid_input_prints_error_and_creates_no_run(
    content: str, flags: list[str], message: str, tmp_path: Path
) -> None:
    (tmp_path / "a.txt").write_text(content)
    _, err = run_cli("tokenize", "train", "a.txt", *flags, "--out", "run", cwd=tmp_path, code=2)
    lines = [line for line in err.splitlines() if not line.startswith("note: ")]
    assert lines[0].startswith("error: ")
    assert message in lines[0]
    assert len(lines) == 2
    assert not (tmp_path / "run").exists()


def test_train_notes_when_corpus_is_too_small_for_vocab_size(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("the cat sat on the mat\n" * 3)
    _, err = run_cli("tokenize", "train", "a.txt", cwd=tmp_path)
    assert "bpe-prime: the corpus yields only 109 tokens, fewer than --vocab-size 32,000" in err


def test_export_command_writes_unigram_vocab_and_rejects_bpe(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("the cat sat on the mat\n" * 3)
    both = ["--model", "unigram,bpe", "--out", "run"]
    run_cli("tokenize", "train", "a.txt", *both, cwd=tmp_path)
    out, _ = run_cli("tokenize", "export", "run/unigram-prime", "a.vocab", cwd=tmp_path)
    num_pieces = len((tmp_path / "a.vocab").read_text().splitlines())
    assert out == f"a.vocab: {num_pieces} tokens, with their IDs unchanged\n"
    _, err = run_cli("tokenize", "export", "run/bpe-prime", "b.vocab", cwd=tmp_path, code=2)
    assert err.startswith("error: SentencePiece would split text differently: its BPE ")
    assert not (tmp_path / "b.vocab").exists()
