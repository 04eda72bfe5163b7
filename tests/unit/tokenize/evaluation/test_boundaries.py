"""Boundaries of words against hand-computed numbers."""

from __future__ import annotations

import numpy as np
import pytest

from mlscale.tokenize.evaluation.boundaries import (
    BOUNDARY_METRICS,
    WORD_COUNT_FIELDS,
    compare_boundaries,
    compute_boundary_metrics,
    count_word_matches,
    f1,
    get_boundaries,
    precision,
    recall,
)


def test_boundaries_are_where_parts_meet() -> None:
    assert get_boundaries(["un", "break", "able"]) == {2, 7}
    assert get_boundaries(["whole"]) == frozenset()


def test_hits_of_one_word() -> None:
    # unbreakable: gold 2, 7; cut at 2, 4, 8
    assert compare_boundaries(["un", "br", "eaka", "ble"], ["un", "break", "able"]) == (1, 2, 1)


def test_rates_sum_over_words_first() -> None:
    found, made_up, missed = np.array([3.0]), np.array([1.0]), np.array([2.0])
    assert precision(found, made_up) == pytest.approx([3 / 4])
    assert recall(found, missed) == pytest.approx([3 / 5])
    assert f1(found, made_up, missed) == pytest.approx([2 * 0.75 * 0.6 / (0.75 + 0.6)])


def test_what_is_of_nothing_is_no_number() -> None:
    assert np.isnan(precision(np.zeros(1), np.zeros(1))).all()


def test_rates_of_four_words() -> None:
    words = [
        (["kind", "ness"], ["kind", "ness"]),  # exact
        (["un", "ki", "nd"], ["un", "kind"]),  # found and one made up
        (["redo"], ["re", "do"]),  # left whole: missed, no matter to MorphScore
        (["ac", "tive"], ["act", "ive"]),  # made up and missed
    ]
    counts = np.array([count_word_matches(pieces, parts) for pieces, parts in words])
    sums = dict(zip(WORD_COUNT_FIELDS, counts.sum(0).tolist(), strict=True))
    assert sums == {
        "words": 4,
        "found": 2,
        "made_up": 2,
        "missed": 2,
        "exact": 1,
        "scored": 3,
        "score": 2,
    }
    found = {
        name: float(value)
        for name, (value,) in compute_boundary_metrics(counts.sum(0, keepdims=True)).items()
    }
    assert found == pytest.approx(
        {"f1": 0.5, "precision": 0.5, "recall": 0.5, "exact": 0.25, "morph_score": 2 / 3}
    )
    assert tuple(found) == BOUNDARY_METRICS


def test_morph_score_leaves_out_words_of_three_parts() -> None:
    counts = dict(
        zip(
            WORD_COUNT_FIELDS,
            count_word_matches(["un", "kindly"], ["un", "kind", "ly"]),
            strict=True,
        )
    )
    assert (counts["scored"], counts["score"]) == (0, 0)
