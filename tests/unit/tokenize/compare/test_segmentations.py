"""Tests of token length counts and pairwise segmentation disagreement."""

from __future__ import annotations

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from mlscale.tokenize.compare.segmentations import (
    compute_disagreement,
    segment_words,
    select_frequent_words,
)
from mlscale.tokenize.evaluation.boundaries import get_boundaries

WORDS = {"never": 5, "the": 9, "ever": 2, " ": 99, "...": 50, "x1": 2, "12": 7, "a" * 65: 3}


class FixedSegmenter:
    """Tokenizer stub with predefined segmentations."""

    def __init__(self, cuts: dict[str, str]) -> None:
        self.cuts = cuts

    def segment_all(self, words: tuple[str, ...]) -> list[list[str]]:
        return [self.cuts.get(word, word).split("|") for word in words]


def test_select_frequent_words_keeps_only_words_with_letters() -> None:
    frequent = select_frequent_words(WORDS, 3)
    assert frequent.words == ("the", "never", "ever")
    assert frequent.count_N.tolist() == [9, 5, 2]
    assert frequent.fraction == 16 / 18


def test_segment_words_weights_token_lengths_by_word_count() -> None:
    frequent = select_frequent_words(WORDS, 9)
    cuts = segment_words(FixedSegmenter({"never": "n|ever", "the": "t|h|e"}), frequent)  # type: ignore[arg-type]
    assert {k: int(n) for k, n in enumerate(cuts.tokens_L) if n} == {1: 5 + 3 * 9, 2: 2, 4: 5 + 2}


def test_compute_disagreement_lists_most_frequent_differing_words() -> None:
    frequent = select_frequent_words(WORDS, 9)
    first = segment_words(FixedSegmenter({"never": "ne|ver", "ever": "e|v|e|r"}), frequent)  # type: ignore[arg-type]
    second = segment_words(FixedSegmenter({"never": "nev|er", "the": "the"}), frequent)  # type: ignore[arg-type]
    disagreement = compute_disagreement(first, second, frequent, max_examples=1)
    assert [frequent.words[index] for index in disagreement.top_indices] == ["never"]
    assert disagreement.fraction == (5 + 2) / 18
    assert compute_disagreement(first, first, frequent, max_examples=2).top_indices == ()


@given(st.dictionaries(st.text("ab|", min_size=1, max_size=80), st.integers(1, 9), min_size=1))
def test_compute_disagreement_matches_boundary_set_comparison(cuts: dict[str, int]) -> None:
    segmented = {"".join(cut.split("|")): "|".join(filter(None, cut.split("|"))) for cut in cuts}
    counts = {word: 1 + len(word) for word in segmented if word}
    frequent = select_frequent_words(counts, 100)
    if not frequent.words:
        return
    halves = {word: f"{word[:1]}|{word[1:]}" if word[1:] else word for word in segmented}
    first, second = (
        segment_words(FixedSegmenter(mapping), frequent) for mapping in (segmented, halves)
    )  # type: ignore[arg-type]
    disagreement = compute_disagreement(first, second, frequent, max_examples=100)
    differing = [
        word
        for word in frequent.words
        if get_boundaries(segmented[word].split("|")) != get_boundaries(halves[word].split("|"))
    ]
    assert [frequent.words[index] for index in disagreement.top_indices] == differing
    assert disagreement.fraction == sum(map(counts.get, differing)) / sum(
        map(counts.get, frequent.words)
    )
    assert int(first.tokens_L @ np.arange(65)) == sum(len(w) * counts[w] for w in frequent.words)
