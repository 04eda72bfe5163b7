"""Cut words: lengths and differences against counting by hand and by a slow loop."""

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


class Cutter:
    """A tokenizer that cuts words as it is told."""

    def __init__(self, cuts: dict[str, str]) -> None:
        self.cuts = cuts

    def segment_all(self, words: tuple[str, ...]) -> list[list[str]]:
        return [self.cuts.get(word, word).split("|") for word in words]


def test_only_words_with_letters_count() -> None:
    found = select_frequent_words(WORDS, 3)
    assert found.words == ("the", "never", "ever")
    assert found.count_N.tolist() == [9, 5, 2]
    assert found.fraction == 16 / 18


def test_lengths_are_of_running_pieces() -> None:
    found = select_frequent_words(WORDS, 9)
    cuts = segment_words(Cutter({"never": "n|ever", "the": "t|h|e"}), found)  # type: ignore[arg-type]
    assert {k: int(n) for k, n in enumerate(cuts.tokens_L) if n} == {1: 5 + 3 * 9, 2: 2, 4: 5 + 2}


def test_the_commonest_words_that_differ_are_named() -> None:
    found = select_frequent_words(WORDS, 9)
    one = segment_words(Cutter({"never": "ne|ver", "ever": "e|v|e|r"}), found)  # type: ignore[arg-type]
    other = segment_words(Cutter({"never": "nev|er", "the": "the"}), found)  # type: ignore[arg-type]
    got = compute_disagreement(one, other, found, max_examples=1)
    assert [found.words[place] for place in got.top_indices] == ["never"]
    assert got.fraction == (5 + 2) / 18
    assert compute_disagreement(one, one, found, max_examples=2).top_indices == ()


@given(st.dictionaries(st.text("ab|", min_size=1, max_size=80), st.integers(1, 9), min_size=1))
def test_differences_are_those_of_sets(cuts: dict[str, int]) -> None:
    spelt = {"".join(cut.split("|")): "|".join(filter(None, cut.split("|"))) for cut in cuts}
    counts = {word: 1 + len(word) for word in spelt if word}
    found = select_frequent_words(counts, 100)
    if not found.words:
        return
    halves = {word: f"{word[:1]}|{word[1:]}" if word[1:] else word for word in spelt}
    first, second = (segment_words(Cutter(one), found) for one in (spelt, halves))  # type: ignore[arg-type]
    got = compute_disagreement(first, second, found, max_examples=100)
    differing = [
        word
        for word in found.words
        if get_boundaries(spelt[word].split("|")) != get_boundaries(halves[word].split("|"))
    ]
    assert [found.words[place] for place in got.top_indices] == differing
    assert got.fraction == sum(map(counts.get, differing)) / sum(map(counts.get, found.words))
    assert int(first.tokens_L @ np.arange(65)) == sum(len(w) * counts[w] for w in found.words)
