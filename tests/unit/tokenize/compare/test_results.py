"""What is said of a change is what its numbers are."""

from __future__ import annotations

from typing import Any

import pytest

from mlscale.tokenize.compare.results import format_metric_change, summarize_findings

MINUS = "\N{MINUS SIGN}"


def change(value: float, ci95: tuple[float, float] | None) -> dict[str, Any]:
    return {"value": value, "ci95": ci95}


@pytest.mark.parametrize(
    ("found", "sentence"),
    [
        (change(0.1, (0.08, 0.12)), "30 % to 40 %, +10.0 points (95 % interval +8.0 to +12.0)"),
        (change(0.1, (-0.01, 0.12)), f"no clear change (95 % interval {MINUS}1.0 to +12.0)"),
        (change(-0.1, (-0.2, -0.05)), f", {MINUS}10.0 points (95 % interval {MINUS}20.0 to"),
        (change(0.1, None), "30 % to 40 %, +10.0 points"),
    ],
)
def test_a_change_is_clear_where_its_interval_is_on_one_side(
    found: dict[str, Any], sentence: str
) -> None:
    said = (
        format_metric_change(0.3, 0.4, found)
        .replace("\N{NO-BREAK SPACE}", " ")
        .replace("30.0", "30")
    )
    assert sentence in said.replace("40.0", "40")


def row(f1: float, kept: int, removed: int, redundancy: float) -> dict[str, Any]:
    return {
        "golds": {"g": {"f1": {"value": f1}}},
        "streams": {"kept": {"num_tokens": kept}, "removed": {"num_tokens": removed}},
        "redundancy": redundancy,
    }


def test_only_one_size_is_told_of() -> None:
    rows = [row(0.3, 100, 100, 0.1), row(0.4, 150, 95, 0.0)] * 2
    changes = [
        {"model": "bpe", "size": size, "golds": {"g": {"f1": change(0.1, None)}}} for size in (9, 5)
    ]
    (found,) = summarize_findings(rows, changes, 9)
    assert found["size"] == 9
    said = {k: v.replace("\N{NO-BREAK SPACE}", " ") for k, v in found["sentences"].items()}
    assert said["tokens"] == "5.0 % fewer without those of spaces, 50 % more with them"
    assert said["there twice"] == "10.0 % of pieces, with and without a mark; then none"
