"""Tests of round-tripping and space handling in the nine tokenizer variants."""

from functools import cache
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.tokenize.tokenizer.loading import build_tokenizer
from mlscale.tokenize.tokenizer.splitting import WORD_START_MARKER
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import WordCounts, compute_character_coverage

LETTERS = "abcdehinortu\u00e9\u4e2d"
KNOWN = LETTERS + " \n\t.,-"
TEXT = (
    f"{' '.join(LETTERS)} . , -\n"
    "the bandit in the rein, the tenth dune - the other hound\n"
    "unhinted bread, the trend and the neat date; either read there or in reunion\n"
) * 3
MODELS = ("bpe", "wordpiece", "unigram")
LOSSLESS = [
    (model, spaces)
    for model, spaces in product(MODELS, ("default", "prime"))
    if (model, spaces) != ("wordpiece", "default")
]


@cache
def train_tokenizer(model: str, spaces: str, *, byte_level: bool = False) -> Tokenizer:
    words = WordCounts()
    words.add(TEXT)
    variant = TokenizerVariant(model=model, spaces=spaces, byte_level=byte_level)  # type: ignore[arg-type]
    return build_tokenizer(variant, train_vocabulary(variant, words, 560 if byte_level else 70))


def round_trip(tokenizer: Tokenizer, text: str) -> str:
    ids = tokenizer.backend.encode(text, add_special_tokens=False).ids
    return str(tokenizer.backend.decode(ids))


@pytest.mark.parametrize(("model", "spaces"), LOSSLESS)
@given(text=st.text(st.characters(exclude_categories=["Cs"])) | st.text(st.sampled_from(KNOWN)))
def test_byte_level_variants_round_trip_any_text(model: str, spaces: str, text: str) -> None:
    tokenizer = train_tokenizer(model, spaces, byte_level=True)
    assert round_trip(tokenizer, text) == text
    assert tokenizer.unk_id not in tokenizer.encode(text).ids_T


@pytest.mark.parametrize(("model", "spaces"), LOSSLESS)
@given(text=st.text(st.sampled_from(KNOWN)))
def test_lossless_variants_round_trip_known_characters(model: str, spaces: str, text: str) -> None:
    assert round_trip(train_tokenizer(model, spaces), text) == text


@pytest.mark.parametrize(("model", "spaces"), [*LOSSLESS, ("wordpiece", "default")])
@pytest.mark.parametrize("special", SPECIAL_TOKENS)
def test_special_tokens_in_text_are_encoded_as_plain_text(
    model: str, spaces: str, special: str
) -> None:
    tokenizer = train_tokenizer(model, spaces, byte_level=True)
    ids = set(tokenizer.encode(f"the {special} and").ids_T.tolist())
    assert not ids & tokenizer.special_ids


@pytest.mark.parametrize("model", MODELS)
@given(text=st.text(st.sampled_from(KNOWN + "x")))
def test_spaces_removed_variant_equals_prime_variant_without_space_tokens(
    model: str, text: str
) -> None:
    prime, removed = train_tokenizer(model, "prime"), train_tokenizer(model, "removed")
    assert prime.vocabulary == removed.vocabulary
    pieces = [piece for piece in prime.vocabulary if piece not in SPECIAL_TOKENS]
    assert all(piece.isspace() == any(char.isspace() for char in piece) for piece in pieces)
    assert WORD_START_MARKER not in "".join(pieces)
    without = prime.encode(text, stream="removed").ids_T.tolist()
    assert without == removed.encode(text).ids_T.tolist()
    bare = [token_id for token_id in prime.encode(text).ids_T if token_id not in prime.space_ids]
    assert without == bare
    alone = [prime.encode(chunk).ids_T.tolist() for chunk in text.split()]
    assert without == [token_id for chunk in alone for token_id in chunk]


@pytest.mark.parametrize("model", MODELS)
def test_default_variants_use_expected_boundary_markers(model: str) -> None:
    tokenizer = train_tokenizer(model, "default")
    tokens = tokenizer.backend.encode("the xthe").tokens
    assert tokenizer.marker == ("##" if model == "wordpiece" else WORD_START_MARKER)
    assert tokens[0] == ("the" if model == "wordpiece" else f"{WORD_START_MARKER}the")


def test_byte_level_wordpiece_decodes_whole_characters_after_space() -> None:
    marked = train_tokenizer("wordpiece", "default", byte_level=True)
    assert (
        round_trip(marked, "\u4f60\u597d \u4e16\u754c \u00e9") == "\u4f60\u597d \u4e16\u754c \u00e9"
    )


@pytest.mark.parametrize("spaces", ["default", "prime"])
@pytest.mark.parametrize("model", MODELS)
def test_vocabulary_includes_ascii_missing_from_corpus(model: str, spaces: str) -> None:
    words = WordCounts()
    words.add("words and words")
    variant = TokenizerVariant(model=model, spaces=spaces)  # type: ignore[arg-type]
    vocabulary = train_vocabulary(variant, words, 300, compute_character_coverage(words, 0.9))
    tokenizer = build_tokenizer(variant, vocabulary)
    assert tokenizer.unk_id not in tokenizer.encode("Zebra_x {Q} #").ids_T
