"""Tokenizers of others, written beside the models that were trained with them."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from safetensors import SafetensorError
from transformers import AutoTokenizer

from mlscale.core.errors import WorkFailed
from mlscale.pretrain.export import staged_directory, write_tokenizer
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

TEXT = "to read numbers"


def written(tokenizer: Tokenizer, folder: Path) -> Any:
    """Return what transformers reads of a tokenizer beside a model of 64 tokens."""
    folder.mkdir()
    write_tokenizer(tokenizer, "kept", folder, 64)
    return AutoTokenizer.from_pretrained(folder)


def test_a_tokenizer_of_another_name_is_written_as_transformers_looks_for_it(
    tokenizer_folder: Callable[[str], Path], tmp_path: Path
) -> None:
    own = tmp_path / "my-pieces.json"
    own.write_text((tokenizer_folder("default") / "tokenizer.json").read_text())
    (tmp_path / "tokenizer.json").write_text("of another model")
    (tmp_path / "tokenizer_config.json").write_text("of another model")
    tokenizer = load_tokenizer(own)
    read = written(tokenizer, tmp_path / "model")
    expected = tokenizer.encode(TEXT).ids_T.tolist()
    assert read.encode(TEXT, add_special_tokens=False) == expected


def test_special_tokens_that_no_file_names_are_written(tmp_path: Path) -> None:
    pieces = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "to", "read", "number", "##s"]
    (tmp_path / "vocab.txt").write_text("\n".join(pieces))
    read = written(load_tokenizer(tmp_path), tmp_path / "model")
    assert read.encode(TEXT) == [2, 5, 6, 7, 8, 3]  # framed, as the model was trained
    assert (read.mask_token, read.pad_token, read.unk_token) == ("[MASK]", "[PAD]", "[UNK]")
    assert read.model_max_length == 64


def test_what_lies_beside_a_tokenizer_json_goes_with_it(
    tokenizer_folder: Callable[[str], Path], tmp_path: Path
) -> None:
    file = tmp_path / "tokenizer.json"
    file.write_text((tokenizer_folder("default") / "tokenizer.json").read_text())
    settings = {"model_max_length": 32, "tokenizer_class": "BertTokenizer"}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
    read = written(load_tokenizer(tmp_path), tmp_path / "model")
    assert (read.model_max_length, read.mask_token) == (32, "[MASK]")


def test_a_full_disk_leaves_the_model_that_was_there(tmp_path: Path) -> None:
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "config.json").write_text("whole")

    def write() -> None:
        with staged_directory(tmp_path / "model") as unfinished:
            (unfinished / "config.json").write_text("new")
            raise SafetensorError("Error: I/O error: No space left on device (os error 28)")

    with pytest.raises(WorkFailed, match="No space left on device"):
        write()
    assert [one.name for one in tmp_path.iterdir()] == ["model"]
    assert (tmp_path / "model" / "config.json").read_text() == "whole"
