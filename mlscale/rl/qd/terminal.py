"""Terminal summaries of `mlscale qd`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.summary import (
    Document,
    SummaryBlock,
    metrics_table,
    short_table,
    to_plain_text,
)

if TYPE_CHECKING:
    from collections.abc import Iterator


def summarize_run(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the archive's QD-score, coverage and maximum fitness."""
    metrics, protocol = document["metrics"], document["protocol"]
    if not metrics:
        return
    yield metrics_table(metrics, labels={"qd_score": "QD-score"})
    yield (
        f"{protocol['task']}, {protocol['search']}: {protocol['evaluations']:,} evaluations in "
        f"{protocol['generations']:,} generations, {protocol['cells']:,} cells"
    )


def summarize_study(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the final archive at each batch size, and the conclusions."""
    from mlscale.rl.qd.study.report import build_batch_sizes_table
    from mlscale.rl.qd.study.results import label_findings

    tables = document["tables"]
    if not tables.get("batches"):
        return
    yield short_table(build_batch_sizes_table(tables["batches"]))
    for title, text in label_findings(tables["verdict"]).items():
        yield to_plain_text(f"{title}: {text}")
