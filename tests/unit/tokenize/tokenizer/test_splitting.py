"""Tests of word boundaries at joiners and other format characters, in each pattern version."""

import functools
import json
import random
import sys

import numpy as np
import pytest
from tokenizers import Tokenizer as Backend

from mlscale.core.runs.opening import open_run
from mlscale.tokenize.encoding.bulk import CachedBulkEncoder
from mlscale.tokenize.encoding.selection import WholeTextEncoder, make_bulk_encoder
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.splitting import split_chunk
from mlscale.tokenize.train import run as training
from mlscale.tokenize.train import word_splitting
from mlscale.tokenize.train.config import TrainConfig

PERSIAN, SINHALA = "\u0645\u06cc\u200c\u0631\u0648\u0645", "\u0dc1\u0dca\u200d\u0dbb\u0dd3"
HEART_ON_FIRE = "\u2764\ufe0f\u200d\U0001f525"


@pytest.mark.parametrize(
    "runs",
    [
        [PERSIAN, "."],
        [SINHALA],
        ["\u0915\u094d\u200d\u0937"],  # Hindi
        ["\u182c\u1820\u1837\u180e\u1820"],  # Mongolian
        ["co\xadop\u2060erate\u200f", "!"],
        ["a", HEART_ON_FIRE, "b"],
        ["\U0001f468\u200d\U0001f469\u200d\U0001f467"],
        ["a", "\u200b", "b"],
        ["\u200c", "a"],
    ],
)
def test_split_chunk_follows_unicode_word_boundaries(runs):
    assert split_chunk("".join(runs)) == runs


def test_split_chunk_version_1_ends_words_at_joiners():
    assert split_chunk(PERSIAN, 1) == [PERSIAN[:2], "\u200c", PERSIAN[3:]]
    assert split_chunk(HEART_ON_FIRE, 1) == ["\u2764", "\ufe0f", "\u200d\U0001f525"]


@pytest.mark.parametrize(("version", "num_tokens"), [(1, 6), (2, 2)])
def test_stored_tokenizer_keeps_its_version_and_word_cache(
    version, num_tokens, tmp_path, monkeypatch
):
    (tmp_path / "text.txt").write_text(f"{PERSIAN} {SINHALA}\n" * 5, encoding="utf-8")
    config = TrainConfig(
        corpus=(str(tmp_path / "text.txt"),), spaces=("default", "removed"), vocab_size=200
    )

    variant = functools.partial(training.TokenizerVariant, pre_tokenization=version)
    monkeypatch.setattr(training, "TokenizerVariant", variant)
    monkeypatch.setattr(word_splitting, "split_chunk", lambda chunk: split_chunk(chunk, version))
    monkeypatch.setattr(
        word_splitting, "_get_flag_table", lambda: np.zeros(sys.maxunicode + 1, np.uint8)
    )
    run = open_run("tokenize.train", config, out=tmp_path / "run")
    run.finish(training.run(config, run))
    if version == 1:  # such files have no version
        for file in tmp_path.glob("run/*/mlscale_*.json"):
            document = json.loads(file.read_text())
            del document["pre_tokenization"]
            file.write_text(json.dumps(document))

    rng, chars = random.Random(0), [*PERSIAN, *HEART_ON_FIRE, *"a. \t\u200c\u0301"]
    data = b"".join(TEXT_START_BYTE + "".join(rng.choices(chars, k=6)).encode() for _ in range(200))
    for name in ("bpe-default", "bpe-removed"):
        saved = Backend.from_file(str(tmp_path / "run" / name / "tokenizer.json"))
        assert len(saved.encode(f"{PERSIAN} {SINHALA}", add_special_tokens=False)) == num_tokens
        tokenizer = load_tokenizer(tmp_path / "run" / name)
        encoder = make_bulk_encoder(tokenizer, "kept")
        assert isinstance(encoder, CachedBulkEncoder)
        assert not tokenizer.is_edited
        expected = WholeTextEncoder(tokenizer, "kept").encode_bytes(data)
        assert encoder.encode_bytes(data).codes_T.tolist() == expected.codes_T.tolist()
