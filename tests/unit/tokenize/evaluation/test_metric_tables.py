"""Tests of the tokenizer metric tables."""

from __future__ import annotations

from typing import Any

from mlscale.tokenize.evaluation.report import build_boundary_table


def test_boundary_table_shows_f1_half_width_and_available_metrics() -> None:
    rows = [{"name": name, "vocabulary_size": 200} for name in ("bpe", "unigram")]
    rates: list[dict[str, Any]] = [
        {"f1": {"value": 0.5, "ci95": (0.25, 0.625)}, "exact": {"value": 0.125, "ci95": None}},
        {"f1": {"value": None, "ci95": None}, "exact": {"value": 0.0, "ci95": None}},
    ]
    table = build_boundary_table(rows, rates)
    assert [column.short for column in table.columns] == ["tokenizer", "", "F1", "±", "exact"]
    assert table.rows == (("bpe", 200, 0.5, 0.1875, 0.125), ("unigram", 200, None, None, 0.0))
