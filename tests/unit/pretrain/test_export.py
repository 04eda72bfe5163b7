"""Export of third-party tokenizers with a model, and atomic model directory writes."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from safetensors import SafetensorError
from transformers import AutoTokenizer

from mlscale.core.errors import WorkFailed
from mlscale.core.runs.opening import open_run
from mlscale.pretrain.export import export_model, staged_directory, write_tokenizer
from mlscale.pretrain.trained import load_trained
from mlscale.pretrain.training.config import RunConfig
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

TEXT = "to read numbers"


def export_and_reload(tokenizer: Tokenizer, directory: Path) -> Any:
    """Export a tokenizer for a 64-token model and load it with `AutoTokenizer`."""
    directory.mkdir()
    write_tokenizer(tokenizer, "kept", directory, 64)
    return AutoTokenizer.from_pretrained(directory)


def test_write_tokenizer_exports_custom_named_file_as_tokenizer_json(
    write_tokenizer_dir: Callable[[str], Path], tmp_path: Path
) -> None:
    custom_file = tmp_path / "my-pieces.json"
    custom_file.write_text((write_tokenizer_dir("default") / "tokenizer.json").read_text())
    (tmp_path / "tokenizer.json").write_text("of another model")
    (tmp_path / "tokenizer_config.json").write_text("of another model")
    tokenizer = load_tokenizer(custom_file)
    reloaded = export_and_reload(tokenizer, tmp_path / "model")
    expected = tokenizer.encode(TEXT).ids_T.tolist()
    assert reloaded.encode(TEXT, add_special_tokens=False) == expected


def test_write_tokenizer_adds_implicit_special_tokens(tmp_path: Path) -> None:
    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "to", "read", "number", "##s"]
    (tmp_path / "vocab.txt").write_text("\n".join(tokens))
    reloaded = export_and_reload(load_tokenizer(tmp_path), tmp_path / "model")
    assert reloaded.encode(TEXT) == [2, 5, 6, 7, 8, 3]  # with [CLS] and [SEP], as in training
    assert (reloaded.mask_token, reloaded.pad_token, reloaded.unk_token) == (
        "[MASK]",
        "[PAD]",
        "[UNK]",
    )
    assert reloaded.model_max_length == 64


def test_write_tokenizer_ignores_settings_of_the_source_model(
    write_tokenizer_dir: Callable[[str], Path], tmp_path: Path
) -> None:
    file = tmp_path / "tokenizer.json"
    file.write_text((write_tokenizer_dir("default") / "tokenizer.json").read_text())
    settings = {"model_max_length": 32, "tokenizer_class": "BertTokenizer"}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
    reloaded = export_and_reload(load_tokenizer(tmp_path), tmp_path / "model")
    assert (reloaded.model_max_length, reloaded.mask_token) == (64, "[MASK]")
    assert "token_type_ids" not in reloaded(TEXT, TEXT)


def test_staged_directory_keeps_existing_model_when_disk_is_full(tmp_path: Path) -> None:
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "config.json").write_text("whole")

    def write() -> None:
        with staged_directory(tmp_path / "model") as unfinished:
            (unfinished / "config.json").write_text("new")
            raise SafetensorError("Error: I/O error: No space left on device (os error 28)")

    with pytest.raises(WorkFailed, match="No space left on device"):
        write()
    assert [path.name for path in tmp_path.iterdir()] == ["model"]
    assert (tmp_path / "model" / "config.json").read_text() == "whole"


def test_export_keeps_the_boundary_embedding_that_finetuning_added(
    write_model_dir: Callable[[str], Path], tmp_path: Path
) -> None:
    initial = load_trained(write_model_dir("finetune-only")).for_finetuning()
    run = open_run("pretrain.run", RunConfig(), out=tmp_path / "continued")
    export_model(initial.model, initial.tokenizer, "removed", "finetune-only", run, initial=initial)
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "continued/model", trust_remote_code=True)
    expected = initial.inputs(["a short text"])["boundary_ids"].tolist()
    assert tokenizer(["a short text"])["boundary_ids"] == expected
