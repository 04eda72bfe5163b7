"""Sequences from texts, files of ids, and nothing at all.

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
from mlscale.quant.calibration.examples import IGNORE_INDEX, Examples
from mlscale.quant.calibration.sequences import load_sequences, mask_tokens, of_ids
from mlscale.quant.calibration.text import read_text

if TYPE_CHECKING:
    from pathlib import Path

WORDS = {f"w{number}": number + 4 for number in range(26)}
VOCABULARY = {"[CLS]": 0, "[SEP]": 1, "[MASK]": 2, "[UNK]": 3, **WORDS}


def make_tokenizer(*, dresses: bool) -> Any:
    tokenizer = Tokenizer(models.WordLevel(VOCABULARY, unk_token="[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    if dresses:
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
    path.write_text(" ".join(f"w{number % 26}" for number in range(200)))
    return str(path)


def load(text: str, **changes: Any) -> Examples:
    options: dict[str, Any] = {
        "tokenizer": make_tokenizer(dresses=False),
        "vocabulary": 30,
        "length": 20,
        "num_sequences": 3,
    }
    return load_sequences(text, **(options | changes))


def listed(sequences: Examples) -> list[list[int]]:
    return [ids_N.tolist() for ids_N in sequences.ids]


def saved(path: Path, array: Any) -> str:
    np.save(path, array)
    return str(path)


# Texts


def test_a_text_is_cut_into_sequences_one_after_another(text: str) -> None:
    sequences = load(text)
    ids = [4 + number % 26 for number in range(60)]
    assert listed(sequences) == [ids[:20], ids[20:40], ids[40:]]
    assert (sequences.kind, sequences.num_positions, sequences.notes) == ("text", 60, ())
    assert sequences.source.name == "words.txt"


def test_special_tokens_are_in_every_sequence_and_in_its_length(text: str) -> None:
    sequences = load(text, tokenizer=make_tokenizer(dresses=True))
    assert [len(ids_N) for ids_N in sequences.ids] == [20, 20, 20]
    assert [(row[0], row[-1]) for row in listed(sequences)] == [(0, 1)] * 3
    assert listed(sequences)[1][1] == 4 + 18


def test_a_long_text_is_not_read_on_for_nothing(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    whole = listed(load(text))
    monkeypatch.setattr("mlscale.quant.calibration.text.INITIAL_CHARS_PER_TOKEN", 1)
    assert listed(load(text)) == whole


def test_fewer_sequences_than_wanted_are_said(text: str) -> None:
    sequences = load(text, num_sequences=50)
    assert len(sequences.ids) == 10
    assert sequences.notes == ("10 sequences in place of 50: the text has no more",)


def test_a_text_shorter_than_a_sequence_is_one_shorter_sequence(text: str) -> None:
    sequences = load(text, length=500)
    assert [len(ids_N) for ids_N in sequences.ids] == [200]
    assert "has 200 tokens: one sequence of that length, not 500" in sequences.notes[0]


def test_the_default_is_prose() -> None:
    sequences = load("")
    assert len(sequences.ids) == 3
    assert sequences.source.origin == "standard library, pydoc_data"


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("named.csv", 'id,title,text\n1,a longer title here,"w1, w2"\n2,b,w3\n'),
        ("other.csv", "id;satz\n1;w1, w2\n2;w3\n"),
        ("lines.jsonl", '{"id": "a b c", "text": "w1, w2"}\n{"text": "w3"}\n'),
    ],
)
def test_the_texts_of_a_table(tmp_path: Path, name: str, content: str) -> None:
    (tmp_path / name).write_text(content)
    characters, _, notes = read_text(str(tmp_path / name))
    assert characters == "w1, w2\n\nw3"
    assert "texts from the column" in notes[-1]


def test_json_that_is_no_table_is_a_text_itself(tmp_path: Path) -> None:
    (tmp_path / "code.json").write_text('{"a": {"b": 3}}')
    characters, _, notes = read_text(str(tmp_path / "code.json"))
    assert characters == '{"a": {"b": 3}}'
    assert "read as it stands" in notes[0]


def test_texts_that_cannot_be_used(tmp_path: Path) -> None:
    (tmp_path / "empty.txt").write_text(" \n\n")
    (tmp_path / "short.txt").write_text("w1 w2")
    (tmp_path / "bytes.txt").write_bytes(b"\xff\xfe\x00")
    for name, message in {
        "empty.txt": "is empty",
        "short.txt": "has 2 tokens, too few",
        "bytes.txt": "is not UTF-16 to its end",
        "none.txt": "no such file",
        "": "is a folder",
    }.items():
        with pytest.raises(UserError, match=message):
            load(f"{tmp_path}/{name}")


def test_special_tokens_need_room(text: str) -> None:
    with pytest.raises(UserError, match="--seq-len 2 leaves no room beside 2 special tokens"):
        load(text, tokenizer=make_tokenizer(dresses=True), length=2)


def test_a_set_of_the_hub(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[Any] = []

    def load_split(*arguments: Any) -> list[dict[str, Any]]:
        asked.append(arguments)
        return [{"text": f"w{k} " * 15, "other": f"w{k + 2} " * 15} for k in (1, 2)]

    monkeypatch.setattr("mlscale.quant.calibration.text.load_split", load_split)
    assert listed(load("hf:one/set:part", num_sequences=1)) == [[5] * 15 + [6] * 5]
    assert listed(load("hf:one/set:part:test:other", num_sequences=1)) == [[7] * 15 + [8] * 5]
    assert asked == [("one/set", "part", "train"), ("one/set", "part", "test")]
    with pytest.raises(UserError, match="no text in column 'none'"):
        load("hf:one/set:train:none", num_sequences=1)


def test_a_set_that_cannot_be_had_names_the_other_way(monkeypatch: pytest.MonkeyPatch) -> None:
    def load_split(*arguments: Any) -> Any:
        raise UserError("one/set cannot be had from the hub: offline")

    monkeypatch.setattr("mlscale.quant.calibration.text.load_split", load_split)
    with pytest.raises(UserError, match="cannot be had") as caught:
        load("hf:one/set")
    assert caught.value.hint == "give a text with --text FILE"


# Ids


def test_a_long_row_of_ids_is_cut(tmp_path: Path) -> None:
    sequences = load(saved(tmp_path / "ids.npy", np.arange(70) % 30), tokenizer=None)
    assert (sequences.kind, len(sequences.ids)) == ("ids", 3)
    assert listed(sequences)[2][:2] == [10, 11]


def test_rows_lose_their_padding_at_both_ends(tmp_path: Path) -> None:
    rows = np.full((3, 24), -1)
    rows[0, :18], rows[1, 3:23], rows[2] = 7, 8, 9
    rows[1, 10] = 5
    sequences = load(saved(tmp_path / "ids.npy", rows), tokenizer=None)
    assert [len(ids_N) for ids_N in sequences.ids] == [18, 20, 20]
    assert listed(sequences)[1] == [8] * 7 + [5] + [8] * 12


def test_the_models_own_padding_is_cut_too(tmp_path: Path) -> None:
    rows = np.full((1, 24), 6)
    rows[0, 17:] = 0
    path = saved(tmp_path / "ids.npy", rows)
    assert [len(one) for one in load(path, tokenizer=None, pad_id=0).ids] == [17]
    assert [len(one) for one in load(path, tokenizer=None).ids] == [20]


@pytest.mark.parametrize(
    ("array", "message"),
    [
        (np.full((2, 20), 30), "token id 30, but the model knows 30 only"),
        (np.full((2, 3), 1), "no sequence of 16 tokens or more"),
        (np.zeros((0,), int), "no sequence"),
        (np.zeros((2, 20)), r"holds float64 \(2, 20\), not token ids"),
        (np.zeros((1, 2, 20), int), r"holds int64 \(1, 2, 20\)"),
    ],
)
def test_ids_that_cannot_be_used(tmp_path: Path, array: Any, message: str) -> None:
    with pytest.raises(UserError, match=message):
        load(saved(tmp_path / "ids.npy", array), tokenizer=None)


@pytest.mark.parametrize("content", [b"", b"words", b"\x93NUMPY\x01\x00"])
def test_files_that_hold_no_array(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "ids.npy"
    path.write_bytes(content)
    with pytest.raises(UserError, match=re.escape(str(path))):
        load(str(path), tokenizer=None)


def test_a_pickle_in_a_file_of_ids_is_not_opened(tmp_path: Path) -> None:
    path = tmp_path / "ids.npy"
    np.save(path, np.array([{"a": 1}]), allow_pickle=True)
    with pytest.raises(UserError, match="is not a NumPy array"):
        load(str(path), tokenizer=None)


def test_an_id_below_zero_inside_a_row(tmp_path: Path) -> None:
    row = np.full(20, 3)
    row[5] = -2
    with pytest.raises(UserError, match="token id -2"):
        load(saved(tmp_path / "ids.npy", row), tokenizer=None)


# Random ids


def test_without_a_tokenizer_ids_are_random_and_called_so() -> None:
    sequences = load("", tokenizer=None)
    assert sequences.kind == "random"
    assert "RANDOM" in sequences.notes[0]
    assert listed(sequences) == listed(load("", tokenizer=None))
    assert listed(sequences) != listed(load("", tokenizer=None, seed=1))
    assert {len(row) for row in listed(sequences)} == {20}


def test_a_text_without_a_tokenizer_is_refused(text: str) -> None:
    with pytest.raises(UserError, match="no tokenizer to read"):
        load(text, tokenizer=None)


def test_random_ids_need_the_size_of_the_vocabulary() -> None:
    with pytest.raises(UserError, match="neither a tokenizer nor the size"):
        load("", tokenizer=None, vocabulary=None)


# Batches, parts and masks


def made(*lengths: int) -> Examples:
    base = load("", tokenizer=None)
    ids = tuple(torch.full((length,), number) for number, length in enumerate(lengths))
    return Examples(inputs=of_ids(ids), source=base.source, kind="ids")


def test_batches_hold_one_length_and_stay_below_the_limit() -> None:
    sequences = made(4, 6, 4, 4, 30)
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


def test_a_split_shares_nothing_and_leaves_nothing() -> None:
    first, rest = made(4, 5, 6).split(2)
    assert [len(one) for one in first.ids] == [4, 5]
    assert [len(one) for one in rest.ids] == [6]


def test_masks_hide_some_words_and_remember_them(text: str) -> None:
    tokenizer = make_tokenizer(dresses=True)
    plain = load(text, tokenizer=tokenizer, num_sequences=10)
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
    assert listed(mask_tokens(plain, tokenizer)) == listed(masked)
    (batch, *_) = masked.batches(40)
    assert batch.targets_BN is not None
    assert batch.targets_BN.shape == (2, 20)
