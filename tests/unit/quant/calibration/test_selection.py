"""Tests for `--sampling`: shared text is used once, and `spread` covers a sorted corpus."""

from __future__ import annotations

import gzip
import json
from collections import Counter
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from stored_configs import resume_config
from tokenizers import Tokenizer, models, pre_tokenizers
from torch import nn
from transformers import PreTrainedTokenizerFast

from mlscale.quant.calibration import spread, text
from mlscale.quant.calibration.columns import DETECTED_COLUMNS
from mlscale.quant.calibration.pairs import load_sentence_pairs
from mlscale.quant.calibration.sequences import load_sequences
from mlscale.quant.probe.config import ProbeConfig

VOCAB_SIZE, LENGTH = 60_000, 32
FIRST_SHARED_ID = 50_000
"""Words are their own token IDs. Lower ones occur once in a corpus, in increasing order."""


@pytest.fixture(scope="module")
def tokenizer():
    backend = Tokenizer(models.WordLevel({f"w{i}": i for i in range(VOCAB_SIZE)}, unk_token="w0"))
    backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    template = "{% for message in messages %}{{ message.content }} {% endfor %}"
    return PreTrainedTokenizerFast(tokenizer_object=backend, chat_template=template)


@pytest.fixture
def load(tokenizer):
    def load_ids(path, num_sequences=20, **options):
        options |= {"tokenizer": tokenizer, "vocabulary": VOCAB_SIZE, "seq_len": LENGTH}
        data = load_sequences(str(path), num_sequences=num_sequences, **options)
        return np.stack(data.ids), data

    return load_ids


def words(first: int, count: int) -> str:
    return " ".join(f"w{number}" for number in range(first, first + count))


