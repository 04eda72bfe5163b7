"""Tests of added tokens and edited pipelines, with `AutoTokenizer` as the oracle."""

import json
import random
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import pytest
from matrix import pairwise
from tokenizers import AddedToken, Regex, normalizers, pre_tokenizers
from tokenizers import Tokenizer as Backend
from transformers import AutoTokenizer

from mlscale.core.errors import UserError
from mlscale.core.runs.opening import open_run
from mlscale.tokenize.encoding import run as encoding
from mlscale.tokenize.encoding.added_tokens import AddedTokenEncoder, compile_longest_match
from mlscale.tokenize.encoding.config import EncodeConfig
from mlscale.tokenize.encoding.flota import make_flota_tokenizer
from mlscale.tokenize.encoding.reader import open_ids
from mlscale.tokenize.encoding.selection import WholeTextEncoder, make_bulk_encoder
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.saving import serialize_tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import WordCounts

ADDED = (
    AddedToken("<gene>"),
    AddedToken("New York"),
    AddedToken("at", single_word=True),
    AddedToken("<g", normalized=False, lstrip=True),
    AddedToken("\ufb01n", rstrip=True),
    AddedToken("\t", normalized=False),
)
PARTS = [*(token.content for token in ADDED), *"     c.\u00e9\n\xa0", "the", "fin", "<d>", "[MASK]"]
TEXTS = ["".join(random.Random(seed).choices(PARTS, k=1 + seed % 9)) for seed in range(60)]


def write_tokenizer(directory: Path, model: Any = "bpe", spaces: Any = "prime", **settings: Any):
    words = WordCounts()
    words.add("the cat sat on the fine mat.\nNew York <gen\u00e9>\n" * 2)
    variant = TokenizerVariant(model=model, spaces=spaces, **settings)
    vocabulary = train_vocabulary(variant, words, 560 if variant.byte_level else 60)
    directory.mkdir(exist_ok=True)
    for name, content in serialize_tokenizer(variant, vocabulary).items():
        (directory / name).write_text(content, encoding="utf-8")
    return AutoTokenizer.from_pretrained(directory)


def join_texts(texts: list[str]) -> bytes:
    return b"".join(TEXT_START_BYTE + text.encode() for text in texts)


@pytest.mark.parametrize(
    ("model", "spaces", "byte_level"),
    pairwise(["bpe", "wordpiece", "unigram"], ["default", "prime", "removed"], [False, True]),
)
def test_added_tokens_match_auto_tokenizer(model, spaces, byte_level, tmp_path):
    normalize = "nfkc" if byte_level == (model == "bpe") else "none"
    oracle = write_tokenizer(tmp_path, model, spaces, byte_level=byte_level, normalize=normalize)
    oracle.add_tokens(list(ADDED))
    oracle.add_special_tokens({"additional_special_tokens": ["<d>"]})
    oracle.save_pretrained(tmp_path)
    tokenizer = load_tokenizer(tmp_path)
    assert (tokenizer.spaces, tokenizer.facts["model"]) == (spaces, model)
    expected = oracle(TEXTS, add_special_tokens=False).input_ids
    assert [encoded.ids for encoded in tokenizer.encode_batch(TEXTS)] == expected
    for stream, max_pieces in (("kept", None), ("removed", None), ("kept", 2)):
        encoder = make_bulk_encoder(tokenizer, stream, max_pieces=max_pieces)
        assert isinstance(encoder, AddedTokenEncoder)
        reference = make_flota_tokenizer(tokenizer, max_pieces) if max_pieces else tokenizer
        whole = WholeTextEncoder(reference, stream).encode_bytes(join_texts(TEXTS))
        actual = encoder.encode_bytes(join_texts(TEXTS))
        assert actual.codes_T.tolist() == whole.codes_T.tolist()
        assert actual.starts_S.tolist() == whole.starts_S.tolist()


