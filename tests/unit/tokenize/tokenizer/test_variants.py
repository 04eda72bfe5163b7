"""Text comes back exactly in every form that promises it, and both streams are one."""

from functools import cache
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.tokenize.tokenizer.loading import tokenizer_from
from mlscale.tokenize.tokenizer.splitting import WORD_START_MARKER
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer
from mlscale.tokenize.tokenizer.variants import Variant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import Words, alphabet_of_corpus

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
def trained(model: str, spaces: str, *, byte_level: bool = False) -> Tokenizer:
    words = Words()
    words.add(TEXT)
    variant = Variant(model=model, spaces=spaces, byte_level=byte_level)  # type: ignore[arg-type]
    return tokenizer_from(variant, train_vocabulary(variant, words, 560 if byte_level else 70))


def there_and_back(tokenizer: Tokenizer, text: str) -> str:
    ids = tokenizer.backend.encode(text, add_special_tokens=False).ids
    return str(tokenizer.backend.decode(ids))


@pytest.mark.parametrize(("model", "spaces"), LOSSLESS)
@given(text=st.text(st.characters(exclude_categories=["Cs"])) | st.text(st.sampled_from(KNOWN)))
def test_bytes_give_back_any_text(model: str, spaces: str, text: str) -> None:
    tokenizer = trained(model, spaces, byte_level=True)
    assert there_and_back(tokenizer, text) == text
    assert tokenizer.unk_id not in tokenizer.encode(text).ids_T


@pytest.mark.parametrize(("model", "spaces"), LOSSLESS)
@given(text=st.text(st.sampled_from(KNOWN)))
def test_known_characters_come_back(model: str, spaces: str, text: str) -> None:
    assert there_and_back(trained(model, spaces), text) == text


@pytest.mark.parametrize(("model", "spaces"), [*LOSSLESS, ("wordpiece", "default")])
@pytest.mark.parametrize("special", SPECIAL_TOKENS)
def test_special_tokens_in_text_are_text(model: str, spaces: str, special: str) -> None:
    tokenizer = trained(model, spaces, byte_level=True)
    ids = set(tokenizer.encode(f"the {special} and").ids_T.tolist())
    assert not ids & tokenizer.special_ids


@pytest.mark.parametrize("model", MODELS)
@given(text=st.text(st.sampled_from(KNOWN + "x")))
def test_both_streams_are_one_and_spaces_are_tokens_of_their_own(model: str, text: str) -> None:
    prime, removed = trained(model, "prime"), trained(model, "removed")
    assert prime.vocabulary == removed.vocabulary
    pieces = [piece for piece in prime.vocabulary if piece not in SPECIAL_TOKENS]
    assert all(piece.isspace() == any(one.isspace() for one in piece) for piece in pieces)
    assert WORD_START_MARKER not in "".join(pieces)
    without = prime.encode(text, stream="removed").ids_T.tolist()
    assert without == removed.encode(text).ids_T.tolist()
    bare = [number for number in prime.encode(text).ids_T if number not in prime.space_ids]
    assert without == bare
    alone = [prime.encode(chunk).ids_T.tolist() for chunk in text.split()]
    assert without == [number for chunk in alone for number in chunk]


@pytest.mark.parametrize("model", MODELS)
def test_marks_are_where_the_default_forms_have_them(model: str) -> None:
    tokenizer = trained(model, "default")
    tokens = tokenizer.backend.encode("the xthe").tokens
    assert tokenizer.marker == ("##" if model == "wordpiece" else WORD_START_MARKER)
    assert tokens[0] == ("the" if model == "wordpiece" else f"{WORD_START_MARKER}the")


def test_marked_bytes_decode_to_whole_characters_after_a_space() -> None:
    marked = trained("wordpiece", "default", byte_level=True)
    assert (
        there_and_back(marked, "\u4f60\u597d \u4e16\u754c \u00e9")
        == "\u4f60\u597d \u4e16\u754c \u00e9"
    )


@pytest.mark.parametrize("spaces", ["default", "prime"])
@pytest.mark.parametrize("model", MODELS)
def test_letters_of_ascii_that_the_corpus_lacks_are_known(model: str, spaces: str) -> None:
    words = Words()
    words.add("words and words")
    variant = Variant(model=model, spaces=spaces)  # type: ignore[arg-type]
    vocabulary = train_vocabulary(variant, words, 300, alphabet_of_corpus(words, 0.9))
    tokenizer = tokenizer_from(variant, vocabulary)
    assert tokenizer.unk_id not in tokenizer.encode("Zebra_x {Q} #").ids_T
