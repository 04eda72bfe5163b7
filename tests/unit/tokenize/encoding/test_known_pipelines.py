"""The encoders of known third-party pipelines, compared with encoding each text whole."""

import json
import random
from functools import cache
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
from tokenizers import AddedToken, Regex, models, normalizers, pre_tokenizers, trainers
from tokenizers import Tokenizer as Backend

from mlscale.tokenize.encoding.chunk_encoder import find_chunk_split_point
from mlscale.tokenize.encoding.config import EncodeConfig
from mlscale.tokenize.encoding.gigatoken_encoder import GigatokenEncoder
from mlscale.tokenize.encoding.pre_token_encoder import PreTokenEncoder
from mlscale.tokenize.encoding.selection import WholeTextEncoder, make_bulk_encoder
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.encoding.worker import _ShardEncoder
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.pipelines import LLAMA3_PATTERN, QWEN2_PATTERN, identify_pipeline
from mlscale.tokenize.tokenizer.third_party import wrap_third_party_backend

FRAGMENTS = (
    *"aeths''   12.,=_\t\n\r\x0b\x1c\x7f\0\x85\xa0\u2003\u3000\u0301\u0338\u200d\xe9\xb2\u03a3",
    *"\u0130\u044f\u4e2d\u2581\uffff\U0001f600\U0001fae9\U00016d43",
    *("'ll", "'S", " " * 20, "\r\n", "\n\n", "1234567", " the", "The", "e1", "a e", "ab" * 60),
    *("\u3002", "\u4e2d\u3002", "\u304b\uff0c", "\u3099"),
    *("<s>", "</s>", "<r>", "[MASK]", "<mask>", "<|endoftext|>"),
)
PIPELINES = ("gpt2", "gpt2-digits", "llama3", "qwen2", "bert")


def make_texts(num_texts):
    rng = random.Random(0)
    return ["".join(rng.choices(FRAGMENTS, k=rng.randint(1, 12))) for _ in range(num_texts)]


def join(texts):
    return b"".join(TEXT_START_BYTE + text.encode() for text in texts)


@cache
def train_tokenizer(pipeline):
    """Train BPE without pre-tokenization, so that a wrong split point changes the tokens."""
    if pipeline == "bert":
        backend = Backend(models.WordPiece(unk_token="<unk>"))
        backend.normalizer = normalizers.BertNormalizer()
        backend.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
        trainer = trainers.WordPieceTrainer(vocab_size=150, special_tokens=["<unk>"])
    else:
        backend = Backend(models.BPE())
        backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
        alphabet = pre_tokenizers.ByteLevel.alphabet()
        trainer = trainers.BpeTrainer(vocab_size=500, initial_alphabet=alphabet)
    backend.train_from_iterator(make_texts(200), trainer)
    if pattern := {"llama3": LLAMA3_PATTERN, "qwen2": QWEN2_PATTERN}.get(pipeline):
        split = pre_tokenizers.Split(Regex(pattern), "isolated")
        backend.pre_tokenizer = pre_tokenizers.Sequence([split, backend.pre_tokenizer])
    elif pipeline != "bert":
        digits = [pre_tokenizers.Digits(True)] if pipeline == "gpt2-digits" else []
        byte_level = pre_tokenizers.ByteLevel(add_prefix_space=False)
        backend.pre_tokenizer = pre_tokenizers.Sequence([*digits, byte_level])
    if pipeline == "qwen2":
        backend.normalizer = normalizers.NFC()
    backend.add_special_tokens(["<s>", AddedToken("<r>", lstrip=True, rstrip=True)])
    backend.add_tokens([AddedToken("a e", normalized=False)])
    backend.add_tokens([AddedToken("the", normalized=False, single_word=True)])
    return wrap_third_party_backend(backend, path=None)


def assert_same_tokens(encoder, tokenizer, texts, stream="kept"):
    actual = encoder.encode_bytes(join(texts))
    expected = WholeTextEncoder(tokenizer, stream).encode_bytes(join(texts))
    assert actual.starts_S.tolist() == expected.starts_S.tolist()
    assert actual.ids().tolist() == expected.ids().tolist()
    if not isinstance(encoder, GigatokenEncoder):
        assert actual.codes_T.tolist() == expected.codes_T.tolist()


def assert_continues_text(encoder, tokenizer):
    data = " ".join(make_texts(60)).encode()
    splits = [find_chunk_split_point(data[:end].decode(errors="ignore").encode(), tokenizer)
              for end in range(300, len(data), 300)]  # fmt: skip
    assert min(splits) > 0
    parts = [data[begin:end] for begin, end in pairwise([0, *sorted(set(splits)), len(data)])]
    parts[0] = TEXT_START_BYTE + parts[0]
    ids = np.concatenate([encoder.encode_bytes(part).ids() for part in parts])
    assert ids.tolist() == tokenizer.backend.encode(data.decode()).ids


