"""Terminal summary of `mlscale qd run`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.report.summary import Document, SummaryBlock, metrics_table

if TYPE_CHECKING:
    from collections.abc import Iterator


def summarize_run(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the archive's QD-score, coverage and maximum fitness."""
    metrics = document["metrics"]
    protocol = document["protocol"]
    if not metrics:
        return
    yield metrics_table(metrics, labels={"qd_score": "QD-score"})
    yield (
        f"{protocol['task']}, {protocol['search']}: {protocol['evaluations']:,} evaluations in "
        f"{protocol['generations']:,} generations, {protocol['cells']:,} cells"
    )
