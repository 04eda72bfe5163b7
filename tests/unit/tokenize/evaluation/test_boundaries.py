"""Tests of morpheme boundary metrics against reference values."""

from __future__ import annotations

import numpy as np
import pytest

from mlscale.tokenize.evaluation.boundaries import (
    BOUNDARY_METRICS,
    WORD_COUNT_FIELDS,
    boundary_f1,
    boundary_precision,
    boundary_recall,
    compare_boundaries,
    compute_boundary_metrics,
    count_word_matches,
    get_boundaries,
)


def test_get_boundaries_returns_offsets_between_parts() -> None:
    assert get_boundaries(["un", "break", "able"]) == {2, 7}
    assert get_boundaries(["whole"]) == frozenset()


def test_compare_boundaries_counts_tp_fp_and_fn() -> None:
    # unbreakable: gold 2, 7; predicted 2, 4, 8
    assert compare_boundaries(["un", "br", "eaka", "ble"], ["un", "break", "able"]) == (1, 2, 1)


def test_precision_recall_and_f1_from_summed_counts() -> None:
    tp, fp, fn = np.array([3.0]), np.array([1.0]), np.array([2.0])
    assert boundary_precision(tp, fp) == pytest.approx([3 / 4])
    assert boundary_recall(tp, fn) == pytest.approx([3 / 5])
    assert boundary_f1(tp, fp, fn) == pytest.approx([2 * 0.75 * 0.6 / (0.75 + 0.6)])


def test_precision_is_nan_without_predicted_boundaries() -> None:
    assert np.isnan(boundary_precision(np.zeros(1), np.zeros(1))).all()


def test_boundary_metrics_match_reference_on_four_words() -> None:
    words = [
        (["kind", "ness"], ["kind", "ness"]),  # exact
        (["un", "ki", "nd"], ["un", "kind"]),  # one true and one false positive
        (["redo"], ["re", "do"]),  # false negative; excluded from MorphScore
        (["ac", "tive"], ["act", "ive"]),  # false positive and false negative
    ]
    counts = np.array([count_word_matches(pieces, parts) for pieces, parts in words])
    sums = dict(zip(WORD_COUNT_FIELDS, counts.sum(0).tolist(), strict=True))
    assert sums == {
        "words": 4,
        "true_positives": 2,
        "false_positives": 2,
        "false_negatives": 2,
        "exact": 1,
        "scored": 3,
        "score": 2,
    }
    metrics = {
        name: float(value)
        for name, (value,) in compute_boundary_metrics(counts.sum(0, keepdims=True)).items()
    }
    assert metrics == pytest.approx(
        {"f1": 0.5, "precision": 0.5, "recall": 0.5, "exact": 0.25, "morph_score": 2 / 3}
    )
    assert tuple(metrics) == BOUNDARY_METRICS


def test_morph_score_excludes_words_with_three_morphemes() -> None:
    counts = dict(
        zip(
            WORD_COUNT_FIELDS,
            count_word_matches(["un", "kindly"], ["un", "kind", "ly"]),
            strict=True,
        )
    )
    assert (counts["scored"], counts["score"]) == (0, 0)
