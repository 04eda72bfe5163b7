"""All measures of one tokenizer, against numbers computed by hand."""

from __future__ import annotations

import dataclasses
import math
from typing import TYPE_CHECKING

import numpy as np
import pytest

from mlscale.tokenize.evaluation.bootstrap import percentile_interval
from mlscale.tokenize.evaluation.boundaries import (
    bootstrap_boundary_metrics,
    compute_paired_differences,
)
from mlscale.tokenize.evaluation.metrics import compute_tokenizer_metrics
from mlscale.tokenize.gold.base import GoldWord, make_gold_set
from mlscale.tokenize.tokenizer.loading import tokenizer_from
from mlscale.tokenize.tokenizer.variants import Variant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS, Vocabulary

if TYPE_CHECKING:
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

GOLD = make_gold_set(
    "small",
    [
        GoldWord("unkind", ("un", "kind"), "prefix"),
        GoldWord("redo", ("re", "do"), "prefix"),
        GoldWord("kindly", ("kind", "ly"), "suffix"),
        GoldWord("doer", ("do", "er"), "suffix"),
    ],
    origin="here",
)


def tokenizer(*pieces: str) -> Tokenizer:
    """Return WordPiece without marks: the longest piece first, from the left."""
    known = dict.fromkeys((*SPECIAL_TOKENS, " ", *pieces, *"abcdefghijklmnopqrstuvwxyz"))
    variant = Variant(model="wordpiece", spaces="prime")
    return tokenizer_from(variant, Vocabulary(model="wordpiece", pieces=tuple(known)))


def test_measures_of_a_text_in_both_streams() -> None:
    judged = tokenizer("kind", "un", "do")
    text = "unkind  do\ndo it"  # un kind _ _ do / do _ i t
    kept, removed = (
        compute_tokenizer_metrics(judged, text, [GOLD], stream=one) for one in ("kept", "removed")
    )
    assert (kept.num_tokens, removed.num_tokens) == (9, 6)
    assert (kept.num_words, kept.num_bytes, kept.num_used) == (4, 15, 6)
    assert kept.fertility == 9 / 4
    assert removed.bytes_per_token == 15 / 6
    assert removed.relative_length(kept) == 6 / 9
    assert kept.kept_whole == 2 / 4
    assert kept.redundancy == kept.unknown == 0
    shares = [2 / 6, 1 / 6, 1 / 6, 1 / 6, 1 / 6]
    entropy = -sum(share * math.log2(share) for share in shares)
    assert removed.shannon == pytest.approx(entropy / math.log2(removed.vocabulary_size))
    assert removed.golds["small"].values() == kept.golds["small"].values()
    assert compute_tokenizer_metrics(judged, text, []).stream == "kept"


def test_rates_of_words_with_prefixes_and_with_suffixes() -> None:
    # un|kind, r|e|do, kind|l|y, do|e|r: found all four, made up three
    found = compute_tokenizer_metrics(tokenizer("kind", "un", "do"), "a", [GOLD]).golds["small"]
    values = found.values()
    assert values["precision"] == pytest.approx(4 / 7)
    assert values["recall"] == values["morph_score"] == 1
    assert values["exact"] == 1 / 4
    assert values["prefix_precision"] == pytest.approx(2 / 3)
    assert values["suffix_precision"] == pytest.approx(2 / 4)
    assert found.num_words()["f1"] == 4
    assert found.num_words()["prefix_morph_score"] == 2


def test_intervals_hold_the_value_and_narrow_with_words() -> None:
    found = compute_tokenizer_metrics(tokenizer("kind", "un", "do"), "a", [GOLD]).golds["small"]
    many = dataclasses.replace(
        found, counts_WK=np.tile(found.counts_WK, (50, 1)), affix_W=np.tile(found.affix_W, 50)
    )
    narrow, wide = (
        {
            name: percentile_interval(value_B)
            for name, value_B in bootstrap_boundary_metrics([one], num_resamples=500)[0].items()
        }
        for one in (many, found)
    )
    for name, value in many.values().items():
        assert narrow[name] is not None
        low, high = narrow[name] or (0, 0)
        assert low <= value <= high
    assert wide["precision"] is not None
    assert np.ptp(narrow["precision"] or ()) < np.ptp(wide["precision"]) / 3


def test_a_tokenizer_does_not_differ_from_itself() -> None:
    first, second = (
        compute_tokenizer_metrics(tokenizer("kind", *more), "a", [GOLD]).golds["small"]
        for more in ((), ("un", "ly"))
    )
    first_B, again_B, second_B = bootstrap_boundary_metrics(
        [first, first, second], num_resamples=200
    )
    assert compute_paired_differences(first, first, first_B, again_B)["f1"] == (0, (0, 0))
    change = compute_paired_differences(first, second, first_B, second_B)["f1"]
    assert change.value == pytest.approx(second.values()["f1"] - first.values()["f1"])
    assert change.value > 0


def test_other_words_are_not_compared() -> None:
    found = compute_tokenizer_metrics(tokenizer(), "a", [GOLD]).golds["small"]
    with pytest.raises(ValueError, match="expected one gold set"):
        bootstrap_boundary_metrics([found, dataclasses.replace(found, gold="other")])
