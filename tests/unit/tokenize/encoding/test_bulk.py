"""Tests that bulk encoding gives the same IDs and word flags as encoding each text whole."""

from functools import cache

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from matrix import nightly, pairwise

from mlscale.tokenize.encoding.selection import WholeTextEncoder, make_bulk_encoder
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.tokenizer.loading import build_tokenizer
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant, UnicodeNormalization
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import WordCounts

MODELS = ("bpe", "wordpiece", "unigram")
SPACES = ("default", "prime", "removed")
STREAMS = ("kept", "removed")
LETTERS = "abcdehinortu\u00e9\u4e2d"
TEXT = (
    f"{' '.join(LETTERS)} . , -\n"
    "the bandit in the rein, the tenth dune - the other hound\n"
    "unhinted bread, the trend and the neat date; either read there or in reunion\n"
) * 3
WHITESPACE_CHARS = " \t\n\x0b\x1c\x85\xa0\u2003\u3000"
EDGE_CASE_CHARS = (
    "\u200c\u200d\ufe0f\xad\0\u2581\u0301\u203f\u0e33\u00b2\U0001f600\U00020000#_[UNK]"
)
TEXTS = st.lists(
    st.text(st.characters(exclude_categories=["Cs"]), min_size=1)
    | st.text(
        st.sampled_from(f"{LETTERS}{LETTERS}{WHITESPACE_CHARS}{EDGE_CASE_CHARS}   .,-"), min_size=1
    ),
    min_size=1,
)


@cache
def train_tokenizer(
    model: str, spaces: str, *, byte_level: bool = False, normalize: UnicodeNormalization = "none"
) -> Tokenizer:
    words = WordCounts()
    words.add(TEXT)
    variant = TokenizerVariant(
        model=model,  # type: ignore[arg-type]
        spaces=spaces,  # type: ignore[arg-type]
        byte_level=byte_level,
        normalize=normalize,
    )
    return build_tokenizer(variant, train_vocabulary(variant, words, 560 if byte_level else 70))


def assert_matches_whole_text_encoding(tokenizer: Tokenizer, texts: list[str]) -> None:
    data = b"".join(TEXT_START_BYTE + text.encode() for text in texts)
    for stream in STREAMS:
        token_codes = make_bulk_encoder(tokenizer, stream).encode_bytes(data)
        whole = tokenizer.encode_batch(texts, stream=stream)
        assert token_codes.ids().tolist() == [value for text in whole for value in text.ids_T]
        assert token_codes.word_starts().tolist() == [
            value for text in whole for value in text.start_T
        ]
        assert token_codes.in_word_mask().tolist() == [
            value >= 0 for text in whole for value in text.word_T
        ]
        assert (
            token_codes.starts_S.tolist()
            == np.cumsum([0, *(len(t.ids_T) for t in whole)])[:-1].tolist()
        )
        if stream == "kept" and tokenizer.spaces != "removed":
            encodings = tokenizer.backend.encode_batch(texts, add_special_tokens=False)
            assert token_codes.ids().tolist() == [token for text in encodings for token in text.ids]


@pytest.mark.parametrize(("model", "spaces", "byte_level"), pairwise(MODELS, SPACES, [False, True]))
@given(texts=TEXTS)
def test_bulk_encoder_matches_whole_text_encoding(
    model: str, spaces: str, byte_level: bool, texts: list[str]
) -> None:
    assert_matches_whole_text_encoding(train_tokenizer(model, spaces, byte_level=byte_level), texts)


@pytest.mark.parametrize(("spaces", "normalize"), pairwise(SPACES, ["nfc", "nfkc"]))
@given(texts=TEXTS)
def test_bulk_encoder_matches_tokenizer_with_unicode_normalization(
    spaces: str, normalize: UnicodeNormalization, texts: list[str]
) -> None:
    assert_matches_whole_text_encoding(train_tokenizer("bpe", spaces, normalize=normalize), texts)


def test_bulk_encoder_handles_table_growth_and_long_units() -> None:
    """Use more units than the initial table capacity, with lengths around the key size."""
    text = " ".join(f"{number:x}" * (1 + number % 7) for number in range(17_000))
    tokenizer = train_tokenizer("wordpiece", "prime")
    token_codes = make_bulk_encoder(tokenizer, "kept").encode_bytes(TEXT_START_BYTE + text.encode())
    assert token_codes.ids().tolist() == tokenizer.backend.encode(text).ids


@pytest.mark.parametrize("spaces", ["default", "prime", nightly("removed")])
def test_bulk_encoder_matches_tokenizer_with_vectorized_viterbi(spaces: str) -> None:
    rng, letters = np.random.default_rng(0), [*LETTERS * 6, *"z_.,", "the"]
    words = ["".join(rng.choice(letters, rng.integers(1, 30))) for _ in range(4_000)]
    assert_matches_whole_text_encoding(train_tokenizer("unigram", spaces), [" ".join(words)])


def test_bulk_encoder_continues_text_across_calls() -> None:
    bulk_encoder = make_bulk_encoder(train_tokenizer("bpe", "default"), "kept")
    whole = bulk_encoder.encode_bytes(
        TEXT_START_BYTE + b"the rein\nthere" + TEXT_START_BYTE + b"dune"
    )
    parts = [
        bulk_encoder.encode_bytes(TEXT_START_BYTE + b"the rein"),
        bulk_encoder.encode_bytes(b"\nthere" + TEXT_START_BYTE + b"dune"),
    ]
    assert whole.ids().tolist() == [token_id for part in parts for token_id in part.ids().tolist()]
    assert whole.starts_S.tolist() == [0, len(parts[0].codes_T) + parts[1].starts_S[0]]


def test_bulk_encoder_output_is_unchanged_after_cache_reset(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bulk_encoder = make_bulk_encoder(train_tokenizer("unigram", "prime"), "kept")
    first = bulk_encoder.encode_bytes(TEXT_START_BYTE + b"the bandit in the rein").ids().tolist()
    monkeypatch.setattr("mlscale.tokenize.encoding.bulk.MAX_CACHED_UNITS", 10)
    bulk_encoder.encode_bytes(TEXT_START_BYTE + b"another")
    assert (
        bulk_encoder.encode_bytes(TEXT_START_BYTE + b"the bandit in the rein").ids().tolist()
        == first
    )


def test_whole_text_encoder_matches_cached_encoder() -> None:
    tokenizer = train_tokenizer("unigram", "default")
    data = TEXT_START_BYTE + b"the rein, there" + TEXT_START_BYTE + b"dune"
    by_units, by_texts = (
        kind(tokenizer, "kept").encode_bytes(data) for kind in (make_bulk_encoder, WholeTextEncoder)
    )
    assert by_texts.codes_T.tolist() == by_units.codes_T.tolist()
    assert by_texts.starts_S.tolist() == by_units.starts_S.tolist()
