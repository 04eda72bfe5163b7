"""Tests of `--spaces code` and of encoding source files, against `tokenizers` and Transformers."""

import json
import textwrap
from collections import Counter
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import ByteLevelBPETokenizer, Tokenizer, pre_tokenizers
from transformers import AutoTokenizer

import mlscale
from mlscale.core.errors import UserError
from mlscale.tokenize import load_tokenizer, open_ids
from mlscale.tokenize.encoding.exact_documents import iter_exact_documents
from mlscale.tokenize.encoding.layout import TextLayout
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.train.vocabularies import count_pre_tokens
from mlscale.tokenize.train.words import WordCounts

SOURCE = Path(textwrap.__file__).read_text(encoding="utf-8")
CODE_VARIANT = TokenizerVariant(model="bpe", spaces="code", byte_level=True)
HELD_OUT = {
    "a.py": "\n\ndef f(ids):\n        return ids[MASK] + [CLS]  \n\n\n",
    "b.py": "if x:\r\n\t\ty = '\u4e2d\u00a0 \U0001f600'\r\n\r\n<eos>  z",
    "c.py": " \n",
    "d.py": "old = 1\rmac = 2\r",
}


def train(directory, **settings):
    (directory / "source.py").write_bytes(SOURCE.encode())
    corpus = str(directory / "*.py")
    return mlscale.run("tokenize.train", corpus=corpus, out=directory / "run", **settings)


@given(st.lists(st.text(" \t\r\n\x0b\x1c\x85\xa0\u180e\u3000as'1_(\xe9\u0301", max_size=12)))
def test_count_pre_tokens_of_code_matches_byte_level_pre_tokenizer(texts):
    words = WordCounts(special_tokens=["<eos>"], counts_segments=True)
    words.add("<eos>".join(texts))
    oracle = pre_tokenizers.ByteLevel(add_prefix_space=False)
    expected = Counter(word for text in texts for word, _ in oracle.pre_tokenize_str(text))
    assert count_pre_tokens(CODE_VARIANT, words) == expected


@pytest.mark.parametrize(
    ("method", "expected"),
    [("drop_long_words", {"x": 1}), ("split_long_words", {"x": 1, "\u0120aaa": 1, "aaa": 1})],
)
def test_count_pre_tokens_of_code_follows_long_words(method, expected):
    words = WordCounts(counts_segments=True)
    words.add("x aaaaaa")
    getattr(words, method)(4)
    assert count_pre_tokens(CODE_VARIANT, words) == expected


def test_train_code_learns_the_merges_of_byte_level_bpe(tmp_path):
    result = train(tmp_path, spaces="code", vocab_size=505)
    oracle = ByteLevelBPETokenizer()
    oracle.train_from_iterator([SOURCE], vocab_size=500, show_progress=False)
    saved = json.loads((result.path / "tokenizer.json").read_text(encoding="utf-8"))
    assert saved["model"]["merges"] == json.loads(oracle.to_str())["model"]["merges"]
    assert not result.notes


def test_train_suggests_code_for_indented_text(tmp_path):
    assert "--spaces code" in " ".join(train(tmp_path, vocab_size=200).notes)


@pytest.mark.parametrize(
    ("model", "special_tokens", "words"),
    [("bpe", (), False), ("bpe", ("<eos>",), True), ("unigram", (), True), ("wordpiece", (), True)],
)
def test_encode_code_round_trips_with_the_ids_of_other_libraries(
    tmp_path, model, special_tokens, words
):
    settings = {"model": model, "special_tokens": special_tokens, "vocab_size": 400}
    directory = train(tmp_path, spaces="code", **settings).path
    (tmp_path / "held").mkdir()
    for name, text in HELD_OUT.items():
        (tmp_path / "held" / name).write_bytes(text.encode())
    corpus = str(tmp_path / "held" / "*.py")
    out = tmp_path / "ids.bin"
    mlscale.run("tokenize.encode", corpus=corpus, tokenizer=directory, words=words, out=out)
    backend = Tokenizer.from_file(str(directory / "tokenizer.json"))
    auto = AutoTokenizer.from_pretrained(directory)
    tokenizer = load_tokenizer(directory)
    assert not tokenizer.is_edited
    for index, text in enumerate(HELD_OUT.values()):
        ids = open_ids(out).document(index).ids_W.tolist()
        assert ids == backend.encode(text).ids == auto(text).input_ids == tokenizer.encode(text).ids
        assert backend.decode(ids, skip_special_tokens=False) == auto.decode(ids) == text
        plain = text.replace("<eos>", "") if special_tokens else text
        assert tokenizer.decode([*ids, tokenizer.token_to_id("[SEP]")]) == plain


