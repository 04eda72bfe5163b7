"""Tokenizers' cuts of the words of a gold set: rates, their intervals, and differences.

Rates take sums over words, in arrays of any one shape, so that they work on one set of words and on
all resamples of it alike. What is out of nothing is NaN.

Shape letters: W words; K counts of a word, in the order of `COUNTS`; B resamples.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import accumulate
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from mlscale.tokenize.evaluation.bootstrap import NUM_RESAMPLES, interval, resampled_sums

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.tokenize.gold.base import GoldSet
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

Interval = tuple[float, float]
Resampled = dict[str, NDArray[np.float64]]
"""(B,) values of each rate."""
Sums: TypeAlias = NDArray[np.float64]
COUNTS = ("words", "found", "made_up", "missed", "exact", "scored", "score")
"""Of each word: 1; the boundaries found, made up and missed; whether it is cut as the gold set has
it; whether MorphScore takes it in, and whether it has its boundary."""
RATES = ("f1", "precision", "recall", "exact", "morph_score")


@dataclass(frozen=True, slots=True, kw_only=True)
class JudgedWords:
    """What a tokenizer does to the words of a gold set.

    Rates have names as in "f1", "precision", "recall", "exact" and "morph_score"; those of words
    with a prefix alone, or a suffix alone, begin with "prefix_" and "suffix_".

    Args:
        gold: Name of the gold set.
        counts_WK: (W, K) counts of each word, see `count_word`.
        affix_W: (W,) "prefix", "suffix" or "".
    """

    gold: str
    counts_WK: NDArray[np.int64]
    affix_W: NDArray[np.str_]

    def values(self) -> dict[str, float]:
        """Return every rate; NaN where it is of nothing."""
        found = self.rates(self.subsets().sum(0, keepdims=True).astype(np.float64))
        return {name: float(value_B[0]) for name, value_B in found.items()}

    def num_words(self) -> dict[str, int]:
        """Return how many words each rate is of."""
        sums_SK = self.subsets().sum(0).reshape(-1, len(COUNTS))
        of_all, of_score = sums_SK[:, 0], sums_SK[:, COUNTS.index("scored")]
        return {
            prefix + name: int((of_score if name == "morph_score" else of_all)[place])
            for place, prefix in enumerate(self.prefixes())
            for name in RATES
        }

    def prefixes(self) -> tuple[str, ...]:
        """Return what names of rates begin with: "" and, where there are any, kinds of affixes."""
        return ("", *(f"{affix}_" for affix in ("prefix", "suffix") if affix in self.affix_W))

    def subsets(self) -> NDArray[np.int64]:
        """Return (W, S * K) the counts once for each prefix of names, 0 for words that are not in.

        So that all rates are of the same resample.
        """
        masks = [np.isin(self.affix_W, one[:-1]) | (one == "") for one in self.prefixes()]
        return np.hstack([self.counts_WK * mask_W[:, None] for mask_W in masks])

    def rates(self, sums_BJ: NDArray[np.float64]) -> Resampled:
        """Return every rate from sums of `subsets` over words."""
        parts = np.hsplit(sums_BJ, len(self.prefixes()))
        return {
            prefix + name: value_B
            for prefix, sums_BK in zip(self.prefixes(), parts, strict=True)
            for name, value_B in rates(sums_BK).items()
        }


class Difference(NamedTuple):
    """How much higher a rate is in the second of two tokenizers.

    Args:
        value: Second minus first.
        ci95: Ends of the 95 % interval, None where there is none.
    """

    value: float
    ci95: Interval | None


def judge_words(tokenizer: Tokenizer, gold: GoldSet) -> JudgedWords:
    """Return what a tokenizer does to the words of a gold set."""
    pieces = tokenizer.segment_all([one.word for one in gold.words])
    counts = [count_word(cut, one.parts) for cut, one in zip(pieces, gold.words, strict=True)]
    return JudgedWords(
        gold=gold.name,
        counts_WK=np.array(counts, np.int64),
        affix_W=np.array([one.affix for one in gold.words]),
    )


def resampled(
    judged: Sequence[JudgedWords], *, num_resamples: int = NUM_RESAMPLES, seed: int = 0
) -> list[Resampled]:
    """Return the rates of tokenizers on the same resamples of the words of one gold set.

    Args:
        judged: One or more tokenizers'.
        num_resamples: How many; very many words get fewer.
        seed: Of the draws.

    Raises:
        ValueError: They were judged on different words.
    """
    golds = {(one.gold, len(one.counts_WK)) for one in judged}
    if len(golds) != 1:
        raise ValueError(f"expected one gold set, got {sorted(golds)}")
    counts_WJ = np.hstack([one.subsets() for one in judged])
    sums_BJ = resampled_sums(counts_WJ, num_resamples=num_resamples, seed=seed)
    parts = np.hsplit(sums_BJ, len(judged))
    return [one.rates(part) for one, part in zip(judged, parts, strict=True)]


def differences_of(
    first: JudgedWords, second: JudgedWords, first_B: Resampled, second_B: Resampled
) -> dict[str, Difference]:
    """Return how every rate differs between two tokenizers, from rates on the same resamples.

    Both cut the same words, so this interval is narrower than those of the two rates suggest.
    """
    before, after = first.values(), second.values()
    return {
        name: Difference(after[name] - before[name], interval(second_B[name] - first_B[name]))
        for name in before
    }


def boundaries(parts: Sequence[str]) -> frozenset[int]:
    """Return the positions inside a word at which one part ends and the next begins."""
    return frozenset(accumulate(len(part) for part in parts[:-1]))


def hits(pieces: Sequence[str], parts: Sequence[str]) -> tuple[int, int, int]:
    """Return how many boundaries of a word were found, made up and missed.

    Args:
        pieces: A tokenizer's, together the word.
        parts: The gold set's, together the same word.
    """
    cut, gold = boundaries(pieces), boundaries(parts)
    return len(cut & gold), len(cut - gold), len(gold - cut)


def precision(found: Sums, made_up: Sums) -> Sums:
    """Return the share of the tokenizer's boundaries that are right, over all words."""
    return ratio(found, found + made_up)


