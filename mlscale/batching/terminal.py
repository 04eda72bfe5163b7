"""Terminal summaries of `mlscale batch`."""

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


def summarize_train(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the numbers of a training run."""
    if document["metrics"]:
        table = metrics_table(document["metrics"])
        yield table


def summarize_probe(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the noise scale along the training, the forecast, and the branches."""
    from mlscale.batching.probe.report import branches_table, forecast_table, noise_table

    tables = document["tables"]
    yield short_table(noise_table(tables["noise"]))
    yield ""
    yield short_table(forecast_table(tables["forecast"]))
    if tables["branches"]:
        yield ""
        yield short_table(branches_table(tables["branches"]))
    yield from _summarize_findings(tables["found"])


def summarize_study(document: Document) -> Iterator[SummaryBlock]:
    """Summarize a line for each contender, and what was found."""
    from mlscale.batching.study.report import contenders_table

    tables = document["tables"]
    if tables.get("contenders"):
        yield short_table(contenders_table(tables["contenders"]))
        yield from _summarize_findings(tables["found"])


def _summarize_findings(found: dict[str, str]) -> Iterator[SummaryBlock]:
    for name, sentence in found.items():
        yield to_plain_text(f"{name}: {sentence}")
