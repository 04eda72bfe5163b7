"""Tests of FLOTA-wrapped tokenizers against bulk FLOTA encoding."""

import dataclasses
from itertools import product

from hypothesis import given
from hypothesis import strategies as st

from mlscale.tokenize.encoding.flota import make_flota_tokenizer, make_flota_tokenizers
from mlscale.tokenize.encoding.selection import make_bulk_encoder
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.evaluation.metrics import compute_tokenizer_metrics
from mlscale.tokenize.tokenizer.loading import build_tokenizer
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer, TokenStream
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import WordCounts

TEXT = "unkind, the kindest; an unkindness\tof the kin\n  e\u0301t\u00e9 x\u2581y\n" * 3


def train_tokenizer(model: str, spaces: str, *, byte_level: bool = False) -> Tokenizer:
    words = WordCounts("nfc")
    words.add(TEXT)
    variant = TokenizerVariant(model=model, spaces=spaces, byte_level=byte_level, normalize="nfc")  # type: ignore[arg-type]
    return build_tokenizer(variant, train_vocabulary(variant, words, 560 if byte_level else 75))


TOKENIZERS = [
    train_tokenizer(model, spaces, byte_level=byte_level)
    for model, spaces, byte_level in product(
        ["bpe", "wordpiece"], ["default", "prime", "removed"], [False, True]
    )
]


@given(
    tokenizer=st.sampled_from(TOKENIZERS),
    stream=st.sampled_from(["kept", "removed"]),
    text=st.text(st.sampled_from("unkidest\u00e9e\u0301\u2581x,;   \t\n"), min_size=1, max_size=30),
    max_pieces=st.integers(1, 3),
)
def test_flota_tokenizer_matches_bulk_encoder(
    tokenizer: Tokenizer, stream: TokenStream, text: str, max_pieces: int
) -> None:
    token_codes = make_bulk_encoder(tokenizer, stream, max_pieces=max_pieces).encode_bytes(
        TEXT_START_BYTE + text.encode()
    )
    encoded = make_flota_tokenizer(tokenizer, max_pieces).encode(text, stream=stream)
    assert encoded.ids_T.tolist() == token_codes.ids().tolist()
    assert encoded.start_T.tolist() == token_codes.word_starts().tolist()


def test_flota_tokenizer_segmentation_and_token_counts() -> None:
    tokenizer = make_flota_tokenizer(train_tokenizer("bpe", "prime"), 1)
    assert tokenizer.name == "bpe-prime+flota1"
    longest = max((piece for piece in tokenizer.vocabulary if piece in "unkindest"), key=len)
    before, after = "unkindest".split(longest)
    assert tokenizer.segment("unkindest") == [part for part in (before, longest, after) if part]
    metrics = compute_tokenizer_metrics(tokenizer, "unkindest the  unkindest", [], stream="removed")
    assert metrics.num_tokens == metrics.num_words == 3
    assert (
        compute_tokenizer_metrics(
            tokenizer, "unkindest the  unkindest", [], stream="kept"
        ).num_tokens
        == 6
    )


def test_make_flota_tokenizers_skips_third_party_with_note() -> None:
    supported = train_tokenizer("bpe", "prime")
    other = dataclasses.replace(supported, name="other", spaces="unknown")
    notes: list[str] = []
    assert [
        wrapped.name for wrapped in make_flota_tokenizers([supported, other], 4, notes.append)
    ] == ["bpe-prime+flota4"]
    (note,) = notes
    assert "skipping FLOTA for other" in note
    assert make_flota_tokenizers([supported], None, notes.append) == []
