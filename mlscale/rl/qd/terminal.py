"""Terminal summary of `mlscale qd run`."""

from __future__ import annotations

from collections.abc import Iterator

from mlscale.core.report.numbers import format_magnitude
from mlscale.core.report.summary import Document, SummaryBlock, metrics_table
from mlscale.core.system.safe_text import escape_control_chars


def summarize_run(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the archive's QD-score, coverage and maximum fitness, and its best elite."""
    metrics = document["metrics"]
    protocol = document["protocol"]
    if not metrics:
        return
    labels = {"qd_score": "QD-score"}
    if "held_out_fitness" in metrics:
        labels |= {
            "max_fitness": "max fitness (search)",
            "held_out_fitness": "held-out fitness",
        }
    yield metrics_table(metrics, labels=labels)
    yield (
        f"{protocol['task']}, {protocol['search']}: {protocol['evaluations']:,} evaluations in "
        f"{protocol['generations']:,} generations, {protocol['cells']:,} cells"
    )
    if best := document["tables"].get("best"):
        yield f"best solution: cell {best['index']} (index in archive.csv), at"
        for axis in best["descriptors"]:
            yield f"  {escape_control_chars(axis['name'])} = {format_magnitude(axis['value'])}"
