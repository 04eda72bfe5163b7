"""Tests of FLOTA segmentation against a direct implementation of its definition."""

import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import Tokenizer as Backend
from tokenizers import models, normalizers, pre_tokenizers

from mlscale.core.errors import UserError
from mlscale.tokenize.encoding.flota import Flota, make_flota_tokenizer
from mlscale.tokenize.encoding.selection import make_bulk_encoder
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.tokenizer.loading import build_tokenizer
from mlscale.tokenize.tokenizer.third_party import wrap_third_party_backend
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS, Vocabulary


def make_tokenizer(*pieces: str, spaces: str = "prime") -> Tokenizer:
    vocabulary = Vocabulary(model="wordpiece", pieces=(*SPECIAL_TOKENS, " ", *pieces))
    return build_tokenizer(TokenizerVariant(model="wordpiece", spaces=spaces), vocabulary)  # type: ignore[arg-type]


def flota_tokens(
    tokenizer: Tokenizer, word: str, max_pieces: int, *, marked: bool = True
) -> list[str]:
    by_id = {token_id: piece for piece, token_id in tokenizer.vocabulary.items()}
    pieces = Flota(tokenizer, max_pieces).pieces(word, marked=marked)
    return [by_id[piece.number] for piece in pieces]


def test_flota_keeps_longest_subwords_and_drops_rest() -> None:
    tokenizer = make_tokenizer("un", "desir", "able", "und", "es", "ira", "d", "e")
    assert flota_tokens(tokenizer, "undesirable", 1) == ["desir"]
    assert flota_tokens(tokenizer, "undesirable", 2) == ["desir", "able"]
    assert flota_tokens(tokenizer, "undesirable", 3) == ["un", "desir", "able"]
    assert flota_tokens(tokenizer, "xdey", 4) == ["d", "e"]
    assert Flota(tokenizer, 2).segment_all(["undesirable", "xy"]) == [
        ["un", "desir", "able"],
        ["xy"],
    ]


def test_flota_prefers_position_appropriate_marker_form() -> None:
    tokenizer = make_tokenizer("in", "##in", "##to", "##x", "ab", spaces="default")
    assert flota_tokens(tokenizer, "into", 4) == ["in", "##to"]
    assert flota_tokens(tokenizer, "into", 4, marked=False) == ["in", "##to"]  # e.g. after a comma
    assert flota_tokens(tokenizer, "xab", 4) == ["##x", "ab"]


def reference_flota(vocabulary: set[str], word: str, max_pieces: int) -> list[str]:
    """Repeatedly take the longest remaining subword and mask it out."""
    left: list[str | None] = list(word)
    selected = {}
    for _ in range(max_pieces):
        parts = [
            (-length, begin)
            for length in range(1, len(word) + 1)
            for begin in range(len(word) - length + 1)
            if None not in left[begin : begin + length]
            and word[begin : begin + length] in vocabulary
        ]
        if not parts:
            break
        length, begin = min(parts)
        selected[begin] = word[begin : begin - length]
        left[begin : begin - length] = [None] * -length
    return [selected[begin] for begin in sorted(selected)]


PARTS = st.text("abc", min_size=1, max_size=4)


@given(
    pieces=st.sets(PARTS, min_size=1),
    word=st.text("abc", max_size=12),
    max_pieces=st.integers(1, 5),
)
def test_flota_matches_reference_for_any_vocabulary(
    pieces: set[str], word: str, max_pieces: int
) -> None:
    assert flota_tokens(make_tokenizer(*sorted(pieces)), word, max_pieces) == reference_flota(
        pieces, word, max_pieces
    )


def test_flota_bulk_encoder_keeps_space_tokens() -> None:
    tokenizer = make_tokenizer("un", "desir", "able", ",")
    token_codes = make_bulk_encoder(tokenizer, "kept", max_pieces=2).encode_bytes(
        TEXT_START_BYTE + "undesirable,  é un".encode()
    )
    by_id = {number: piece for piece, number in tokenizer.vocabulary.items()}
    tokens = [by_id[number] for number in token_codes.ids().tolist()]
    assert tokens == ["desir", "able", ",", " ", " ", "[UNK]", " ", "un"]
    assert token_codes.word_starts().tolist() == [
        True,
        False,
        True,
        False,
        False,
        True,
        False,
        True,
    ]
    assert token_codes.in_word_mask().tolist() == [
        True,
        True,
        True,
        False,
        False,
        True,
        False,
        True,
    ]


@pytest.mark.parametrize(
    ("family", "expected"),
    [
        ("cased", "desirable ##ness , , un desirable [UNK] [MASK]"),
        ("uncased", "un desirable , , un desirable [UNK] [MASK]"),
        ("gpt2", "\u0120desirable ness , , \u0120un \u0120desirable [MASK]"),
    ],
)
def test_flota_encodes_third_party_vocabularies(family: str, expected: str) -> None:
    if family == "gpt2":
        pieces = ["un", "\u0120un", "\u0120desirable", "ness", ",", ",,"]
        backend = Backend(models.BPE({piece: index for index, piece in enumerate(pieces)}, []))
        backend.pre_tokenizer = pre_tokenizers.ByteLevel()
    else:
        ending = "##ness" if family == "cased" else "##ss"
        pieces = ["[UNK]", "un", "##un", "desirable", ending, ",", ",,"]
        backend = Backend(models.WordPiece({piece: index for index, piece in enumerate(pieces)}))
        backend.normalizer = normalizers.BertNormalizer(lowercase=family == "uncased")
        backend.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    backend.add_special_tokens(["[MASK]"])
    tokenizer = wrap_third_party_backend(backend, path=None)
    text = "Undesirableness,,undesirable \t xyz [MASK]"
    encoder = make_bulk_encoder(tokenizer, "kept", max_pieces=2)
    ids = encoder.encode_bytes(TEXT_START_BYTE + text.encode()).ids().tolist()
    assert list(map(tokenizer.id_to_token, ids)) == expected.split()
    flota = make_flota_tokenizer(tokenizer, 2)
    assert flota.encode(text).ids == ids
    assert flota.segment("Undesirableness") == ["Un", "desirable", "ness"]


def test_flota_bulk_encoder_rejects_third_party_tokenizer_without_markers() -> None:
    other = dataclasses.replace(make_tokenizer("a"), name="other", spaces="unknown")
    with pytest.raises(UserError, match="FLOTA does not support other"):
        make_bulk_encoder(other, "kept", max_pieces=2)