def write_chats(path, num_shared, num_own, *, num_before=0, num_prompts=1):
    """Write 40 conversations. Each has `num_before` words of its own before the shared ones."""
    lines = []
    for index in range(40):
        shared = words(FIRST_SHARED_ID + 1000 * (index // 2 % num_prompts), num_shared)
        contents = {
            "system": f"{words(1000 * index + 1, num_before)} {shared}",
            "user": words(1000 * index + 100, num_own // 2),
            "assistant": words(1000 * index + 500, num_own // 2),
        }
        messages = [{"role": role, "content": content} for role, content in contents.items()]
        lines.append(json.dumps({"messages": messages}))
    path.write_text("\n".join(lines))
    return path


@pytest.mark.parametrize(
    ("num_shared", "num_own", "options"),
    [
        (900, 20, {}),
        (90, 20, {}),
        (900, 600, {}),
        (900, 20, {"num_before": 3}),
        (900, 20, {"num_prompts": 3}),
    ],
)
@pytest.mark.parametrize("sampling", ["auto", "spread"])
def test_shared_text_is_used_once(num_shared, num_own, options, sampling, load, tmp_path):
    path = write_chats(tmp_path / "chats.jsonl", num_shared, num_own, **options)
    ids_BN, data = load(path, sampling=sampling)
    context_start = num_shared - 16  # the last shared words stay with each record
    is_shared_BN = (ids_BN >= FIRST_SHARED_ID) & (ids_BN % 1000 < context_start)
    assert set(Counter(ids_BN[is_shared_BN].tolist()).values()) == {1}
    for part in (slice(4), slice(4, None)):  # the held-out sequences and the calibration data
        own = ids_BN[part][ids_BN[part] < FIRST_SHARED_ID]
        assert is_shared_BN[part].mean() <= 1 / 4
        assert (own % 1000 >= 500).any()
    num_records = len(set(ids_BN[ids_BN < FIRST_SHARED_ID] // 1000))
    assert num_records >= 13
    covered = int(data.notes[-1].removeprefix("the sequences cover ").split()[0])
    assert covered - num_records in (0, 1)  # the last record may contribute only its context
    np.testing.assert_array_equal(load(path, 7, sampling=sampling)[0], ids_BN[:7])


@pytest.mark.parametrize(
    ("num_shared", "num_own", "sampling"), [(40, 20, "auto"), (70, 300, "auto"), (900, 20, "start")]
)
def test_other_records_keep_their_first_tokens(num_shared, num_own, sampling, load, tmp_path):
    path = write_chats(tmp_path / "chats.jsonl", num_shared, num_own)
    ids_BN, data = load(path, sampling=sampling)
    records = map(json.loads, path.read_text().splitlines())
    contents = (message["content"] for record in records for message in record["messages"])
    expected = [int(word[1:]) for content in contents for word in content.split()]
    assert ids_BN.flatten().tolist() == expected[: ids_BN.size]
    covered = -(-ids_BN.size // (num_shared + num_own))
    assert data.notes[-1].startswith(f"the sequences cover {covered} record")
    assert "sampling" not in data.source.usage


def test_stored_runs_keep_the_first_tokens_and_another_hash(load, tmp_path):
    assert resume_config("quant.probe", ProbeConfig(ckpt=tmp_path), {}).sampling == "start"
    path = write_chats(tmp_path / "chats.jsonl", 900, 20)
    sources = [load(path, sampling=name)[1].source for name in ("start", "auto", "spread")]
    assert len({source.sha256 for source in sources}) == 3
    assert load(path, 3, sampling="spread")[1].source.sha256 == sources[2].sha256


def write_sorted_corpus(directory, name):
    """Write the words 1 to 48,000 in rows of 40, and return the `--text` value."""
    rows, path = [words(first, 40) for first in range(1, 48_000, 40)], directory / name
    table = pa.table({"text": rows})
    if name == "shards":
        path.mkdir()
        for index in range(12):
            (path / f"train-{index:02}.txt").write_text("\n".join(rows[100 * index :][:100]))
    elif path.suffix == ".npy":
        np.save(path, np.arange(1, 48_001))
    elif path.suffix == ".parquet":
        pq.write_table(table, path, row_group_size=len(rows) if "one" in name else 12)
    elif path.suffix == ".arrow":
        with pa.ipc.new_stream(path, table.schema) as writer:
            writer.write_table(table)
    else:
        lines = [json.dumps({"text": row}) for row in rows] if ".jsonl" in name else rows
        data = "\r\n".join(["text", *lines] if ".csv" in name else lines).encode()
        path.write_bytes(gzip.compress(data, 1) if path.suffix == ".gz" else data)
    return path


@pytest.fixture
def small_budget(monkeypatch):
    """Make a corpus of 330,000 characters five times as large as what may be read."""
    monkeypatch.setattr(text, "MAX_TEXT_CHARS", 66_000)
    monkeypatch.setattr(spread, "MIN_PART_BYTES", 1000)
    monkeypatch.setattr(spread, "MAX_PARTS", 100)


def assert_is_spread(ids_BN, num_words=48_000):
    own = ids_BN[ids_BN > 0]
    assert len(set(own.tolist())) == len(own)
    quarters = [np.median(ids_N) * 4 // num_words for ids_N in ids_BN]
    assert len(set(quarters[:4])) >= 3
    assert set(quarters[4:]) == {0, 1, 2, 3}
    assert abs(ids_BN[:4, :1] - ids_BN[4:, :1].T).min() > LENGTH


@pytest.mark.usefixtures("small_budget")
@pytest.mark.parametrize("name", ["a.txt", "a.jsonl", "a.parquet", "a.arrow", "a.npy", "shards"])
def test_spread_covers_a_corpus_larger_than_the_budget(name, load, tmp_path):
    path = write_sorted_corpus(tmp_path, name)
    ids_BN, data = load(path, sampling="spread")
    assert_is_spread(ids_BN)
    assert data.source.usage["sampling"] == "spread"
    assert not any("prefix" in note for note in data.notes)
    np.testing.assert_array_equal(load(path, 7, sampling="spread")[0], ids_BN[:7])
    if name != "a.npy":
        assert len(text.read_calibration_text(str(path), spread_length=LENGTH).text) < 100_000


@pytest.mark.parametrize("name", ["a.txt.gz", "a.jsonl.gz", "a.csv", "one_group.parquet"])
def test_spread_samples_a_prefix_if_it_cannot_seek(name, load, tmp_path, request):
    path = write_sorted_corpus(tmp_path, name)
    ids_BN, data = load(path, sampling="spread")
    assert_is_spread(ids_BN)
    assert not any("prefix" in note for note in data.notes)
    request.getfixturevalue("small_budget")
    ids_BN, data = load(path, sampling="spread")
    assert_is_spread(ids_BN, 11_000)
    assert any(f"1 position in {name}" in note for note in data.notes)


def test_spread_uses_every_token_of_a_short_text(load, tmp_path):
    (tmp_path / "a.txt").write_text(words(1, 20 * LENGTH))
    ids_BN, _ = load(tmp_path / "a.txt", sampling="spread")
    assert sorted(ids_BN.flatten()) == list(range(1, 20 * LENGTH + 1))


def test_spread_applies_to_hub_datasets_and_sentence_pairs(load, tokenizer, tmp_path, monkeypatch):
    rows = [{"text": words(first, 40)} for first in range(1, 48_000, 40)]
    monkeypatch.setattr(text, "load_hub_split", lambda *_: rows)
    assert_is_spread(load("hf:one/set", sampling="spread")[0])
    pairs = ({"sentence1": row["text"], "sentence2": "w0"} for row in rows)
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, pairs)))
    checkpoint = SimpleNamespace(module=None, tokenizer=tokenizer, model=nn.Identity(), config={})
    data = load_sentence_pairs(
        str(tmp_path / "a.jsonl"), checkpoint, 64, 20, DETECTED_COLUMNS, is_spread=True
    )
    assert_is_spread(np.stack(data.ids))
