"""Terminal summaries of `mlscale decentral`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from mlscale.core.errors import format_truncated_list
from mlscale.core.report.answers import name_accuracy
from mlscale.core.report.numbers import format_count, format_headline
from mlscale.core.report.summary import (
    Document,
    SummaryBlock,
    metrics_table,
    plain_table,
    short_table,
    summarize_tables,
)
from mlscale.decentral.algorithms.names import uses_graph
from mlscale.decentral.algorithms.sync_options import OUTER_SYNC_ALGORITHMS
from mlscale.decentral.bench.config import BASELINE_ALGORITHM
from mlscale.decentral.bench.quality import choose_quality_metric
from mlscale.decentral.bench.tables import (
    build_loss_table,
    build_metrics_table,
    build_quality_table,
    build_target_table,
    build_traffic_table,
)
from mlscale.decentral.graphs.report import build_properties_table
from mlscale.decentral.plan.report import build_cost_table, build_outer_sync_table
from mlscale.decentral.rows import NO_GRAPH, BenchCellKeys, get_plain_label
from mlscale.decentral.training.records import describe_waiting

MAX_LISTED_STAGES = 6
TRAIN_METRIC_LABELS = {
    "local_accuracy": "replica accuracy",
    "test_loss": "test loss",
    "local_test_loss": "replica test loss",
    "bits_per_byte": "bits per byte",
    "disagreement": "consensus distance",
    "gini": "Gini coefficient",
    "sent_bytes_per_step": "traffic per step",
}


def summarize_train(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the final metrics and the configuration of a training run."""
    metrics = document["metrics"]
    protocol = document["protocol"]
    if not metrics:
        return
    labels = TRAIN_METRIC_LABELS | {"accuracy": name_accuracy("accuracy", protocol)}
    yield metrics_table(metrics, labels=labels)
    stages = [
        stage["graph"] + (f" from epoch {stage['epoch']}" if stage["epoch"] > 1 else "")
        for stage in protocol["graphs"]
    ]
    graphs = ", ".join(stages)
    if function := protocol.get("graph_function"):
        graphs = f"{function} ({format_truncated_list(stages, MAX_LISTED_STAGES)})"
    epochs = len(document["tables"]["epochs"])
    has_graph = uses_graph(protocol["algorithm"], protocol)
    method = f"{protocol['algorithm']} on {graphs}" if has_graph else protocol["algorithm"]
    yield (
        f"{protocol['task']}, {method}, "
        f"{protocol['replicas']} replicas; {format_count(epochs, 'epoch')} of "
        f"{format_count(protocol['steps_per_epoch'], 'step')}, "
        f"batch size {protocol['batch_size_per_replica']} per replica"
    )
    yield from _summarize_label_skew(protocol)
    if protocol["algorithm"] in OUTER_SYNC_ALGORITHMS and protocol["engine"] == "processes":
        yield describe_waiting(document["tables"]["epochs"])
    if changes := document["tables"].get("membership"):
        yield (
            f"{format_count(protocol['rounds'], 'round')}, "
            f"{format_count(len(changes) - 1, 'change')} of membership; outer parameters "
            f"{protocol['outer_parameters_sha256'][:12]}"
        )


def _summarize_label_skew(protocol: dict[str, Any]) -> Iterator[SummaryBlock]:
    if "label_skew" in protocol:
        yield f"label skew: {protocol['label_skew']}"


