"""Tests of a tokenizer's intrinsic metrics against reference values."""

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
from mlscale.tokenize.tokenizer.loading import build_tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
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


def make_tokenizer(*pieces: str) -> Tokenizer:
    """Build a marker-free WordPiece tokenizer (greedy longest match from the left)."""
    known = dict.fromkeys((*SPECIAL_TOKENS, " ", *pieces, *"abcdefghijklmnopqrstuvwxyz"))
    variant = TokenizerVariant(model="wordpiece", spaces="prime")
    return build_tokenizer(variant, Vocabulary(model="wordpiece", pieces=tuple(known)))


def test_corpus_metrics_with_and_without_space_tokens() -> None:
    wordpiece = make_tokenizer("kind", "un", "do")
    text = "unkind  do\ndo it"  # un kind _ _ do / do _ i t
    kept, removed = (
        compute_tokenizer_metrics(wordpiece, text, [GOLD], stream=stream)
        for stream in ("kept", "removed")
    )
    assert (kept.num_tokens, removed.num_tokens) == (9, 6)
    assert (kept.num_words, kept.num_bytes, kept.num_used) == (4, 15, 6)
    assert kept.fertility == 9 / 4
    assert removed.bytes_per_token == 15 / 6
    assert removed.relative_length(kept) == 6 / 9
    assert kept.kept_whole == 2 / 4
    assert kept.redundancy == kept.unknown == 0
    probabilities = [2 / 6, 1 / 6, 1 / 6, 1 / 6, 1 / 6]
    entropy = -sum(p * math.log2(p) for p in probabilities)
    assert removed.shannon == pytest.approx(entropy / math.log2(removed.vocabulary_size))
    assert removed.golds["small"].values() == kept.golds["small"].values()
    assert compute_tokenizer_metrics(wordpiece, text, []).stream == "kept"


def test_boundary_metrics_by_prefix_and_suffix_subset() -> None:
    # un|kind, r|e|do, kind|l|y, do|e|r: four true positives, three false positives
    counts = compute_tokenizer_metrics(make_tokenizer("kind", "un", "do"), "a", [GOLD]).golds[
        "small"
    ]
    values = counts.values()
    assert values["precision"] == pytest.approx(4 / 7)
    assert values["recall"] == values["morph_score"] == 1
    assert values["exact"] == 1 / 4
    assert values["prefix_precision"] == pytest.approx(2 / 3)
    assert values["suffix_precision"] == pytest.approx(2 / 4)
    assert counts.num_words()["f1"] == 4
    assert counts.num_words()["prefix_morph_score"] == 2


def test_bootstrap_interval_contains_value_and_narrows_with_more_words() -> None:
    counts = compute_tokenizer_metrics(make_tokenizer("kind", "un", "do"), "a", [GOLD]).golds[
        "small"
    ]
    many = dataclasses.replace(
        counts, counts_WK=np.tile(counts.counts_WK, (50, 1)), affix_W=np.tile(counts.affix_W, 50)
    )
    narrow, wide = (
        {
            name: percentile_interval(value_B, len(sample.counts_WK))
            for name, value_B in bootstrap_boundary_metrics([sample], num_resamples=500)[0].items()
        }
        for sample in (many, counts)
    )
    for name, value in many.values().items():
        assert narrow[name] is not None
        low, high = narrow[name] or (0, 0)
        assert low <= value <= high
    assert wide["precision"] is not None
    assert np.ptp(narrow["precision"] or ()) < np.ptp(wide["precision"]) / 3


def test_paired_difference_is_zero_for_identical_tokenizers() -> None:
    first, second = (
        compute_tokenizer_metrics(make_tokenizer("kind", *more), "a", [GOLD]).golds["small"]
        for more in ((), ("un", "ly"))
    )
    first_B, again_B, second_B = bootstrap_boundary_metrics(
        [first, first, second], num_resamples=200
    )
    assert compute_paired_differences(first, first, first_B, again_B)["f1"] == (0, (0, 0))
    change = compute_paired_differences(first, second, first_B, second_B)["f1"]
    assert change.value == pytest.approx(second.values()["f1"] - first.values()["f1"])
    assert change.value > 0


def test_bootstrap_boundary_metrics_rejects_different_gold_sets() -> None:
    counts = compute_tokenizer_metrics(make_tokenizer(), "a", [GOLD]).golds["small"]
    with pytest.raises(ValueError, match="one gold set"):
        bootstrap_boundary_metrics([counts, dataclasses.replace(counts, gold="other")])
