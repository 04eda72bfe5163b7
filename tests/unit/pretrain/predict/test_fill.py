import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load, save_file
from transformers import BertConfig, BertForMaskedLM, pipeline

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.pretrain.predict.config import FillConfig
from mlscale.pretrain.predict.fill import run

pytestmark = pytest.mark.usefixtures("tiny_model_scale")


@pytest.fixture
def model(write_model_dir: Callable[[str], Path]) -> Path:
    return write_model_dir("none")


def fill_masks(directory: Path | None, text: str) -> list[dict[str, object]]:
    config = FillConfig(texts=(text,), ckpt=directory, top_k=3)
    return list(run(config, Run("pretrain.fill", config)).tables["fillings"])


def test_fill_matches_transformers_tokenization_path(model: Path) -> None:
    native = fill_masks(model, "the [MASK] of numbers")
    assert len(native) == 3
    assert native[0]["filled"] == f"the {native[0]['token']} of numbers"
    model_config = json.loads((model / "config.json").read_text())
    del model_config["mlscale_boundary"]  # load it as a third-party model
    (model / "config.json").write_text(json.dumps(model_config))
    third_party = fill_masks(model, "the [MASK] of numbers")
    assert [row["token"] for row in third_party] == [row["token"] for row in native]
    torch.testing.assert_close(
        [row["probability"] for row in third_party], [row["probability"] for row in native]
    )


@pytest.mark.parametrize("mask", ["[MASK]", "<mask>"])
def test_fill_with_third_party_model_matches_pipeline(mask: str, tmp_path: Path) -> None:
    vocabulary = [
        "[PAD]",
        "[UNK]",
        "[CLS]",
        "[SEP]",
        "[MASK]",
        "un",
        "read",
        "##able",
        "##s",
        ",",
        "the",
        "book",
    ]
    model_config = BertConfig(
        vocab_size=len(vocabulary),
        hidden_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=16,
        max_position_embeddings=32,
        initializer_range=1.0,
    )
    torch.manual_seed(0)
    BertForMaskedLM(model_config).save_pretrained(tmp_path)
    (tmp_path / "vocab.txt").write_text("\n".join(vocabulary))
    (tmp_path / "tokenizer_config.json").write_text('{"tokenizer_class": "BertTokenizer"}')
    config = FillConfig(texts=(f"read the book {mask}, un",), ckpt=tmp_path, top_k=len(vocabulary))
    rows = run(config, Run("pretrain.fill", config)).tables["fillings"]
    fill_mask: Any = pipeline("fill-mask", str(tmp_path), top_k=len(vocabulary))
    expected = fill_mask("read the book [MASK], un")
    assert [row["token"] for row in rows] == [row["token_str"] for row in expected]
    torch.testing.assert_close(
        [row["probability"] for row in rows], [row["score"] for row in expected]
    )
    filled = {row["token"]: row["filled"] for row in rows}
    assert filled["##s"] == "read the books, un"
    assert filled["read"] == "read the book read, un"


def test_fill_rejects_invalid_text_and_models(
    model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UserError, match=r"'able' contains no \[MASK\]"):
        FillConfig(texts=("able",))
    with pytest.raises(UserError, match="limit of 510 tokens"):
        fill_masks(model, "[MASK]" * 600)
    with pytest.raises(UserError, match="no trained model"):
        fill_masks(tmp_path / "none", "[MASK]")
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UserError, match="no completed run of `mlscale pretrain run`"):
        fill_masks(None, "[MASK]")
    model_config = json.loads((model / "config.json").read_text())
    del model_config["mlscale_boundary"]
    (model / "config.json").write_text(json.dumps(model_config))
    weights = load((model / "model.safetensors").read_bytes())  # Windows locks a mapped file.
    del weights["lm_head.dense.weight"]
    save_file(weights, model / "model.safetensors", metadata={"format": "pt"})
    with pytest.raises(UserError, match="no trained masked language modeling head"):
        fill_masks(model, "[MASK]")
    (model / "config.json").write_text('{"model_type": "who"}')
    with pytest.raises(UserError, match="cannot load"):
        fill_masks(model, "[MASK]")
