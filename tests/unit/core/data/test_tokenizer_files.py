"""`tokenizer.json` is used as written; `tokenizers` and `AutoTokenizer` are the oracles."""

import json

import pytest
from mismatched_tokenizer import TEXTS, encode, write_tokenizer
from transformers import AutoTokenizer

from mlscale.core.data.tokenizer_files import (
    LEGACY_TOKENIZATION_NOTE,
    align_auto_tokenizer,
    get_tokenizer_notes,
    load_transformers_tokenizer,
    read_tokenizer_json,
    save_transformers_tokenizer,
)


def test_read_tokenizer_json_drops_truncation_and_padding(tmp_path):
    oracle = write_tokenizer(tmp_path)
    assert encode(read_tokenizer_json(tmp_path / "tokenizer.json")) == encode(oracle)


@pytest.mark.parametrize(
    ("split_digits", "settings", "differs"),
    [
        (False, {}, False),
        (True, {}, True),
        (False, {"add_prefix_space": True}, True),
        (False, {"split_special_tokens": True}, True),
        (False, {"extra_special_tokens": ["days"]}, True),
        (False, {"added_tokens_decoder": {"263": {"content": "days", "special": False}}}, True),
    ],
)
def test_load_transformers_tokenizer_matches_tokenizer_json(
    split_digits, settings, differs, tmp_path
):
    expected = encode(write_tokenizer(tmp_path, split_digits=split_digits))
    config = {"tokenizer_class": "RobertaTokenizer", **settings}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(config))
    assert (AutoTokenizer.from_pretrained(tmp_path)(TEXTS)["input_ids"] != expected) == differs
    tokenizer = load_transformers_tokenizer(tmp_path)
    assert tokenizer(TEXTS)["input_ids"] == expected
    assert len(get_tokenizer_notes(tokenizer)) == differs

    save_transformers_tokenizer(tokenizer, tmp_path / "saved")
    align_auto_tokenizer(tmp_path)
    for folder in (tmp_path, tmp_path / "saved"):
        auto = AutoTokenizer.from_pretrained(folder)
        assert auto(TEXTS)["input_ids"] == expected
        assert (auto.pad_token_id, auto.mask_token_id) == (1, 4)


def test_load_transformers_tokenizer_adds_special_tokens_without_post_processor(tmp_path):
    expected = encode(write_tokenizer(tmp_path))
    spec = json.loads((tmp_path / "tokenizer.json").read_text(encoding="utf-8"))
    (tmp_path / "tokenizer.json").write_text(json.dumps(spec | {"post_processor": None}))
    tokenizer = load_transformers_tokenizer(tmp_path)
    assert tokenizer(TEXTS)["input_ids"] == expected
    assert "no post-processor" in get_tokenizer_notes(tokenizer)[0]
    save_transformers_tokenizer(tokenizer, tmp_path / "saved")
    assert AutoTokenizer.from_pretrained(tmp_path / "saved")(TEXTS)["input_ids"] == expected


@pytest.mark.parametrize("key", ["mlscale_boundary", "mlscale_finetuned"])
def test_load_transformers_tokenizer_keeps_ids_of_legacy_model(key, tmp_path):
    write_tokenizer(tmp_path)
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "roberta", key: "none"}))
    expected = AutoTokenizer.from_pretrained(tmp_path)(TEXTS)["input_ids"]
    align_auto_tokenizer(tmp_path)
    tokenizer = load_transformers_tokenizer(tmp_path)
    assert tokenizer(TEXTS)["input_ids"] == expected
    assert get_tokenizer_notes(tokenizer) == (LEGACY_TOKENIZATION_NOTE,)
