"""From a path to a checkpoint with its tokenizer, as a user gives it."""

import json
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


def test_weights_alone(saved: Callable[..., Path], state: dict) -> None:
    path = saved(state)
    found = load_checkpoint(path)
    assert (found.path, found.kind, found.model) == (path, "state dict", None)
    assert torch.equal(found.state["first.weight"], state["first.weight"])
    assert found.config is None
    assert found.tokenizer is None
    assert found.weights_note == ""
    assert found.why_no_model


@pytest.mark.parametrize(
    ("name", "kind"), [("model.safetensors", "safetensors"), ("weights.pt", "safetensors")]
)
def test_kinds(name: str, kind: str, tmp_path: Path, state: dict) -> None:
    save_file(state, tmp_path / name)
    assert load_checkpoint(tmp_path / name).kind == kind
    assert load_checkpoint(tmp_path / name).path == tmp_path / name


def test_a_folder_without_a_config_is_of_the_kind_of_its_file(
    saved: Callable[..., Path], tmp_path: Path, state: dict
) -> None:
    saved({"model": state}, "run/model.pt")
    assert load_checkpoint(tmp_path / "run").kind == "training dict"


@pytest.mark.parametrize("heads", [0, -3])
def test_heads_below_one(heads: int, saved: Callable[..., Path], state: dict) -> None:
    with pytest.raises(UserError, match=f"--num-heads is {heads}"):
        load_checkpoint(saved(state), heads=heads)


def test_weights_that_are_not_finite(saved: Callable[..., Path], state: dict) -> None:
    state["first.bias"][1] = float("nan")
    with pytest.raises(UserError, match=r"NaN or infinity in 1 tensor: first\.bias"):
        load_checkpoint(saved(state))


def test_zero_size_tensors_are_said(saved: Callable[..., Path], state: dict) -> None:
    found = load_checkpoint(saved({**state, "gone.weight": torch.ones(0, 4)}))
    assert "gone.weight" not in found.state
    assert "1 tensor of no numbers left out: gone.weight" in found.notes


def test_tied_tensors_are_said(saved: Callable[..., Path], state: dict) -> None:
    found = load_checkpoint(saved({**state, "again.weight": state["first.weight"]}))
    assert list(found.state) == ["first.weight", "first.bias"]
    assert "tied, and counted once: again.weight is first.weight" in found.notes


def test_a_dict_of_ten_thousand_tensors(tmp_path: Path) -> None:
    many = {f"layers.{number}.weight": torch.ones(3) for number in range(10_000)}
    save_file(many, tmp_path / "model.safetensors")
    found = load_checkpoint(tmp_path / "model.safetensors")
    assert len(found.state) == 10_000
    assert all(len(note) < 500 for note in found.notes)


def test_trust_is_said(saved: Callable[..., Path], state: dict, payload: Any) -> None:
    path = saved({"model": state, "x": payload})
    with pytest.raises(UserError, match=r"posix\.system"):
        load_checkpoint(path)
    assert not payload.marker.exists()
    found = load_checkpoint(path, trust=True)
    assert "--trust: reading model.pt ran the code that it names: posix.system" in found.notes
    assert payload.marker.exists()


def test_a_whole_module_on_trust(saved: Callable[..., Path]) -> None:
    path = saved(torch.nn.Sequential(torch.nn.Linear(3, 2)))
    with pytest.raises(UserError, match="would run code: it names"):
        load_checkpoint(path)
    assert list(load_checkpoint(path, trust=True).state) == ["0.weight", "0.bias"]


def test_notes_are_said_once(saved: Callable[..., Path], state: dict) -> None:
    notes = load_checkpoint(saved({"ema": state, "model": state})).notes
    assert len(notes) == len(set(notes))


WORDS = ["[UNK]", "[PAD]", "[CLS]", "[SEP]", "[MASK]", "a", "test", "##ing"]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    vocabulary = {word: number for number, word in enumerate(WORDS)}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "unk_token": "[UNK]"}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
    return tmp_path


def test_a_tokenizer_is_read(folder: Path) -> None:
    tokenizer, notes = read_tokenizer(folder, len(WORDS))
    assert tokenizer("a test")["input_ids"] == [5, 6]
    assert notes == ()


def test_one_with_more_tokens_than_the_model_is_not_used(folder: Path) -> None:
    tokenizer, notes = read_tokenizer(folder, len(WORDS) - 1)
    assert tokenizer is None
    assert "has 8 tokens, but the embedding table has only 7 rows" in notes[0]
    assert read_tokenizer(folder, None)[0] is not None


def test_one_with_a_special_token_that_the_model_lacks_is_used(folder: Path) -> None:
    tokenizer = read_tokenizer(folder, None)[0]
    tokenizer.add_special_tokens({"mask_token": "<mask>"})
    tokenizer.save_pretrained(folder)
    found, notes = read_tokenizer(folder, len(WORDS))
    assert found.mask_token_id == len(WORDS)
    assert notes == ()


@pytest.mark.parametrize("vocabulary", [None, len(WORDS)])
def test_one_that_makes_nothing_of_a_text_is_not_used(
    vocabulary: int | None, tmp_path: Path
) -> None:
    Tokenizer(models.BPE({"x": 0}, [])).save(str(tmp_path / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast"}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
    tokenizer, notes = read_tokenizer(tmp_path, vocabulary)
    assert tokenizer is None
    assert "empty vocabulary" in notes[0]


def test_none(tmp_path: Path) -> None:
    tokenizer, notes = read_tokenizer(tmp_path, 8)
    assert tokenizer is None
    assert notes == ()


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("tokenizer.json", b"{", "cannot be read"),
        ("tokenizer.json", b'{"version": "1.0"}', "cannot be read"),
        ("vocab.txt", b"[PAD]\nC\nN\n(\n)", "no pieces of words"),
        ("vocab.txt", b"\xff\xfe\x00", "not readable text"),
        ("tokenizer.model", b"not sentencepiece", "cannot be read"),
    ],
)
def test_one_that_cannot_be_used_is_named(
    name: str, content: bytes, reason: str, tmp_path: Path
) -> None:
    (tmp_path / name).write_bytes(content)
    tokenizer, notes = read_tokenizer(tmp_path, 8)
    assert tokenizer is None
    assert reason in notes[0]
    assert "\n" not in notes[0]


def test_special_ids_of_a_vocabulary_in_lines(tmp_path: Path) -> None:
    assert read_special_ids(tmp_path) is None
    path = tmp_path / "vocab.txt"
    path.write_text("[PAD]\n[unused1]\nC\n[NH3+]\n[CLS]\n")
    assert read_special_ids(tmp_path) is None
    path.write_text("[PAD]\n[unused1]\nC\n[NH3+]\n[CLS]\n[MASK]\n")
    found = read_special_ids(tmp_path)
    assert found is not None
    assert (found.mask_token_id, found.all_special_ids) == (5, (0, 1, 4, 5))
