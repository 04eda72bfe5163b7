"""Tests of token counts from distinct words against encoding every line."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import Tokenizer as Backend
from tokenizers import models

from mlscale.tokenize.evaluation.token_counts import TextCounts, count_tokens, split_nonempty_lines
from mlscale.tokenize.tokenizer.loading import build_tokenizer
from mlscale.tokenize.tokenizer.third_party import wrap_third_party_backend
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import WordCounts

if TYPE_CHECKING:
    from pathlib import Path

    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer, TokenStream

CORPUS = (
    "the cat that sat; the hat, thatch and cats.\n  an indented line\twith tabs  \né où là\n" * 3
)


def train_tokenizer(**kind: Any) -> Tokenizer:
    words = WordCounts()
    words.add(CORPUS)
    variant = TokenizerVariant(**kind)
    return build_tokenizer(
        variant, train_vocabulary(variant, words, 330 if variant.byte_level else 70)
    )


TOKENIZERS = {
    name: train_tokenizer(**kind)
    for name, kind in {
        "bpe": {"model": "bpe", "spaces": "default"},
        "bpe'": {"model": "bpe", "spaces": "prime"},
        "wordpiece": {"model": "wordpiece", "spaces": "default"},
        "unigram": {"model": "unigram", "spaces": "default"},
        "unigram'": {"model": "unigram", "spaces": "prime"},
        "bytes": {"model": "bpe", "spaces": "default", "byte_level": True},
    }.items()
}


def count_line_by_line(tokenizer: Tokenizer, text: str, stream: TokenStream) -> Counter[int]:
    return Counter(
        int(number)
        for encoded in tokenizer.encode_batch(split_nonempty_lines(text), stream=stream)
        for number in encoded.ids_T
    )


@pytest.mark.parametrize("name", TOKENIZERS)
@given(text=st.text(st.sampled_from("that  .,\t\nécsX\u3000"), max_size=60))
def test_count_tokens_matches_encoding_every_line(name: str, text: str) -> None:
    tokenizer = TOKENIZERS[name]
    tokens = count_tokens(tokenizer, TextCounts.from_text(text))
    for stream in ("kept", "removed"):
        ids_V = tokens.get_stream_counts(stream)
        assert Counter({n: int(ids_V[n]) for n in ids_V.nonzero()[0]}) == count_line_by_line(
            tokenizer, text, stream
        )
    assert not tokens.by_line


@pytest.mark.parametrize("name", TOKENIZERS)
def test_count_tokens_counts_single_token_words(name: str) -> None:
    tokenizer = TOKENIZERS[name]
    tokens = count_tokens(tokenizer, TextCounts.from_text("the cat, the cats Xyz\n  thecat là"))
    words = ["the", "cat", "the", "cats", "Xyz", "thecat", "là"]
    segmentations = tokenizer.segment_all(words)
    unknown = set() if tokenizer.byte_level else {"Xyz"}
    whole = [
        w
        for w, pieces in zip(words, segmentations, strict=True)
        if len(pieces) == 1 and w not in unknown
    ]
    assert tokens.num_letter_words == len(words)
    assert tokens.num_whole == len(whole) > 0


def test_char_split_into_byte_tokens_is_not_a_single_token_word() -> None:
    tokens = count_tokens(TOKENIZERS["bytes"], TextCounts.from_text("\u00df the"))
    assert tokens.removed_V.sum() == 3
    assert (tokens.num_letter_words, tokens.num_whole) == (2, 1)


def test_count_tokens_encodes_lines_when_tokens_span_words(tmp_path: Path) -> None:
    pieces = {piece: number for number, piece in enumerate(("t", "o", " ", "b", "e", "to", "to "))}
    backend = Backend(models.BPE(vocab=pieces, merges=[("t", "o"), ("to", " ")]))
    tokenizer = wrap_third_party_backend(backend, name="joined", path=tmp_path)
    tokens = count_tokens(tokenizer, TextCounts.from_text("to be to\nto to"))
    assert tokens.by_line
    assert tokens.kept_V.tolist() == [0, 0, 1, 1, 1, 2, 2]


def test_count_tokens_keeps_joiners_and_marks_with_the_run_before_them() -> None:
    text = "\u0645\u06cc\u200c\u0631\u0648\u0645 \u2764\ufe0f\u200d\U0001f525 cat"
    assert count_tokens(TOKENIZERS["bpe"], TextCounts.from_text(text)).num_letter_words == 2


def test_count_tokens_finds_added_token_with_a_space_outside_the_sample() -> None:
    tokenizer = train_tokenizer(model="bpe", spaces="prime")
    tokenizer.backend.add_tokens(["New York"])
    tokenizer.facts = {"model": "bpe"}
    counts = count_tokens(tokenizer, TextCounts.from_text("the cat\n" * 1_300 + "in New York\n"))
    assert counts.kept_V[tokenizer.vocabulary["New York"]] == 1
