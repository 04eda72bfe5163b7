"""Tokenizers with FLOTA: whole texts are cut as its units are, and words as its words."""

import dataclasses
from itertools import product

from hypothesis import given
from hypothesis import strategies as st

from mlscale.tokenize.encoding.choose import coder_for
from mlscale.tokenize.encoding.cutting import START
from mlscale.tokenize.encoding.flota import make_flota_tokenizer, make_flota_tokenizers
from mlscale.tokenize.evaluation.metrics import compute_tokenizer_metrics
from mlscale.tokenize.tokenizer.loading import tokenizer_from
from mlscale.tokenize.tokenizer.tokenizer import Stream, Tokenizer
from mlscale.tokenize.tokenizer.variants import Variant
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import Words

TEXT = "unkind, the kindest; an unkindness\tof the kin\n  e\u0301t\u00e9 x\u2581y\n" * 3


def trained(model: str, spaces: str, *, byte_level: bool = False) -> Tokenizer:
    words = Words("nfc")
    words.add(TEXT)
    variant = Variant(model=model, spaces=spaces, byte_level=byte_level, normalise="nfc")  # type: ignore[arg-type]
    return tokenizer_from(variant, train_vocabulary(variant, words, 560 if byte_level else 75))


TOKENIZERS = [
    trained(model, spaces, byte_level=byte_level)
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
def test_texts_have_the_ids_that_encoding_in_bulk_gives(
    tokenizer: Tokenizer, stream: Stream, text: str, max_pieces: int
) -> None:
    coded = coder_for(tokenizer, stream, max_pieces=max_pieces).code(START + text.encode())
    found = make_flota_tokenizer(tokenizer, max_pieces).encode(text, stream=stream)
    assert found.ids_T.tolist() == coded.ids().tolist()
    assert found.start_T.tolist() == coded.word_starts().tolist()


def test_words_and_lengths_by_hand() -> None:
    tokenizer = make_flota_tokenizer(trained("bpe", "prime"), 1)
    assert tokenizer.name == "bpe-prime+flota1"
    longest = max((piece for piece in tokenizer.vocabulary if piece in "unkindest"), key=len)
    before, after = "unkindest".split(longest)
    assert tokenizer.segment("unkindest") == [one for one in (before, longest, after) if one]
    measured = compute_tokenizer_metrics(
        tokenizer, "unkindest the  unkindest", [], stream="removed"
    )
    assert measured.num_tokens == measured.num_words == 3
    assert (
        compute_tokenizer_metrics(
            tokenizer, "unkindest the  unkindest", [], stream="kept"
        ).num_tokens
        == 6
    )


def test_others_are_left_out_and_named() -> None:
    ours = trained("bpe", "prime")
    other = dataclasses.replace(ours, name="other", spaces="unknown")
    notes: list[str] = []
    assert [one.name for one in make_flota_tokenizers([ours, other], 4, notes.append)] == [
        "bpe-prime+flota4"
    ]
    assert notes == ["other may split text in other places than FLOTA needs"]
    assert make_flota_tokenizers([ours], None, notes.append) == []