def recall(found: Sums, missed: Sums) -> Sums:
    """Return the share of the right boundaries that the tokenizer has, over all words."""
    return ratio(found, found + missed)


def f1(found: Sums, made_up: Sums, missed: Sums) -> Sums:
    """Return the harmonic mean of precision and recall."""
    return ratio(found, found + (made_up + missed) / 2)


def ratio(part: Sums, whole: Sums) -> Sums:
    """Return a quotient, NaN where both are 0."""
    with np.errstate(invalid="ignore"):
        return np.asarray(part / whole, np.float64)


def count_word(pieces: Sequence[str], parts: Sequence[str]) -> tuple[int, ...]:
    """Return the K counts of one word.

    MorphScore leaves out words that the tokenizer leaves whole, and here also those whose parts
    meet at more than one place, which its own gold sets do not have.

    Args:
        pieces: A tokenizer's, together the word.
        parts: The gold set's, together the same word.

    Source: Arnett and Bergen 2025, "Why do language models perform worse for morphologically
    complex languages?" (MorphScore).
    """
    found, made_up, missed = hits(pieces, parts)
    is_scored = len(pieces) > 1 and len(parts) == 2
    is_exact = not (made_up or missed)
    return 1, found, made_up, missed, is_exact, is_scored, is_scored and found


def rates(sums_BK: NDArray[np.float64]) -> dict[str, NDArray[np.float64]]:
    """Return (B,) each rate; NaN where it is of nothing.

    Args:
        sums_BK: (B, K) sums of counts over the words of each set.
    """
    words, found, made_up, missed, exact, scored, score = np.asarray(sums_BK, np.float64).T
    return {
        "f1": f1(found, made_up, missed),
        "precision": precision(found, made_up),
        "recall": recall(found, missed),
        "exact": ratio(exact, words),
        "morph_score": ratio(score, scored),
    }
