"""Settings that are read from a tokenizer's config files without Transformers."""

import json

import pytest
from mismatched_tokenizer import write_tokenizer
from tokenizers import Tokenizer, models, normalizers, pre_tokenizers

from mlscale.core.data.tokenizer_files import load_auto_tokenizer
from mlscale.core.errors import UserError
from mlscale.tokenize.tokenizer.config_files import find_eos_token_id
from mlscale.tokenize.tokenizer.loading import load_tokenizer


def write_bert(directory):
    special = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]"]
    vocab = {token: index for index, token in enumerate([*special, "hello", "a", "cafe"])}
    backend = Tokenizer(models.WordPiece(vocab, unk_token="[UNK]"))
    backend.normalizer = normalizers.BertNormalizer()
    backend.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    backend.add_special_tokens(special)
    backend.save(str(directory / "tokenizer.json"))


@pytest.mark.parametrize(
    ("kind", "settings", "cause"),
    [
        ("Roberta", {}, None),
        ("digits", {}, "pre-tokenizer"),
        ("Roberta", {"add_prefix_space": True}, "add_prefix_space"),
        ("Roberta", {"split_special_tokens": True}, "split_special_tokens"),
        ("Roberta", {"pad_token": "<new>"}, "<new>"),
        ("Bert", {"do_lower_case": True}, None),
        ("Bert", {"do_lower_case": False}, "do_lower_case"),
    ],
)
def test_config_note_agrees_with_auto_tokenizer(kind, settings, cause, tmp_path):
    if kind == "Bert":
        write_bert(tmp_path)
    else:
        write_tokenizer(tmp_path, split_digits=kind == "digits")
    name = "BertTokenizer" if kind == "Bert" else "RobertaTokenizer"
    config = {"tokenizer_class": name, **settings}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(config))
    notes, exact_notes = [], []
    load_tokenizer(tmp_path, note=notes.append, import_transformers=False)
    load_tokenizer(tmp_path, note=exact_notes.append)
    assert len(notes) == len(exact_notes) == (cause is not None)
    assert all(cause in note for note in notes)


@pytest.mark.parametrize(
    "files",
    [
        {},
        {"tokenizer_config.json": {"eos_token": "<s>"}},
        {"tokenizer_config.json": {"eos_token": {"content": "<s>", "__type": "AddedToken"}}},
        {
            "tokenizer_config.json": {"eos_token": "<s>"},
            "special_tokens_map.json": {"eos_token": "<pad>"},
        },
    ],
)
def test_find_eos_token_id_matches_auto_tokenizer(files, tmp_path):
    write_tokenizer(tmp_path)
    for name, settings in files.items():
        (tmp_path / name).write_text(
            json.dumps({"tokenizer_class": "RobertaTokenizer", **settings})
        )
    expected = load_auto_tokenizer(tmp_path).eos_token_id
    assert find_eos_token_id(load_tokenizer(tmp_path), tmp_path) == expected


def test_find_eos_token_id_rejects_ambiguous_tokens(tmp_path):
    backend = write_tokenizer(tmp_path)
    backend.add_special_tokens(["<|endoftext|>"])
    backend.save(str(tmp_path / "tokenizer.json"))
    with pytest.raises(UserError, match="cannot determine"):
        find_eos_token_id(load_tokenizer(tmp_path), tmp_path)
    (tmp_path / "config.json").write_text('{"eos_token_id": 2}')
    assert find_eos_token_id(load_tokenizer(tmp_path), tmp_path) == 2
