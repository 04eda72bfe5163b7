"""The answer of `mlscale qd study`."""

from __future__ import annotations

from mlscale.core.report.answers import (
    Difference,
    describe_differences,
    describe_means,
    format_names,
    join_sentences,
)
from mlscale.core.report.numbers import format_headline
from mlscale.core.report.summary import Document
from mlscale.rl.qd.study.results import EQUIVALENCE_MARGIN, EquivalenceVerdict


def answer_study(document: Document) -> str:
    """Say which batch sizes keep the baseline's QD-score, and which change it."""
    rows = {f"batch size {row['batch_size']:,}": row for row in document["tables"]["batch_sizes"]}
    if any(row["qd_score"] is None for row in rows.values()):
        return "There is no QD-score to compare, because the task needs a lower --offset."
    baselines = [
        name for name, row in rows.items() if row["verdict"] == EquivalenceVerdict.BASELINE
    ]
    if len(rows) == 1 or not baselines:
        scores = {name: row["qd_score"] for name, row in rows.items()}
        return join_sentences(describe_means("QD-score", scores))
    (baseline,) = baselines
    score = rows.pop(baseline)["qd_score"]["mean"]
    equivalent = []
    differences = []
    for row in rows.values():
        size = f"{row['batch_size']:,}"
        if row["verdict"] == EquivalenceVerdict.EQUIVALENT:
            equivalent.append(size)
        else:
            change = row["qd_score"]["mean"] - score
            differences.append(
                Difference(f"size {size}", change, row["absolute_difference"], row["seeds"])
            )
    text = describe_differences("QD-score", f"{format_headline(score)} at {baseline}", differences)
    if not equivalent:
        return join_sentences(text)
    return join_sentences(
        f"The QD-score at batch size {format_names(equivalent)} is within "
        f"{EQUIVALENCE_MARGIN:.0%} of that at {baseline}",
        text,
    )