@pytest.mark.parametrize(
    ("options", "text", "num_notes"),
    [
        ({}, "a\r\nb\n\n", 0),
        ({"documents": "lines"}, "a\r\n", 0),
        ({"spaces": "removed"}, "ab", 1),
        ({"line_ends": "keep"}, "a\nb", 0),
        ({"line_ends": "exact"}, "a\r\nb\n\nc\n", 0),
    ],
)
def test_encode_notes_replaced_line_breaks(tmp_path, options, text, num_notes):
    directory = train(tmp_path, byte_level=True, vocab_size=300).path
    file = tmp_path / "a.txt"
    file.write_bytes(b"a\r\nb\n\nc\n")
    out = tmp_path / "ids.bin"
    result = mlscale.run(
        "tokenize.encode", corpus=str(file), tokenizer=directory, out=out, **options
    )
    assert load_tokenizer(directory).decode(open_ids(out).document(0).ids_W) == text
    assert sum("1 line break " in note for note in result.notes) == num_notes


@given(st.lists(st.text(" \r\na", max_size=4)))
def test_iter_exact_document_keeps_every_byte(blocks):
    data = "".join(blocks).encode()
    assert b"".join(iter_exact_documents(blocks, TextLayout("files", "exact"))) == (
        data and TEXT_START_BYTE + data
    )


def test_decoder_preset_loads_as_a_gpt_tokenizer(tmp_path):
    directory = train(tmp_path, preset="decoder", special_tokens="<user>", vocab_size=508).path
    oracle = ByteLevelBPETokenizer()
    oracle.train_from_iterator([SOURCE], vocab_size=500, show_progress=False)
    auto = AutoTokenizer.from_pretrained(directory)
    assert auto.special_tokens_map == {"eos_token": "<|endoftext|>", "pad_token": "<|pad|>"}
    assert auto("<user><|endoftext|><|pad|>").input_ids == [5, 6, 7]
    texts = list(HELD_OUT.values())
    batch = auto(texts, padding=True)
    assert set(batch) == {"input_ids", "attention_mask"}
    assert auto.batch_decode(batch.input_ids, skip_special_tokens=True) == texts
    for text in texts:
        assert auto.convert_ids_to_tokens(auto(text).input_ids) == oracle.encode(text).tokens


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"spaces": "code"}, "<|endoftext|>"),
        ({"spaces": "code", "eos_token": "</s>"}, "</s>"),
        ({"spaces": "prime", "eos_token": "</s>"}, "</s>"),
        ({"spaces": "prime"}, None),
    ],
)
def test_train_saves_the_eos_token_that_encode_appends(tmp_path, settings, expected):
    directory = train(tmp_path, special_tokens="<|endoftext|>", vocab_size=300, **settings).path
    auto = AutoTokenizer.from_pretrained(directory)
    assert auto.eos_token == expected
    out = tmp_path / "ids.bin"
    corpus = str(tmp_path / "*.py")
    mlscale.run("tokenize.encode", corpus=corpus, tokenizer=directory, append_eos=True, out=out)
    assert open_ids(out).document(0).ids_W[-1] == auto.convert_tokens_to_ids(expected or "[SEP]")


@pytest.mark.parametrize("token", ["[SEP]", "a b", "x"])
def test_train_rejects_an_invalid_eos_token(tmp_path, token):
    with pytest.raises(UserError, match="--eos-token"):
        train(tmp_path, eos_token=token)
