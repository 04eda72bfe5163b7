"""End-to-end tests that token IDs do not depend on the worker count or on interruptions."""

import json
import signal
import sysconfig
from pathlib import Path

import numpy as np
import pytest
from runner import run_python

from mlscale.core.metrics_log import read_records
from mlscale.tokenize.encoding.reader import open_ids
from mlscale.tokenize.encoding.selection import make_bulk_encoder
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.tokenizer.loading import build_tokenizer, load_tokenizer
from mlscale.tokenize.tokenizer.saving import serialize_tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import WordCounts

pytestmark = pytest.mark.slow

ENCODE = ["tokenize", "encode", "text.txt", "--tokenizer", "bpe", "--config", "small.json"]

# The run signals itself, because encoding is too fast to interrupt reliably from outside.
SELF_INTERRUPTING_MAIN = """
import os, sys
from mlscale.cli.main import main
from mlscale.core.runs import Run

log, number = Run.log, int(sys.argv.pop(1))

def log_and_stop(run, record):
    log(run, record)
    if len(run.records) == 2:
        os.kill(os.getpid(), number)

Run.log = log_and_stop
main()
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a directory with real text, a tokenizer trained on it and a small shard size."""
    folder = tmp_path_factory.mktemp("encode")
    sources = sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))
    text = "\n\n".join(source.read_text(encoding="utf-8") for source in sources)[:1_500_000]
    (folder / "text.txt").write_text(text, encoding="utf-8")
    words = WordCounts()
    words.add(text[:300_000])
    variant = TokenizerVariant(model="bpe", spaces="prime")
    (folder / "bpe").mkdir()
    for name, content in serialize_tokenizer(
        variant, train_vocabulary(variant, words, 1_000)
    ).items():
        (folder / "bpe" / name).write_text(content, encoding="utf-8")
    (folder / "small.json").write_text('{"stretch_mb": 0.2}', encoding="utf-8")
    return folder


def encode(
    folder: Path, *arguments: str, head: tuple[str, ...] = ("-m", "mlscale"), code: int = 0
) -> tuple[str, str]:
    done = run_python(*head, *ENCODE, *arguments, cwd=folder)
    assert done.returncode == code, done.stderr
    return done.stdout, done.stderr


def files_at(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.is_file()}


def test_encode_output_is_identical_after_kill_and_across_worker_counts(folder: Path) -> None:
    encode(folder, "--out", "one/ids.bin", "--workers", "1")
    for signum, code, name in ((signal.SIGKILL, -9, "killed"), (signal.SIGINT, 130, "interrupted")):
        arguments = ("--out", f"{name}/ids.bin", "--workers", "2")
        encode(folder, *arguments, head=("-c", SELF_INTERRUPTING_MAIN, str(int(signum))), code=code)
        assert not (folder / name / "ids.json").exists()
        assert len(read_records(folder / name / "ids.run" / "metrics.jsonl")) == 2
        _, stderr = encode(folder, *arguments)
        assert "2 of 8 shards are already encoded" in stderr
        assert files_at(folder / name) == files_at(folder / "one")
        assert not (folder / name / "ids.run" / "unfinished").exists()


def test_encoded_document_matches_tokenizer_encode(folder: Path) -> None:
    stdout, _ = encode(folder, "--out", "run", "--documents", "files", "--json")
    result = json.loads(stdout)
    assert result["metrics"]["documents"]["value"] == 1
    ids = open_ids(folder / "run")
    text = (folder / "text.txt").read_text(encoding="utf-8").rstrip().replace("\n", " ")
    whole = load_tokenizer(folder / "bpe").encode(text)
    window = ids.document(0)
    assert np.array_equal(window.ids_W, whole.ids_T)
    assert np.array_equal(window.word_W, whole.word_T)
    assert np.array_equal(window.in_word_W, whole.in_word_T)


@pytest.mark.parametrize("byte_level", [False, True])
@pytest.mark.parametrize("model", ["bpe", "wordpiece", "unigram"])
def test_bulk_encoder_matches_tokenizer_on_real_text(
    folder: Path, model: str, byte_level: bool
) -> None:
    """Check all nine variants, on characters and bytes, with and without space tokens."""
    text = (folder / "text.txt").read_text(encoding="utf-8")
    lines = [line for line in text.split("\n") if line][::10][:2000]
    assert len(lines) == 2000
    words = WordCounts()
    words.add("\n".join(lines))
    data = b"".join(TEXT_START_BYTE + line.encode() for line in lines)
    for spaces in ("default", "prime", "removed"):
        variant = TokenizerVariant(model=model, spaces=spaces, byte_level=byte_level)  # type: ignore[arg-type]
        tokenizer = build_tokenizer(variant, train_vocabulary(variant, words, 1_500))
        for stream in ("kept", "removed"):
            whole = tokenizer.encode_batch(lines, stream=stream)
            coded = make_bulk_encoder(tokenizer, stream).code(data)
            assert np.array_equal(coded.ids(), np.concatenate([encoded.ids_T for encoded in whole]))
            starts_T = np.concatenate([encoded.start_T for encoded in whole])
            assert np.array_equal(coded.word_starts(), starts_T)
