"""Tests for loading a checkpoint and its tokenizer from a path."""

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from tokenizers import Tokenizer, models, pre_tokenizers

from mlscale.core.errors import UserError
from mlscale.quant.loading.load import load_checkpoint
from mlscale.quant.loading.tokenizers import read_special_ids, read_tokenizer


def test_load_checkpoint_returns_only_weights_for_unknown_architecture(
    save_checkpoint: Callable[..., Path], state: dict
) -> None:
    path = save_checkpoint(state)
    checkpoint = load_checkpoint(path)
    assert (checkpoint.path, checkpoint.kind, checkpoint.model) == (path, "state dict", None)
    assert torch.equal(checkpoint.state["first.weight"], state["first.weight"])
    assert checkpoint.config is None
    assert checkpoint.tokenizer is None
    assert checkpoint.weights_note == ""
    assert checkpoint.why_no_model


@pytest.mark.parametrize(
    ("name", "kind"), [("model.safetensors", "safetensors"), ("weights.pt", "safetensors")]
)
def test_load_checkpoint_detects_safetensors_under_any_name(
    name: str, kind: str, tmp_path: Path, state: dict
) -> None:
    save_file(state, tmp_path / name)
    assert load_checkpoint(tmp_path / name).kind == kind
    assert load_checkpoint(tmp_path / name).path == tmp_path / name


def test_load_checkpoint_reports_file_kind_for_directory_without_config(
    save_checkpoint: Callable[..., Path], tmp_path: Path, state: dict
) -> None:
    save_checkpoint({"model": state}, "run/model.pt")
    assert load_checkpoint(tmp_path / "run").kind == "training dict"


@pytest.mark.parametrize("heads", [0, -3])
def test_load_checkpoint_rejects_non_positive_num_heads(
    heads: int, save_checkpoint: Callable[..., Path], state: dict
) -> None:
    with pytest.raises(UserError, match=f"--num-heads must be at least 1, got {heads}"):
        load_checkpoint(save_checkpoint(state), num_heads=heads)


def test_load_checkpoint_rejects_non_finite_weights(
    save_checkpoint: Callable[..., Path], state: dict
) -> None:
    state["first.bias"][1] = float("nan")
    with pytest.raises(UserError, match=r"NaN or infinity in 1 tensor: first\.bias"):
        load_checkpoint(save_checkpoint(state))


def test_load_checkpoint_notes_empty_tensors(
    save_checkpoint: Callable[..., Path], state: dict
) -> None:
    checkpoint = load_checkpoint(save_checkpoint({**state, "gone.weight": torch.ones(0, 4)}))
    assert "gone.weight" not in checkpoint.state
    assert "skipped 1 empty tensor: gone.weight" in checkpoint.notes


def test_load_checkpoint_notes_tied_weights(
    save_checkpoint: Callable[..., Path], state: dict
) -> None:
    checkpoint = load_checkpoint(save_checkpoint({**state, "again.weight": state["first.weight"]}))
    assert list(checkpoint.state) == ["first.weight", "first.bias"]
    assert "tied weights, counted once: again.weight = first.weight" in checkpoint.notes


def test_load_checkpoint_keeps_notes_short_for_many_tensors(tmp_path: Path) -> None:
    many = {f"layers.{index}.weight": torch.ones(3) for index in range(10_000)}
    save_file(many, tmp_path / "model.safetensors")
    checkpoint = load_checkpoint(tmp_path / "model.safetensors")
    assert len(checkpoint.state) == 10_000
    assert all(len(note) < 500 for note in checkpoint.notes)


def test_load_checkpoint_runs_pickled_code_only_with_trust(
    save_checkpoint: Callable[..., Path], state: dict, payload: Any
) -> None:
    path = save_checkpoint({"model": state, "x": payload})
    with pytest.raises(UserError, match=rf"{os.name}\.system"):
        load_checkpoint(path)
    assert not payload.marker.exists()
    checkpoint = load_checkpoint(path, trust=True)
    assert f"--trust: loading model.pt executed code from {os.name}.system" in checkpoint.notes
    assert payload.marker.exists()


