"""Only the beginning of a large corpus is read."""

import gzip
import json
import tracemalloc

import numpy as np
import pytest

from mlscale.commands.quant import PROBE_METRICS
from mlscale.core.gates.comparability import find_mismatches
from mlscale.quant.calibration import sequences, text, token_files

LINES = [f"line {number} of the corpus \N{EM DASH}" for number in range(60_000)]


@pytest.mark.parametrize("name", ["a.txt", "a.txt.gz", "a.jsonl", "a.csv"])
def test_read_calibration_text_never_reaches_the_end_of_a_large_file(name, tmp_path, monkeypatch):
    monkeypatch.setattr(text, "MAX_TEXT_CHARS", 500)
    monkeypatch.setattr("mlscale.quant.calibration.dataset_reader.MAX_SCANNED_BYTES", 2000)
    content = "\r\n\r\n".join(LINES)
    if name == "a.jsonl":
        content = "\n".join(json.dumps({"text": line}) for line in LINES)
    elif name == "a.csv":
        content = "\n".join(["text", *LINES])
    data = content.encode() + b"\n\0\xff"  # any reader of the end fails
    (tmp_path / name).write_bytes(gzip.compress(data, 1) if name.endswith("gz") else data)
    for num_tokens, length in ((1, 500), (100, 1600)):
        characters, source, notes, *_ = text.read_calibration_text(
            str(tmp_path / name), None, num_tokens
        )
        assert characters == "\n\n".join(LINES)[:length]
        assert source.usage["is_complete"] is False
        assert f"first {length:,} characters" in notes[-1]


@pytest.mark.parametrize("shape", [(-1,), (-1, 32)])
def test_load_sequences_does_not_load_all_token_ids(shape, tmp_path, monkeypatch):
    monkeypatch.setattr(token_files, "MAX_HASHED_IDS", 100)
    path = tmp_path / "ids.npy"
    np.save(path, np.arange(2**20).reshape(shape))
    tracemalloc.start()
    data = sequences.load_sequences(
        str(path), tokenizer=None, vocabulary=64, seq_len=32, num_sequences=2
    )
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert np.concatenate(data.ids).tolist() == list(range(64))
    assert peak < path.stat().st_size / 10


@pytest.mark.parametrize(
    ("run", "baseline", "is_comparable"),
    [
        (("a", "1", False), ("b", "1", False), True),
        (("a", "1", False), ("a", "2", False), False),
        (("a", "1", False), ("a", "2", True), False),
        (("a", "1", True), ("a", "2", None), False),
        (("a", "1", True), ("b", "1", None), True),
        (("a", "1", False), ("a", "2", None), True),
        (("a", "1", False), ("b", "2", None), False),
    ],
)
def test_baseline_with_hash_of_whole_corpus_stays_comparable(run, baseline, is_comparable):
    documents = [
        {"protocol": {"text": {"name": name, "sha256": digest, "usage": {"is_complete": extent}}}}
        for name, digest, extent in (run, baseline)
    ]
    assert (not find_mismatches(PROBE_METRICS, *documents)) == is_comparable
