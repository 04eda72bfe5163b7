"""The `tokenize` commands use `tokenizer.json` as written."""

import pytest
from mismatched_tokenizer import TEXTS, encode, write_tokenizer
from tokenizers import Tokenizer, normalizers

from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.saving import serialize_tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS, Vocabulary


@pytest.mark.parametrize(
    ("name", "split_digits", "num_notes"),
    [("", True, 1), ("", False, 0), ("tokenizer.json", True, 0)],
)
def test_load_tokenizer_uses_tokenizer_json_as_written(name, split_digits, num_notes, tmp_path):
    oracle, notes = write_tokenizer(tmp_path, split_digits=split_digits), []
    tokenizer = load_tokenizer(tmp_path / name, note=notes.append)
    ids = [encoded.ids_T.tolist() for encoded in tokenizer.encode_batch(TEXTS)]
    assert ids == encode(oracle, add_special_tokens=False)
    assert len(notes) == num_notes


@pytest.mark.parametrize("edit", ["add_token", "lowercase"])
def test_load_tokenizer_applies_edits_to_mlscale_tokenizer_json(edit, tmp_path):
    vocabulary = Vocabulary(model="bpe", pieces=(*SPECIAL_TOKENS, "a", "b"))
    for name, content in serialize_tokenizer(
        TokenizerVariant(model="bpe", spaces="prime"), vocabulary
    ).items():
        (tmp_path / name).write_text(content, encoding="utf-8")
    assert load_tokenizer(tmp_path).facts
    edited = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    if edit == "add_token":
        edited.add_tokens(["ab"])
    else:
        edited.normalizer = normalizers.Lowercase()
    edited.save(str(tmp_path / "tokenizer.json"))
    tokenizer = load_tokenizer(tmp_path)
    assert tokenizer.encode("Aab").ids == edited.encode("Aab", add_special_tokens=False).ids
    assert (tokenizer.spaces, tokenizer.facts["model"]) == ("prime", "bpe")
