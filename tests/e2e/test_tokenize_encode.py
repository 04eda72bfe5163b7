"""End-to-end tests that token IDs do not depend on the worker count or on interruptions."""

import json
import signal
import sysconfig
from pathlib import Path

import numpy as np
import pytest
from matrix import pairwise
from runner import run_python

from mlscale.core.runs.metrics_log import read_records
from mlscale.tokenize.encoding.reader import open_ids
from mlscale.tokenize.encoding.selection import make_bulk_encoder
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.tokenizer.loading import build_tokenizer, load_tokenizer
from mlscale.tokenize.tokenizer.saving import serialize_tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import WordCounts

pytestmark = pytest.mark.slow

ENCODE = ["tokenize", "encode", "text.txt", "--config", "small.json"]

# The run signals itself, because encoding is too fast to interrupt reliably from outside.
SELF_INTERRUPTING_MAIN = """
import os, sys
from mlscale.cli.main import main
from mlscale.core.runs.run import Run

log, number = Run.log, int(sys.argv.pop(1))

def log_and_stop(run, record):
    log(run, record)
    if len(run.records) == 2:
        os.kill(os.getpid(), number)

Run.log = log_and_stop
main()
"""


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a directory with real text, a tokenizer trained on it and a small shard size."""
    directory = tmp_path_factory.mktemp("encode")
    sources = sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))
    text = "\n\n".join(source.read_text(encoding="utf-8") for source in sources)[:1_500_000]
    (directory / "text.txt").write_text(text, encoding="utf-8")
    words = WordCounts()
    words.add(text[:300_000])
    variant = TokenizerVariant(model="bpe", spaces="prime")
    (directory / "bpe").mkdir()
    for name, content in serialize_tokenizer(
        variant, train_vocabulary(variant, words, 1_000)
    ).items():
        (directory / "bpe" / name).write_text(content, encoding="utf-8")
    (directory / "small.json").write_text('{"stretch_mb": 0.2}', encoding="utf-8")
    return directory


def run_encode(
    directory: Path, *arguments: str, head: tuple[str, ...] = ("-m", "mlscale"), code: int = 0
) -> tuple[str, str]:
    tokenizer = () if "--tokenizer" in arguments else ("--tokenizer", "bpe")
    process = run_python(*head, *ENCODE, *tokenizer, *arguments, cwd=directory)
    assert process.returncode == code, process.stderr
    return process.stdout, process.stderr


def read_directory_files(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


def test_encode_output_is_identical_after_kill_and_across_worker_counts(directory: Path) -> None:
    run_encode(directory, "--out", "one/ids.bin", "--workers", "1")
    for signum, code, name in ((signal.SIGKILL, -9, "killed"), (signal.SIGINT, 130, "interrupted")):
        arguments = ("--out", f"{name}/ids.bin", "--workers", "2")
        run_encode(
            directory, *arguments, head=("-c", SELF_INTERRUPTING_MAIN, str(int(signum))), code=code
        )
        assert not (directory / name / "ids.json").exists()
        assert len(read_records(directory / name / "ids.run" / "metrics.jsonl")) == 2
        _, stderr = run_encode(directory, *arguments)
        assert "2 of 8 shards are already encoded" in stderr
        assert read_directory_files(directory / name) == read_directory_files(directory / "one")
        assert not (directory / name / "ids.run" / "unfinished").exists()


def test_encoded_document_matches_tokenizer_encode(directory: Path) -> None:
    stdout, _ = run_encode(directory, "--out", "run", "--documents", "files", "--json")
    result = json.loads(stdout)
    assert result["metrics"]["documents"]["value"] == 1
    ids = open_ids(directory / "run")
    text = (directory / "text.txt").read_text(encoding="utf-8")
    whole = load_tokenizer(directory / "bpe").encode(text)
    window = ids.document(0)
    assert np.array_equal(window.ids_W, whole.ids_T)
    assert np.array_equal(window.word_W, whole.word_T)
    assert np.array_equal(window.in_word_W, whole.in_word_T)


@pytest.mark.parametrize(
    ("model", "byte_level"), pairwise(["bpe", "wordpiece", "unigram"], [False, True])
)
def test_bulk_encoder_matches_tokenizer_on_real_text(
    directory: Path, model: str, byte_level: bool
) -> None:
    """Check all nine variants, on characters and bytes, with and without space tokens."""
    text = (directory / "text.txt").read_text(encoding="utf-8")
    lines = [line for line in text.split("\n") if line][::20][:1000]
    assert len(lines) == 1000
    words = WordCounts()
    words.add("\n".join(lines))
    data = b"".join(TEXT_START_BYTE + line.encode() for line in lines)
    for spaces in ("default", "prime", "removed"):
        variant = TokenizerVariant(model=model, spaces=spaces, byte_level=byte_level)  # type: ignore[arg-type]
        tokenizer = build_tokenizer(variant, train_vocabulary(variant, words, 1_000))
        for stream in ("kept", "removed"):
            whole = tokenizer.encode_batch(lines, stream=stream)
            token_codes = make_bulk_encoder(tokenizer, stream).encode_bytes(data)
            assert np.array_equal(
                token_codes.ids(), np.concatenate([encoded.ids_T for encoded in whole])
            )
            starts_T = np.concatenate([encoded.start_T for encoded in whole])
            assert np.array_equal(token_codes.word_starts(), starts_T)


def test_encode_imports_neither_torch_nor_transformers(directory: Path) -> None:
    arguments = ("--tokenizer", "distilbert/distilgpt2", "--no-words", "--append-eos")
    head = ("-X", "importtime", "-m", "mlscale")  # the fork server inherits the option
    for workers in ("1", "2"):
        out = ("--out", f"gpt2-{workers}/ids.bin", "--workers", workers)
        _, stderr = run_encode(directory, *arguments, *out, head=head)
        modules = {line.rpartition("|")[2].strip() for line in stderr.splitlines()}
        assert "tokenizers" in modules
        assert not modules & {"torch", "transformers"}
    assert read_directory_files(directory / "gpt2-1") == read_directory_files(directory / "gpt2-2")
    assert open_ids(directory / "gpt2-1/ids.bin").document(0).ids_W[-1] == 50256
