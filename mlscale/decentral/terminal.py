"""Terminal summaries of `mlscale decentral`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.report.numbers import headline
from mlscale.core.summary import (
    Document,
    SummaryBlock,
    metrics_table,
    plain_table,
    short_table,
)
from mlscale.decentral.bench.config import BASELINE
from mlscale.decentral.bench.tables import accuracies, costs
from mlscale.decentral.graphs.report import properties
from mlscale.decentral.plan.report import costs as costs_of_step

if TYPE_CHECKING:
    from collections.abc import Iterator


def summarize_train(document: Document) -> Iterator[SummaryBlock]:
    """Summarize what a training came to, and what its numbers hold under."""
    metrics, protocol = document["metrics"], document["protocol"]
    if not metrics:
        return
    yield metrics_table(metrics)
    graphs = ", ".join(
        stage["graph"] + (f" from epoch {stage['epoch']}" if stage["epoch"] > 1 else "")
        for stage in protocol["graphs"]
    )
    epochs = len(document["tables"]["epochs"])
    yield (
        f"{protocol['task']}, {protocol['algorithm']} on {graphs}, "
        f"{protocol['replicas']} replicas; {epochs} epochs of {protocol['steps_per_epoch']} "
        f"steps, batches of {protocol['batch_per_replica']} a replica"
    )


def summarize_bench(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the graphs of each number of replicas side by side, and what was found."""
    tables = document["tables"]
    rows = tables.get("cells", [])
    for variant, num_ranks in dict.fromkeys((row["variant"], row["n"]) for row in rows):
        own = [row for row in rows if (row["variant"], row["n"]) == (variant, num_ranks)]
        several = len({row["algorithm"] for row in own} - {BASELINE}) > 1
        named = [row | {"label": _name(row, with_algorithm=several)} for row in own]
        yield f"n = {num_ranks}" + (f", {variant}" if variant else "")
        for table in (accuracies(named), costs(named)):
            yield short_table(table)
            yield ""
        for entry in tables.get("verdict", []):
            if (entry["variant"], entry["n"]) == (variant, num_ranks):
                begin = f"{entry['algorithm']}: " if several else ""
                for sentence in entry["sentences"].values():
                    yield f"{begin}{sentence}"
        yield ""
    if rows:
        yield "links: the most others that one receives from in a step"
        yield "gain: over all-reduce, percentage points, paired by seed; 95 %: over seeds"
        yield "apart: mean squared distance from the mean; gini: of tensor norms"
        yield "MB: sent by a replica in a step"


def _name(row: dict[str, Any], *, with_algorithm: bool) -> str:
    """Return what a row is of, without what stands above its table."""
    begin = f"{row['algorithm']} " if with_algorithm and row["graph"] else ""
    return begin + str(row["label"]).removesuffix(f", {row['variant']}")


def summarize_plan(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the costs of a step at each number of ranks, and what they mean."""
    protocol, config = document["protocol"], document["config"]
    megabytes = headline(protocol["model_bytes"] / 1e6)
    yield (
        f"{protocol['num_params']:,} parameters, {megabytes} MB; "
        f"{config['bandwidth']}, {config['latency']} a message"
    )
    for entry in document["tables"]["verdict"]:
        own = [row for row in document["tables"]["plan"] if row["n"] == entry["n"]]
        yield ""
        yield short_table(costs_of_step(own), first_header=f"n = {entry['n']}")
        yield from entry["sentences"]
    yield ""
    yield "models, MB: sent by a rank in a step, in the mean; share: of all-reduce's bytes"
    yield "ms: for the busiest rank; from: the latency from which it beats all-reduce"
    if config["compute_ms"] is not None:
        yield "step: computing, then sending; overlapped: the longer of the two"
    yield f"{protocol['scope']}: see `mlscale decentral graphs`"


def summarize_graphs(document: Document) -> Iterator[SummaryBlock]:
    """Summarize what graphs are like at each number of ranks, and what they are."""
    for num_ranks in document["config"]["n"]:
        own = [row for row in document["tables"]["graphs"] if row["n"] == num_ranks]
        yield short_table(properties(own), first_header=f"n = {num_ranks}")
        yield ""
    for title, meaning in document["protocol"].items():
        yield f"{title}: {meaning}"
    if not document["config"]["graph"]:
        table = plain_table("graph", "a rank listens to")
        for row in document["tables"]["families"]:
            table.add_row(row["graph"], row["about"])
        yield ""
        yield table
