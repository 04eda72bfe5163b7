"""Words as their few longest pieces, against the definition carried out step by step."""

import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.errors import UserError
from mlscale.tokenize.encoding.choose import coder_for
from mlscale.tokenize.encoding.cutting import START
from mlscale.tokenize.encoding.flota import Flota
from mlscale.tokenize.tokenizer.loading import tokenizer_from
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer
from mlscale.tokenize.tokenizer.variants import Variant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS, Vocabulary


def made(*pieces: str, spaces: str = "prime") -> Tokenizer:
    vocabulary = Vocabulary(model="wordpiece", pieces=(*SPECIAL_TOKENS, " ", *pieces))
    return tokenizer_from(Variant(model="wordpiece", spaces=spaces), vocabulary)  # type: ignore[arg-type]


def cut(tokenizer: Tokenizer, word: str, max_pieces: int, *, marked: bool = True) -> list[str]:
    by_id = {number: piece for piece, number in tokenizer.vocabulary.items()}
    found = Flota(tokenizer, max_pieces).pieces(word, marked=marked)
    return [by_id[piece.number] for piece in found]


def test_the_longest_first_and_the_rest_dropped() -> None:
    tokenizer = made("un", "desir", "able", "und", "es", "ira", "d", "e")
    assert cut(tokenizer, "undesirable", 1) == ["desir"]
    assert cut(tokenizer, "undesirable", 2) == ["desir", "able"]
    assert cut(tokenizer, "undesirable", 3) == ["un", "desir", "able"]
    assert cut(tokenizer, "xdey", 4) == ["d", "e"]
    assert Flota(tokenizer, 2).segment_all(["undesirable", "xy"]) == [
        ["un", "desir", "able"],
        ["xy"],
    ]


def test_marked_forms_where_they_fit_and_else_the_other() -> None:
    tokenizer = made("in", "##in", "##to", "##x", "ab", spaces="default")
    assert cut(tokenizer, "into", 4) == ["in", "##to"]
    assert cut(tokenizer, "into", 4, marked=False) == ["in", "##to"]  # as behind a comma
    assert cut(tokenizer, "xab", 4) == ["##x", "ab"]


def by_definition(vocabulary: set[str], word: str, max_pieces: int) -> list[str]:
    """Take the longest piece, put a hole where it was, and begin again."""
    left: list[str | None] = list(word)
    found = {}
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
        found[begin] = word[begin : begin - length]
        left[begin : begin - length] = [None] * -length
    return [found[begin] for begin in sorted(found)]


PARTS = st.text("abc", min_size=1, max_size=4)


@given(pieces=st.sets(PARTS, min_size=1), word=st.text("abc", max_size=12), most=st.integers(1, 5))
def test_any_vocabulary(pieces: set[str], word: str, most: int) -> None:
    assert cut(made(*sorted(pieces)), word, most) == by_definition(pieces, word, most)


def test_texts_are_encoded_with_their_spaces() -> None:
    tokenizer = made("un", "desir", "able", ",")
    coded = coder_for(tokenizer, "kept", max_pieces=2).code(START + "undesirable,  é un".encode())
    by_id = {number: piece for piece, number in tokenizer.vocabulary.items()}
    tokens = [by_id[number] for number in coded.ids().tolist()]
    assert tokens == ["desir", "able", ",", " ", " ", "[UNK]", " ", "un"]
    assert coded.word_starts().tolist() == [True, False, True, False, False, True, False, True]
    assert coded.in_word_mask().tolist() == [True, True, True, False, False, True, False, True]


def test_others_are_refused() -> None:
    other = dataclasses.replace(made("a"), name="other", spaces="unknown")
    with pytest.raises(UserError, match="other may split text in other places"):
        coder_for(other, "kept", max_pieces=2)
