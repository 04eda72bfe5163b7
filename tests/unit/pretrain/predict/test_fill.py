import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import BertConfig, BertForMaskedLM, pipeline

from mlscale.core.errors import UserError
from mlscale.core.runs import Run
from mlscale.pretrain.data.tokenizer import find_special_token_ids
from mlscale.pretrain.predict.config import FillConfig
from mlscale.pretrain.predict.fill import encode_masked_text, run
from mlscale.tokenize.tokenizer.tokenizer import Stream, Tokenizer

pytestmark = pytest.mark.usefixtures("small")

TEXT = "Return the mean, the median (or mode) of numbers."


@pytest.mark.parametrize(
    ("spaces", "stream"),
    [("default", "kept"), ("default", "removed"), ("prime", "kept"), ("prime", "removed")],
)
def test_a_mask_stands_where_its_piece_stood(
    spaces: str, stream: Stream, make_tokenizer: Callable[[str], Tokenizer]
) -> None:
    tokenizer = make_tokenizer(spaces)
    mask = find_special_token_ids(tokenizer).mask
    whole = tokenizer.encode(TEXT, stream=stream)
    num_tried = 0
    for place, (first, last) in enumerate(whole.offsets_T2.tolist()):
        first += TEXT[first] == " "  # which a mark of the word stands for
        if not TEXT[first:last].isalnum():
            continue
        found = encode_masked_text(f"{TEXT[:first]}[MASK]{TEXT[last:]}", tokenizer, mask, stream)
        if len(found.ids_T) != len(whole.ids_T):
            continue  # what is left of the word is cut in another way
        num_tried += 1
        assert found.ids_T[place] == mask
        assert (np.delete(found.ids_T, place) == np.delete(whole.ids_T, place)).all()
        assert found.word_T.tolist() == whole.word_T.tolist()
        assert found.in_word_T.tolist() == whole.in_word_T.tolist()
    assert num_tried > 8


def test_two_masks_side_by_side_are_of_one_word(make_tokenizer: Callable[[str], Tokenizer]) -> None:
    found = encode_masked_text("a [MASK][MASK]s [MASK]", make_tokenizer("prime"), 4, "removed")
    assert found.word_T.tolist() == [0, 1, 1, 1, 2]
    assert found.in_word_T.tolist() == [0, 0, 1, 2, 0]


def test_no_bare_mark_stands_before_a_mask(make_tokenizer: Callable[[str], Tokenizer]) -> None:
    tokenizer = make_tokenizer("default")
    found = encode_masked_text("the [MASK] [MASK] of [MASK]", tokenizer, 4, "kept")
    the, of = (tokenizer.vocabulary[f"\u2581{word}"] for word in ("the", "of"))
    assert found.ids_T.tolist() == [the, 4, 4, of, 4]
    assert found.word_T.tolist() == [0, 1, 2, 3, 4]


@pytest.fixture
def model(model_folder: Callable[[str], Path]) -> Path:
    return model_folder("none")


def fillings(folder: Path | None, text: str) -> list[dict[str, object]]:
    config = FillConfig(texts=(text,), ckpt=folder, top=3)
    return list(run(config, Run("pretrain.fill", config)).tables["fillings"])


def test_ours_and_transformers_own_way_agree(model: Path) -> None:
    ours = fillings(model, "the [MASK] of numbers")
    assert len(ours) == 3
    assert ours[0]["filled"] == f"the {ours[0]['piece']} of numbers"
    shape = json.loads((model / "config.json").read_text())
    del shape["mlscale_boundary"]  # as if another had made it
    (model / "config.json").write_text(json.dumps(shape))
    theirs = fillings(model, "the [MASK] of numbers")
    assert [one["piece"] for one in theirs] == [one["piece"] for one in ours]
    torch.testing.assert_close(
        [one["probability"] for one in theirs], [one["probability"] for one in ours]
    )


@pytest.mark.parametrize("mask", ["[MASK]", "<mask>"])
def test_models_of_others_fill_in_what_the_pipeline_does(mask: str, tmp_path: Path) -> None:
    own = [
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
    shape = BertConfig(
        vocab_size=len(own),
        hidden_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=16,
        max_position_embeddings=32,
        initializer_range=1.0,
    )
    torch.manual_seed(0)
    BertForMaskedLM(shape).save_pretrained(tmp_path)
    (tmp_path / "vocab.txt").write_text("\n".join(own))
    (tmp_path / "tokenizer_config.json").write_text('{"tokenizer_class": "BertTokenizer"}')
    config = FillConfig(texts=(f"read the book {mask}, un",), ckpt=tmp_path, top=len(own))
    found = run(config, Run("pretrain.fill", config)).tables["fillings"]
    ask: Any = pipeline("fill-mask", str(tmp_path), top_k=len(own))
    told = ask("read the book [MASK], un")
    assert [one["piece"] for one in found] == [one["token_str"] for one in told]
    torch.testing.assert_close(
        [one["probability"] for one in found], [one["score"] for one in told]
    )
    filled = {one["piece"]: one["filled"] for one in found}
    assert filled["##s"] == "read the books, un"
    assert filled["read"] == "read the book read, un"


def test_mistakes_are_one_line(
    model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UserError, match=r"'able' has no \[MASK\]"):
        FillConfig(texts=("able",))
    with pytest.raises(UserError, match="more tokens than the 510 that"):
        fillings(model, "[MASK]" * 600)
    with pytest.raises(UserError, match="has no trained model"):
        fillings(tmp_path / "none", "[MASK]")
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UserError, match="no run of `mlscale pretrain run` here"):
        fillings(None, "[MASK]")
    shape = json.loads((model / "config.json").read_text())
    del shape["mlscale_boundary"]
    (model / "config.json").write_text(json.dumps(shape))
    weights = load_file(model / "model.safetensors")
    del weights["lm_head.dense.weight"]
    save_file(weights, model / "model.safetensors", metadata={"format": "pt"})
    with pytest.raises(UserError, match="has not learnt to fill in masks"):
        fillings(model, "[MASK]")
    (model / "config.json").write_text('{"model_type": "who"}')
    with pytest.raises(UserError, match="cannot be read"):
        fillings(model, "[MASK]")
