"""Terminal summaries of `mlscale interlock`."""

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
        yield metrics_table(document["metrics"])
    protocol = document["protocol"]
    layers = ", ".join(map(str, protocol["layers_in_stages"]))
    yield f"{protocol['strategy']}, layers in stages: {layers}"


def summarize_bench(document: Document) -> Iterator[SummaryBlock]:
    """Summarize a line for each strategy, and what it is worth."""
    from mlscale.interlock.bench.report import costs_table, strategies_table

    tables = document["tables"]
    if tables.get("strategies"):
        yield short_table(strategies_table(tables["strategies"]))
        if tables.get("costs"):  # older results have none
            yield short_table(costs_table(tables["costs"]))
        for name, sentence in tables["found"].items():
            yield to_plain_text(f"{name}: {sentence}")
        if tables.get("answer"):
            yield to_plain_text(f"worth leaving 1F1B? {tables['answer']}")


def summarize_plan(document: Document) -> Iterator[SummaryBlock]:
    """Summarize a line for each strategy and number of micro-batches."""
    from mlscale.interlock.plan.run import strategies_table

    yield short_table(strategies_table(document["tables"]["strategies"]))
    yield (
        "time: for a batch, in forward passes of it through one stage; 1F1B from: micro-batches "
        "from which on an ordinary pipeline is as fast"
    )