@pytest.mark.parametrize("spaces", ["default", "removed"])
@pytest.mark.parametrize("component", ["normalizer", "pre_tokenizer"])
def test_bulk_encoder_follows_edited_pipeline(spaces, component, tmp_path):
    write_tokenizer(tmp_path, spaces=spaces)
    oracle = Backend.from_file(str(tmp_path / "tokenizer.json"))
    if component == "normalizer":
        collapse = normalizers.Replace(Regex(r"\s+"), " ")
        steps = [normalizers.Lowercase(), collapse, *(oracle.normalizer or ())]
        oracle.normalizer = normalizers.Sequence(steps)
    else:
        oracle.pre_tokenizer = pre_tokenizers.Split("t", "isolated")
    oracle.save(str(tmp_path / "tokenizer.json"))
    tokenizer = load_tokenizer(tmp_path)
    codes = make_bulk_encoder(tokenizer, tokenizer.default_stream).encode_bytes(join_texts(TEXTS))
    expected = oracle.encode_batch(TEXTS, add_special_tokens=False)
    assert codes.ids().tolist() == [token_id for text in expected for token_id in text.ids]
    assert tokenizer.facts["spaces"] == spaces


def test_saving_without_edits_keeps_special_tokens_as_plain_text(tmp_path):
    write_tokenizer(tmp_path).save_pretrained(tmp_path)
    assert 4 not in load_tokenizer(tmp_path).encode("the [MASK]").ids


def test_compile_longest_match_prefers_longest_string():
    pattern = compile_longest_match(["a", "ab", "abcd", "abcde", "abce", "b."])
    assert pattern.findall("abcde abc a bx b. abcd") == ["abcde", "ab", "a", "b.", "abcd"]


def test_added_token_encoder_continues_text_at_split_point(tmp_path):
    oracle = write_tokenizer(tmp_path, spaces="default", special_tokens=("<d>",))
    oracle.add_tokens(["New York"])
    oracle.save_pretrained(tmp_path)
    encoder = make_bulk_encoder(load_tokenizer(tmp_path), "kept")
    data = b"the cat sat on the fine mat on the mat <d> in New York <d>  at <d> c"
    split = encoder.find_split_point(data)
    assert split > 0
    parts = (encoder.encode_bytes(part) for part in (TEXT_START_BYTE + data[:split], data[split:]))
    ids = np.concatenate([part.ids() for part in parts]).tolist()
    assert ids == oracle(data.decode(), add_special_tokens=False).input_ids


def test_encode_command_uses_added_tokens(tmp_path):
    (tmp_path / "text.txt").write_text("the <gene>")
    directory = tmp_path / "tokenizer"

    def encode(name: str, **settings: Any) -> Path:
        config = EncodeConfig(corpus=(str(tmp_path / "text.txt"),), tokenizer=directory, **settings)
        run = open_run("tokenize.encode", config, out=tmp_path / name)
        run.finish(encoding.run(config, run))
        return tmp_path / name

    oracle = write_tokenizer(directory, spaces="removed")
    encode("before")
    oracle.add_tokens(["<gene>"])
    oracle.save_pretrained(directory)
    the, space, gene = oracle.convert_tokens_to_ids(["the", " ", "<gene>"])
    assert open_ids(encode("bin")).ids_T.tolist() == [the, gene]
    table = pq.read_table(encode("table", spaces="kept", format="parquet") / "ids.parquet")
    assert table["input_ids"].to_pylist() == [[the, space, gene]]
    with pytest.raises(UserError, match="has changed"):
        encode("before")

    # An added token whose ID does not fit in 16 bits.
    document = json.loads((directory / "tokenizer.json").read_bytes())
    document["model"]["vocab"]["<gene>"] = document["added_tokens"][-1]["id"] = 2**16
    (directory / "tokenizer.json").write_text(json.dumps(document))
    assert open_ids(encode("wide")).ids_T.tolist() == [the, 2**16]