def test_load_checkpoint_reads_pickled_module_only_with_trust(
    save_checkpoint: Callable[..., Path],
) -> None:
    path = save_checkpoint(torch.nn.Sequential(torch.nn.Linear(3, 2)))
    with pytest.raises(UserError, match="would run code"):
        load_checkpoint(path)
    assert list(load_checkpoint(path, trust=True).state) == ["0.weight", "0.bias"]


def test_load_checkpoint_notes_are_unique(
    save_checkpoint: Callable[..., Path], state: dict
) -> None:
    notes = load_checkpoint(save_checkpoint({"ema": state, "model": state})).notes
    assert len(notes) == len(set(notes))


WORDS = ["[UNK]", "[PAD]", "[CLS]", "[SEP]", "[MASK]", "a", "test", "##ing"]


@pytest.fixture
def tokenizer_dir(tmp_path: Path) -> Path:
    vocabulary = {word: index for index, word in enumerate(WORDS)}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "unk_token": "[UNK]"}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
    return tmp_path


def test_read_tokenizer_loads_tokenizer_json(tokenizer_dir: Path) -> None:
    tokenizer, notes = read_tokenizer(tokenizer_dir, len(WORDS))
    assert tokenizer("a test")["input_ids"] == [5, 6]
    assert notes == ()


def test_read_tokenizer_skips_tokenizer_larger_than_embedding_table(tokenizer_dir: Path) -> None:
    tokenizer, notes = read_tokenizer(tokenizer_dir, len(WORDS) - 1)
    assert tokenizer is None
    assert "has 8 tokens, but the embedding table has only 7 rows" in notes[0]
    assert read_tokenizer(tokenizer_dir, None)[0] is not None


def test_read_tokenizer_allows_special_token_without_embedding(tokenizer_dir: Path) -> None:
    tokenizer = read_tokenizer(tokenizer_dir, None)[0]
    tokenizer.add_special_tokens({"mask_token": "<mask>"})
    tokenizer.save_pretrained(tokenizer_dir)
    reloaded, notes = read_tokenizer(tokenizer_dir, len(WORDS))
    assert reloaded.mask_token_id == len(WORDS)
    assert notes == ()


@pytest.mark.parametrize("vocabulary", [None, len(WORDS)])
def test_read_tokenizer_skips_tokenizer_that_produces_no_tokens(
    vocabulary: int | None, tmp_path: Path
) -> None:
    Tokenizer(models.BPE({"x": 0}, [])).save(str(tmp_path / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast"}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
    tokenizer, notes = read_tokenizer(tmp_path, vocabulary)
    assert tokenizer is None
    assert "empty vocabulary" in notes[0]


def test_read_tokenizer_returns_none_without_files(tmp_path: Path) -> None:
    tokenizer, notes = read_tokenizer(tmp_path, 8)
    assert tokenizer is None
    assert notes == ()


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("tokenizer.json", b"{", "cannot be read"),
        ("tokenizer.json", b'{"version": "1.0"}', "cannot be read"),
        ("vocab.txt", b"[PAD]\nC\nN\n(\n)", "no WordPiece subwords"),
        ("vocab.txt", b"\xff\xfe\x00", "not readable text"),
        ("tokenizer.model", b"not sentencepiece", "cannot be read"),
    ],
)
def test_read_tokenizer_explains_unusable_tokenizer(
    name: str, content: bytes, reason: str, tmp_path: Path
) -> None:
    (tmp_path / name).write_bytes(content)
    tokenizer, notes = read_tokenizer(tmp_path, 8)
    assert tokenizer is None
    assert reason in notes[0]
    assert "\n" not in notes[0]


def test_read_special_ids_parses_vocab_txt(tmp_path: Path) -> None:
    assert read_special_ids(tmp_path) is None
    path = tmp_path / "vocab.txt"
    path.write_text("[PAD]\n[unused1]\nC\n[NH3+]\n[CLS]\n")
    assert read_special_ids(tmp_path) is None
    path.write_text("[PAD]\n[unused1]\nC\n[NH3+]\n[CLS]\n[MASK]\n")
    special_ids = read_special_ids(tmp_path)
    assert special_ids is not None
    assert (special_ids.mask_token_id, special_ids.all_special_ids) == (5, (0, 1, 4, 5))