def summarize_bench(document: Document) -> Iterator[SummaryBlock]:
    """Show the tables at each world size. The answer states the result, and the report the rest."""
    tables = document["tables"]
    rows = tables.get("cells", [])
    quality = choose_quality_metric(rows)
    versus = document["protocol"].get("versus", "")  # An interrupted run has no protocol.
    for variant, num_ranks in dict.fromkeys((row["variant"], row["n"]) for row in rows):
        size_rows = _select_rows(rows, variant, num_ranks)
        has_multiple_algorithms = (
            len({row["algorithm"] for row in size_rows} - {BASELINE_ALGORITHM}) > 1
        )
        labeled = _label_rows(size_rows, with_algorithm=has_multiple_algorithms)
        targets = _select_rows(tables.get("targets", []), variant, num_ranks)
        yield f"n = {num_ranks}" + (f", {variant}" if variant else "")
        yield from summarize_tables(
            build_loss_table(labeled, versus),
            build_quality_table(labeled, quality, versus),
            build_metrics_table(labeled),
            build_traffic_table(labeled),
            build_target_table(
                _label_rows(targets, with_algorithm=has_multiple_algorithms), versus
            ),
        )
        for entry in _select_rows(tables.get("target_verdict", []), variant, num_ranks):
            yield entry["sentence"]
        yield ""
    if rows:
        yield from _summarize_label_skew(document["protocol"])
        if not any(row.get("lr") for row in rows):
            yield "degree: maximum number of replicas that one receives from in a step"
        yield f"vs. {versus}: {quality.difference_unit}, paired by seed; CIs are over seeds"
        yield "consensus dist.: mean squared distance of the replicas from their average"
        yield "Gini: dispersion of tensor norms across replicas"
        yield "MB/step: data sent per replica; x all-reduce: relative to all-reduce"
    if tables.get("targets"):
        yield "reached: seeds that reach the target; steps, MB: a replica's cost until then"
        yield f"step ratio: relative to {versus}, paired by seed"


def _select_rows(rows: Sequence[Any], variant: str, num_ranks: int) -> list[Any]:
    return [row for row in rows if (row["variant"], row["n"]) == (variant, num_ranks)]


def _label_rows(rows: Sequence[Any], *, with_algorithm: bool) -> list[Any]:
    return [row | {"label": _format_row_label(row, with_algorithm=with_algorithm)} for row in rows]


def _format_row_label(row: BenchCellKeys, *, with_algorithm: bool) -> str:
    """Return a row's label without the variant, which the table heading already shows."""
    prefix = f"{row['algorithm_name']} " if with_algorithm and row["graph"] != NO_GRAPH else ""
    return prefix + get_plain_label(row)


def summarize_plan(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the predicted communication cost per step at each world size."""
    protocol = document["protocol"]
    config = document["config"]
    megabytes = format_headline(protocol["model_bytes"] / 1e6)
    yield (
        f"{protocol['num_params']:,} parameters, {megabytes} MB; "
        f"{config['bandwidth']}, latency {config['latency']}"
    )
    for entry in document["tables"]["verdict"]:
        size_rows = [row for row in document["tables"]["plan"] if row["n"] == entry["n"]]
        yield ""
        yield short_table(build_cost_table(size_rows), first_header=f"n = {entry['n']}")
        yield from entry["sentences"]
        sync_rows = document["tables"].get("outer_sync", [])
        if sync_rows := [row for row in sync_rows if row["n"] == entry["n"]]:
            yield ""
            yield short_table(build_outer_sync_table(sync_rows))
    yield ""
    yield "copies, MB: mean model copies and data sent per rank and step"
    yield "comm ms: communication time of the busiest rank"
    yield "break-even: latency above which the topology is faster than all-reduce"
    if config["compute_ms"] is not None:
        yield "step: compute plus communication; overlap: the longer of the two"
    if document["tables"].get("outer_sync"):
        yield f"local, diloco: data sent and times per round of {config['inner_steps']} steps"
        yield "throughput: examples per second, relative to the sum of the replicas' speeds"
    yield f"scope: {protocol['scope']}"
    yield "for spectral gaps, see `mlscale decentral graphs`"


def summarize_graphs(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the mixing properties at each world size, and list the topology families."""
    for num_ranks in document["config"]["n"]:
        size_rows = [row for row in document["tables"]["graphs"] if row["n"] == num_ranks]
        yield short_table(build_properties_table(size_rows), first_header=f"n = {num_ranks}")
        yield ""
    for title, meaning in document["protocol"].items():
        yield f"{title}: {meaning}"
    if not document["config"]["graph"]:
        families = [(row["graph"], row["about"]) for row in document["tables"]["families"]]
        yield ""
        yield plain_table("graph", "neighbors of each rank", rows=families)