@pytest.mark.parametrize("pipeline", PIPELINES)
def test_pre_token_encoder_matches_whole_text_encoding(pipeline):
    tokenizer = train_tokenizer(pipeline)
    assert identify_pipeline(tokenizer) == pipeline
    for stream, num_texts in (("removed", 50), ("kept", 500)):
        encoder = make_bulk_encoder(tokenizer, stream)
        assert isinstance(encoder._encoder, PreTokenEncoder)
        assert_same_tokens(encoder, tokenizer, make_texts(num_texts), stream)
    assert_continues_text(encoder, tokenizer)


@pytest.mark.parametrize(
    ("key", "change"),
    [
        ("model", {"dropout": 0.1}),
        ("normalizer", {"type": "Lowercase"}),
        (
            "pre_tokenizer",
            {"type": "ByteLevel", "add_prefix_space": True, "trim_offsets": True},
        ),
    ],
)
def test_identify_pipeline_rejects_modified_pipeline(key, change):
    spec = json.loads(train_tokenizer("gpt2").backend.to_str())
    spec[key] = {**spec[key], **change} if key == "model" else change
    backend = Backend.from_str(json.dumps(spec))
    assert identify_pipeline(wrap_third_party_backend(backend, path=None)) is None


@pytest.fixture
def wrong_zebra_tokens(monkeypatch):
    encode_words = PreTokenEncoder._encode_words

    def encode_wrongly(self, words):
        return encode_words(self, [word.replace("zebra", "z") for word in words])

    monkeypatch.setattr(PreTokenEncoder, "_encode_words", encode_wrongly)


@pytest.mark.usefixtures("wrong_zebra_tokens")
def test_make_bulk_encoder_rejects_encoder_that_differs_on_sample():
    tokenizer = train_tokenizer("gpt2")
    encoder = make_bulk_encoder(tokenizer, "kept", sample=join(["one zebra"]))
    assert_same_tokens(encoder, tokenizer, ["two zebras"])


@pytest.mark.usefixtures("wrong_zebra_tokens")
def test_shard_encoder_replaces_bulk_encoder_only_if_it_differs_on_later_shard():
    tokenizer, encoders = train_tokenizer("gpt2"), []
    shard_encoder = _ShardEncoder(
        EncodeConfig(corpus=("text.txt",), tokenizer=Path("tokenizer")), tokenizer, "kept", None
    )
    for text in ("one horse", "two horses", "one zebra"):
        codes = shard_encoder._select_encoder(join([text])).encode_bytes(join([text]))
        assert codes.ids().tolist() == tokenizer.backend.encode(text, add_special_tokens=False).ids
        encoders.append(shard_encoder._encoder)
    assert encoders[0] is encoders[1] is not encoders[2]


@pytest.mark.slow
@pytest.mark.parametrize("pipeline", PIPELINES)
def test_gigatoken_encoder_matches_whole_text_encoding(pipeline, monkeypatch):
    pytest.importorskip("gigatoken")
    monkeypatch.setattr("mlscale.tokenize.encoding.gigatoken_encoder.MAX_CACHE_BYTES", -1)
    tokenizer = train_tokenizer(pipeline)
    encoder = make_bulk_encoder(tokenizer, "kept", needs_words=False)
    assert isinstance(encoder, GigatokenEncoder) == (pipeline in ("gpt2", "llama3", "qwen2"))
    assert_same_tokens(encoder, tokenizer, make_texts(2000))
    assert_continues_text(encoder, tokenizer)


@pytest.mark.slow
def test_make_bulk_encoder_avoids_gigatoken_for_repeated_merges(tmp_path):
    pytest.importorskip("gigatoken")
    spec = json.loads(train_tokenizer("llama3").backend.to_str())
    spec["model"]["merges"].append(spec["model"]["merges"][-1])
    (tmp_path / "tokenizer.json").write_text(json.dumps(spec))
    encoder = make_bulk_encoder(load_tokenizer(tmp_path), "kept", needs_words=False)
    assert not isinstance(encoder, GigatokenEncoder)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "distilbert/distilgpt2",
        "FacebookAI/roberta-base",
        "google-bert/bert-base-uncased",
        "google-t5/t5-small",
    ],
)
def test_bulk_encoders_match_pretrained_tokenizer(name):
    tokenizer = load_tokenizer(name)
    # T5's normalizer deletes U+007F, which shifts the offsets after a special token.
    texts = ["a </s>\x7fb", *make_texts(2000)]
    expected = tokenizer.backend.encode_batch(texts, add_special_tokens=False)
    for needs_words in (True, False):
        encoder = make_bulk_encoder(tokenizer, "kept", needs_words=needs_words)
        assert not isinstance(encoder, WholeTextEncoder)
        codes = encoder.encode_bytes(join(texts))
        ids = [part.tolist() for part in np.split(codes.ids(), codes.starts_S[1:])]
        assert ids == [encoding.ids for encoding in expected]
