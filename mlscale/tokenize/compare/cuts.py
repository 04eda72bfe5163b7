"""How tokenizers cut the words of a corpus: how long pieces are, and where two cut differently.

Letters: N distinct words; T pieces of all words, one word after another; L lengths.
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from numpy.typing import NDArray

    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer
    from mlscale.tokenize.train.words import Words

LONGEST = 64
"""Letters: the boundaries of a word are the bits of one number."""
Row = dict[str, Any]
MOST_WORDS = 200_000
"""Distinct ones; in a text of 20 MB there are a third as many."""
MOST_DIFFERING = 25
"""Words named for each two tokenizers."""


class WordList(NamedTuple):
    """Words of a corpus, the commonest first.

    Args:
        words: Each once.
        count_N: (N,) how often each occurs.
        share: Of all running words, how many they are.
    """

    words: tuple[str, ...]
    count_N: NDArray[np.int64]
    share: float


class Cuts(NamedTuple):
    """Words as one tokenizer cuts them.

    Args:
        ends_N: (N,) the ends of pieces: bit k for one after k + 1 letters.
        tokens_L: (L,) running pieces of each length in letters, from 0 on.
    """

    ends_N: NDArray[np.uint64]
    tokens_L: NDArray[np.int64]


def commonest(counts: Mapping[str, int], most: int) -> WordList:
    """Return the commonest words: runs of letters, digits and underscores with a letter in them.

    Args:
        counts: Of words, punctuation and whitespace.
        most: How many words at most; ties go by the alphabet.
    """
    words = {
        word: count
        for word, count in counts.items()
        if len(word) <= LONGEST and any(map(str.isalpha, word))
    }
    kept = sorted(words, key=lambda word: (-words[word], word))[:most]
    count_N = np.array([words[word] for word in kept], np.int64)
    return WordList(tuple(kept), count_N, int(count_N.sum()) / max(1, sum(words.values())))


def cut(tokenizer: Tokenizer, found: WordList) -> Cuts:
    """Return how a tokenizer cuts words as they stand after a space."""
    pieces = tokenizer.segment_all(found.words)
    num_N = np.array([len(one) for one in pieces], np.int64)
    length_T = np.fromiter((len(piece) for one in pieces for piece in one), np.int64)
    word_T = np.repeat(np.arange(len(num_N)), num_N)
    end_T = np.cumsum(length_T)
    before_N = end_T[np.cumsum(num_N) - num_N] - length_T[np.cumsum(num_N) - num_N]
    bit_T = (end_T - before_N[word_T] - 1).astype(np.uint64)
    ends_N = np.zeros(len(num_N), np.uint64)
    np.bitwise_or.at(ends_N, word_T, np.uint64(1) << bit_T)
    running = np.bincount(length_T, weights=found.count_N[word_T], minlength=LONGEST + 1)
    return Cuts(ends_N, running.astype(np.int64))


class Difference(NamedTuple):
    """The share of running words that two cut differently, and places of the commonest of them."""

    share: float
    commonest: tuple[int, ...]


def difference(first: Cuts, second: Cuts, found: WordList, most: int) -> Difference:
    """Return how much two tokenizers differ, and the commonest words that they cut apart."""
    differs_N = first.ends_N != second.ends_N
    return Difference(
        share=float(found.count_N[differs_N].sum() / found.count_N.sum()),
        commonest=tuple(int(place) for place in np.flatnonzero(differs_N)[:most]),
    )


def word_tables(
    tokenizers: Sequence[Tokenizer], words: Words, chosen: Sequence[str]
) -> dict[str, Any]:
    """Return the tables.

    Returns:
        `lengths`: of each tokenizer how many running tokens have each length in letters, from 0.
        `words`: of each chosen word its cuts, parts joined by a bar.
        `differences`: of each two the share of running words cut differently, and which those are.
    """
    found = commonest(words.plain(), MOST_WORDS)
    cuts = {one.name: cut(one, found) for one in tokenizers}
    by_name = {one.name: one for one in tokenizers}
    differences = []
    for first, second in itertools.combinations(by_name, 2):
        got = difference(cuts[first], cuts[second], found, MOST_DIFFERING)
        differences.append(
            {
                "first": first,
                "second": second,
                "share": got.share,
                "words": [
                    {
                        "word": found.words[place],
                        "count": int(found.count_N[place]),
                        "first": joined(by_name[first], found.words[place]),
                        "second": joined(by_name[second], found.words[place]),
                    }
                    for place in got.commonest
                ],
            }
        )
    return {
        "lengths": [{"name": name, "tokens": one.tokens_L.tolist()} for name, one in cuts.items()],
        "words": [
            {"word": word, "cuts": {name: joined(one, word) for name, one in by_name.items()}}
            for word in chosen
        ],
        "differences": differences,
    }


def joined(tokenizer: Tokenizer, word: str) -> str:
    """Return a word with a bar between its pieces."""
    return "|".join(tokenizer.segment(word))
