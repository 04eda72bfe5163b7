"""Tests for calibration sequences from text, token ID files and random tokens.

Shape letters: B sequences; N positions.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
import torch
from tokenizers import Tokenizer, models, pre_tokenizers, processors
from transformers import PreTrainedTokenizerFast

from mlscale.core.errors import UserError
from mlscale.quant.calibration.examples import IGNORE_INDEX, CalibrationData
from mlscale.quant.calibration.sequences import ids_to_inputs, load_sequences, mask_tokens
from mlscale.quant.calibration.text import read_calibration_text

if TYPE_CHECKING:
    from pathlib import Path

WORDS = {f"w{number}": number + 4 for number in range(26)}
VOCABULARY = {"[CLS]": 0, "[SEP]": 1, "[MASK]": 2, "[UNK]": 3, **WORDS}


def make_tokenizer(*, adds_special_tokens: bool) -> Any:
    tokenizer = Tokenizer(models.WordLevel(VOCABULARY, unk_token="[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    if adds_special_tokens:
        tokenizer.post_processor = processors.TemplateProcessing(
            single="[CLS] $A [SEP]", special_tokens=[("[CLS]", 0), ("[SEP]", 1)]
        )
    return PreTrainedTokenizerFast(
        tokenizer_object=tokenizer,
        cls_token="[CLS]",
        sep_token="[SEP]",
        mask_token="[MASK]",
        unk_token="[UNK]",
    )


@pytest.fixture
def text(tmp_path: Path) -> str:
    path = tmp_path / "words.txt"
    path.write_text(" ".join(f"w{index % 26}" for index in range(200)))
    return str(path)


def load_with_defaults(text: str, **changes: Any) -> CalibrationData:
    options: dict[str, Any] = {
        "tokenizer": make_tokenizer(adds_special_tokens=False),
        "vocabulary": 30,
        "seq_len": 20,
        "num_sequences": 3,
    }
    return load_sequences(text, **(options | changes))


def to_id_lists(sequences: CalibrationData) -> list[list[int]]:
    return [ids_N.tolist() for ids_N in sequences.ids]


def save_array(path: Path, array: Any) -> str:
    np.save(path, array)
    return str(path)


# Text input


def test_load_sequences_splits_text_into_consecutive_chunks(text: str) -> None:
    sequences = load_with_defaults(text)
    ids = [4 + index % 26 for index in range(60)]
    assert to_id_lists(sequences) == [ids[:20], ids[20:40], ids[40:]]
    assert (sequences.kind, sequences.num_positions, sequences.notes) == ("text", 60, ())
    assert sequences.source.name == "words.txt"


def test_load_sequences_counts_special_tokens_in_length(text: str) -> None:
    sequences = load_with_defaults(text, tokenizer=make_tokenizer(adds_special_tokens=True))
    assert [len(ids_N) for ids_N in sequences.ids] == [20, 20, 20]
    assert [(row[0], row[-1]) for row in to_id_lists(sequences)] == [(0, 1)] * 3
    assert to_id_lists(sequences)[1][1] == 4 + 18


def test_load_sequences_is_independent_of_initial_prefix_size(
    text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = to_id_lists(load_with_defaults(text))
    monkeypatch.setattr("mlscale.quant.calibration.text.INITIAL_CHARS_PER_TOKEN", 1)
    assert to_id_lists(load_with_defaults(text)) == whole


def test_load_sequences_notes_when_text_is_too_short(text: str) -> None:
    sequences = load_with_defaults(text, num_sequences=50)
    assert len(sequences.ids) == 10
    assert sequences.notes == ("using 10 sequences instead of 50: the text is too short",)


def test_load_sequences_returns_one_short_sequence_for_short_text(text: str) -> None:
    sequences = load_with_defaults(text, seq_len=500)
    assert [len(ids_N) for ids_N in sequences.ids] == [200]
    assert "200 tokens: using one sequence of that length instead of 500" in sequences.notes[0]


def test_load_sequences_defaults_to_builtin_prose() -> None:
    sequences = load_with_defaults("")
    assert len(sequences.ids) == 3
    assert sequences.source.origin == "a bundled excerpt of Python"


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("named.csv", 'id,remark,text\n1,a longer title here,"w1, w2"\n2,b,w3\n'),
        ("other.csv", "id;satz\n1;w1, w2\n2;w3\n"),
        ("lines.jsonl", '{"id": "a b c", "text": "w1, w2"}\n{"text": "w3"}\n'),
    ],
)
def test_read_text_selects_text_column_of_table(tmp_path: Path, name: str, content: str) -> None:
    (tmp_path / name).write_text(content)
    characters, _, notes, *_ = read_calibration_text(str(tmp_path / name))
    assert characters == "w1, w2\n\nw3"
    assert "reading text from column" in notes[-1]


def test_read_text_reads_non_tabular_json_as_plain_text(tmp_path: Path) -> None:
    (tmp_path / "code.json").write_text('{"a": {"b": 3}}')
    characters, _, notes, *_ = read_calibration_text(str(tmp_path / "code.json"))
    assert characters == '{"a": {"b": 3}}'
    assert "read as plain text" in notes[0]


def test_load_sequences_rejects_unusable_text_files(tmp_path: Path) -> None:
    (tmp_path / "empty.txt").write_text(" \n\n")
    (tmp_path / "short.txt").write_text("w1 w2")
    (tmp_path / "bytes.txt").write_bytes(b"\xff\xfe\x00")
    for name, message in {
        "empty.txt": "is empty",
        "short.txt": "only 2 tokens",
        "bytes.txt": "UTF-16",
        "none.txt": r"none\.txt",
        "": "several training splits",
    }.items():
        with pytest.raises(UserError, match=message):
            load_with_defaults(f"{tmp_path}/{name}")


def test_load_sequences_rejects_length_filled_by_special_tokens(text: str) -> None:
    with pytest.raises(UserError, match=r"--seq-len 2 leaves no room.*2 special tokens"):
        load_with_defaults(text, tokenizer=make_tokenizer(adds_special_tokens=True), seq_len=2)


def test_load_sequences_reads_hub_dataset(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[Any] = []

    def load_split(*arguments: Any) -> list[dict[str, Any]]:
        asked.append(arguments)
        return [{"text": f"w{k} " * 15, "other": f"w{k + 2} " * 15} for k in (1, 2)]

    monkeypatch.setattr("mlscale.quant.calibration.text.load_hub_split", load_split)
    assert to_id_lists(load_with_defaults("hf:one/set:part", num_sequences=1)) == [
        [5] * 15 + [6] * 5
    ]
    assert to_id_lists(load_with_defaults("hf:one/set:part:test:other", num_sequences=1)) == [
        [7] * 15 + [8] * 5
    ]
    assert asked == [("one/set", "part", "train"), ("one/set", "part", "test")]
    with pytest.raises(UserError, match="has no column 'none'"):
        load_with_defaults("hf:one/set:train:none", num_sequences=1)


def test_load_sequences_suggests_local_file_when_hub_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    def load_split(*arguments: Any) -> Any:
        raise UserError("one/set is unavailable: offline")

    monkeypatch.setattr("mlscale.quant.calibration.text.load_hub_split", load_split)
    with pytest.raises(UserError, match="one/set is unavailable") as caught:
        load_with_defaults("hf:one/set")
    assert "--text FILE" in str(caught.value.hint)


# Token ID files


def test_load_sequences_splits_1d_id_array(tmp_path: Path) -> None:
    sequences = load_with_defaults(
        save_array(tmp_path / "ids.npy", np.arange(70) % 30), tokenizer=None
    )
    assert (sequences.kind, len(sequences.ids)) == ("ids", 3)
    assert to_id_lists(sequences)[2][:2] == [10, 11]


def test_load_sequences_strips_padding_at_both_ends(tmp_path: Path) -> None:
    rows = np.full((3, 24), -1)
    rows[0, :18], rows[1, 3:23], rows[2] = 7, 8, 9
    rows[1, 10] = 5
    sequences = load_with_defaults(save_array(tmp_path / "ids.npy", rows), tokenizer=None)
    assert [len(ids_N) for ids_N in sequences.ids] == [18, 20, 20]
    assert to_id_lists(sequences)[1] == [8] * 7 + [5] + [8] * 12


def test_load_sequences_strips_model_pad_id(tmp_path: Path) -> None:
    rows = np.full((1, 24), 6)
    rows[0, 17:] = 0
    path = save_array(tmp_path / "ids.npy", rows)
    assert [len(ids_N) for ids_N in load_with_defaults(path, tokenizer=None, pad_id=0).ids] == [17]
    assert [len(ids_N) for ids_N in load_with_defaults(path, tokenizer=None).ids] == [20]


@pytest.mark.parametrize(
    ("array", "message"),
    [
        (np.full((2, 20), 30), "token ID 30.*vocabulary size is 30"),
        (np.full((2, 3), 1), "no sequence of 16 tokens or more"),
        (np.zeros((0,), int), "no sequence"),
        (np.zeros((2, 20)), r"float64 \(2, 20\), not token IDs"),
        (np.zeros((1, 2, 20), int), r"int64 \(1, 2, 20\)"),
    ],
)
def test_load_sequences_rejects_invalid_id_arrays(tmp_path: Path, array: Any, message: str) -> None:
    with pytest.raises(UserError, match=message):
        load_with_defaults(save_array(tmp_path / "ids.npy", array), tokenizer=None)


@pytest.mark.parametrize("content", [b"", b"words", b"\x93NUMPY\x01\x00"])
def test_load_sequences_rejects_corrupt_npy_file(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "ids.npy"
    path.write_bytes(content)
    with pytest.raises(UserError, match=re.escape(str(path))):
        load_with_defaults(str(path), tokenizer=None)


def test_load_sequences_does_not_unpickle_npy_file(tmp_path: Path) -> None:
    path = tmp_path / "ids.npy"
    np.save(path, np.array([{"a": 1}]), allow_pickle=True)
    with pytest.raises(UserError, match="is not a NumPy array"):
        load_with_defaults(str(path), tokenizer=None)


def test_load_sequences_rejects_negative_id_inside_row(tmp_path: Path) -> None:
    row = np.full(20, 3)
    row[5] = -2
    with pytest.raises(UserError, match="token ID -2"):
        load_with_defaults(save_array(tmp_path / "ids.npy", row), tokenizer=None)


# Random tokens


def test_load_sequences_samples_random_ids_without_tokenizer() -> None:
    sequences = load_with_defaults("", tokenizer=None)
    assert sequences.kind == "random"
    assert "RANDOM" in sequences.notes[0]
    assert to_id_lists(sequences) == to_id_lists(load_with_defaults("", tokenizer=None))
    assert to_id_lists(sequences) != to_id_lists(load_with_defaults("", tokenizer=None, seed=1))
    assert {len(row) for row in to_id_lists(sequences)} == {20}


def test_load_sequences_rejects_text_without_tokenizer(text: str) -> None:
    with pytest.raises(UserError, match="has no tokenizer"):
        load_with_defaults(text, tokenizer=None)


def test_load_sequences_needs_vocab_size_for_random_ids() -> None:
    with pytest.raises(UserError, match="vocabulary size is unknown"):
        load_with_defaults("", tokenizer=None, vocabulary=None)


# Batching, splitting and masking


def make_examples(*lengths: int) -> CalibrationData:
    base = load_with_defaults("", tokenizer=None)
    ids = tuple(torch.full((length,), index) for index, length in enumerate(lengths))
    return CalibrationData(inputs=ids_to_inputs(ids), source=base.source, kind="ids")


def test_calibration_batches_group_equal_lengths_within_token_limit() -> None:
    sequences = make_examples(4, 6, 4, 4, 30)
    batches = list(sequences.batches(12))
    shapes = [tuple(batch.inputs["input_ids"].shape) for batch in batches]
    assert [batch.numbers for batch in batches] == [(0, 2, 3), (1,), (4,)]
    assert shapes == [
        (3, 4),
        (1, 6),
        (1, 30),
    ]
    assert batches[0].inputs["input_ids"][:, 0].tolist() == [0, 2, 3]
    assert all(batch.targets_BN is None for batch in batches)


def test_calibration_data_split_partitions_examples() -> None:
    first, rest = make_examples(4, 5, 6).split(2)
    assert [len(ids_N) for ids_N in first.ids] == [4, 5]
    assert [len(ids_N) for ids_N in rest.ids] == [6]


def test_mask_tokens_stores_masked_ids_as_targets(text: str) -> None:
    tokenizer = make_tokenizer(adds_special_tokens=True)
    plain = load_with_defaults(text, tokenizer=tokenizer, num_sequences=10)
    masked = mask_tokens(plain, tokenizer)
    changed = 0
    for ids_N, masked_N, targets_N in zip(plain.ids, masked.ids, masked.targets, strict=True):
        hidden_N = targets_N != IGNORE_INDEX
        assert torch.equal(masked_N == 2, hidden_N)
        assert torch.equal(torch.where(hidden_N, targets_N, masked_N), ids_N)
        assert masked_N[0] == 0
        assert masked_N[-1] == 1
        changed += int(hidden_N.sum())
    assert 10 < changed < 60
    assert to_id_lists(mask_tokens(plain, tokenizer)) == to_id_lists(masked)
    (batch, *_) = masked.batches(40)
    assert batch.targets_BN is not None
    assert batch.targets_BN.shape == (2, 20)
