"""Tests of the sentences that summarize a tokenizer comparison."""

from __future__ import annotations

from typing import Any

import pytest

from mlscale.tokenize.compare.results import format_metric_change, summarize_findings

MINUS = "\N{MINUS SIGN}"


def make_change(value: float, ci95: tuple[float, float] | None) -> dict[str, Any]:
    return {"value": value, "ci95": ci95}


@pytest.mark.parametrize(
    ("difference", "sentence"),
    [
        (make_change(0.1, (0.08, 0.12)), "30% to 40%, +10.0 points (95% CI +8.0 to +12.0)"),
        (make_change(0.1, (-0.01, 0.12)), f"no significant change (95% CI {MINUS}1.0 to +12.0)"),
        (make_change(-0.1, (-0.2, -0.05)), f", {MINUS}10.0 points (95% CI {MINUS}20.0 to"),
        (make_change(0.1, None), "30% to 40%, +10.0 points"),
    ],
)
def test_format_metric_change_is_significant_only_if_ci_excludes_zero(
    difference: dict[str, Any], sentence: str
) -> None:
    text = (
        format_metric_change(0.3, 0.4, difference)
        .replace("\N{NO-BREAK SPACE}", " ")
        .replace("30.0", "30")
    )
    assert sentence in text.replace("40.0", "40")


def make_row(f1: float, kept: int, removed: int, redundancy: float) -> dict[str, Any]:
    return {
        "golds": {"g": {"f1": {"value": f1}}},
        "streams": {"kept": {"num_tokens": kept}, "removed": {"num_tokens": removed}},
        "redundancy": redundancy,
    }


def test_summarize_findings_covers_only_requested_vocab_size() -> None:
    rows = [make_row(0.3, 100, 100, 0.1), make_row(0.4, 150, 95, 0.0)] * 2
    changes = [
        {"model": "bpe", "size": size, "golds": {"g": {"f1": make_change(0.1, None)}}}
        for size in (9, 5)
    ]
    (finding,) = summarize_findings(rows, changes, 9)
    assert finding["size"] == 9
    sentences = {k: v.replace("\N{NO-BREAK SPACE}", " ") for k, v in finding["sentences"].items()}
    assert sentences["token count"] == "5.0% fewer without space tokens, 50% more with them"
    assert sentences["redundancy"] == "10.0% of tokens are duplicates with markers, none without"
