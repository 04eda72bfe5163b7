"""Typed rows of the `mlscale decentral` result tables. The keys are those of `result.json`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NotRequired, TypedDict, cast

if TYPE_CHECKING:
    from mlscale.core.statistics.comparison import MeanDifference, SeedSummary


class GraphPropertiesRow(TypedDict):
    """One topology at one world size in `decentral graphs`. See `GraphProperties` for the keys."""

    n: int
    graph: str
    period: int | None
    degree: int
    sends: float
    rho: float
    gap: float
    rounds: int | None
    lambda_min: float | None
    disagreement: float | None
    effective_neighbors: float | None
    effective_neighbors_99: float | None
    symmetric: bool
    keeps_mean: bool
    exact_after: int | None


class CommunicationCostRow(TypedDict):
    """The predicted cost per step of one topology, or of all-reduce, in `decentral plan`.

    Attributes:
        bytes_ratio: The bytes sent relative to all-reduce, or None for a single rank.
        faster_from_us: The break-even latency against all-reduce, or None if it does not apply.
        ms: The communication time of the busiest rank.
    """

    n: int
    graph: str
    sends: float | None
    max_sends: int | None
    bytes: float
    bytes_ratio: float | None
    faster_from_us: float | None
    ms: float
    step_ms: float | None
    overlapped_ms: float | None


NO_GRAPH = "none"
"""The `graph` of a method without a topology. It is not null, since pandas drops null groups."""


class EpochRow(TypedDict):
    """The main keys of a row of the `epochs` table. `training/records.py` lists all keys.

    The test scores are those of the mean model, and are absent if the run reports none.

    Attributes:
        local_accuracy: The mean accuracy of the replicas themselves.
        sent_bytes_per_step: The mean over the replicas.
    """

    epoch: int
    replicas: int
    sent_bytes_per_step: float
    test_loss: NotRequired[float]
    accuracy: NotRequired[float | None]
    local_accuracy: NotRequired[float | None]
    perplexity: NotRequired[float | None]


class BenchCellKeys(TypedDict):
    """The keys that identify a benchmark configuration in a result row.

    Attributes:
        algorithm_name: The algorithm's name in tables and figures.
        label: The name of the topology, or else of the algorithm, followed by the variant.
        versus_algorithm: The algorithm of the configuration that paired differences refer to.
        versus_graph: The topology of that configuration.
    """

    algorithm: str
    graph: str
    n: int
    variant: str
    algorithm_name: str
    label: str
    versus_algorithm: str
    versus_graph: str


class BenchCellRow(BenchCellKeys):
    """One benchmark configuration, summarized over its seeds.

    Attributes:
        seeds: The seeds that finished training. Without any, all metrics are None.
        lr: The base learning rate, if `--lrs` selected it.
        curves: The axes "epoch", "step" and "sent_bytes", and a `MeanCurve` per plotted metric.
        accuracy_name: "accuracy", or "next-token accuracy" for a causal language model.
        difference: The accuracy minus that of the reference, paired by seed. For a task without
            accuracy, it is the difference in test loss.
        loss_difference: The same difference in test loss, for every task.
        local_test_loss: The replicas' mean test loss, for a task without accuracy.
        task_metrics: The mean model's task-specific metrics, such as perplexity or custom ones.
    """

    seeds: list[int]
    diverged: list[int]
    unfinished: list[int]
    accuracy_name: str
    accuracy: SeedSummary | None
    local_accuracy: SeedSummary | None
    test_loss: SeedSummary | None
    local_test_loss: SeedSummary | None
    task_metrics: dict[str, SeedSummary | None]
    disagreement: SeedSummary | None
    gini: SeedSummary | None
    cv: SeedSummary | None
    iod: SeedSummary | None
    qcd: SeedSummary | None
    neighbors: SeedSummary | None
    sent_bytes_per_step: SeedSummary | None
    seconds: SeedSummary | None
    curves: dict[str, Any] | None
    difference: MeanDifference | None
    loss_difference: MeanDifference | None
    lr: float | None


class TuningRow(BenchCellKeys):
    """The final validation loss of one configuration at one rate, over the tuning seeds."""

    lr: float
    seeds: list[int]
    diverged: list[int]
    validation_loss: SeedSummary | None
    is_selected: bool


class TargetRow(BenchCellKeys):
    """The cost of reaching a test loss, which is None unless it was measured for all seeds.

    Attributes:
        num_ending_above: Number of seeds whose final loss is above the target.
        is_reached_at_once: Whether a seed is there at its first evaluation. The steps are then
            only bounded by `max_steps`, and the bytes by `max_bytes`, both means over seeds.
        bytes: Bytes sent per replica.
        steps_ratio: Geometric mean of the ratio to the reference, paired by seed.
        bytes_ratio: The same for the bytes.
    """

    target_loss: float
    seeds: list[int]
    num_reached: int
    num_ending_above: int
    is_reached_at_once: bool
    steps: SeedSummary | None
    bytes: SeedSummary | None
    steps_ratio: SeedSummary | None
    bytes_ratio: SeedSummary | None
    max_steps: float | None
    max_bytes: float | None


class CorrelationRow(TypedDict):
    """The Spearman correlation of one metric with the quality metric across topologies."""

    variant: str
    n: int
    algorithm: str
    algorithm_name: str
    metric: str
    graphs: int
    seeds: list[int]
    tied_seeds: list[int]
    values: list[float]
    mean: float
    ci95: tuple[float, float] | None


class TensorDispersionRow(BenchCellKeys):
    """The dispersion of one parameter tensor's norm in one benchmark configuration."""

    tensor: str
    gini: float
    cv: float
    iod: float
    qcd: float


def get_row_value(row: Mapping[str, object], key: str) -> Any:
    """Return a value of a typed row whose key is known only at run time."""
    return row[key]


def get_metric_summary(row: BenchCellRow, metric: str) -> SeedSummary:
    """Return a metric's summary over seeds, for a row that is known to have it."""
    return cast("SeedSummary", get_row_value(row, metric))


def has_graph(row: BenchCellKeys) -> bool:
    """Return whether a row's algorithm uses a topology."""
    return row["graph"] != NO_GRAPH


def get_plain_label(row: BenchCellKeys) -> str:
    """Return a row's label without its variant."""
    return row["label"].removesuffix(f", {row['variant']}")


def format_method_name(row: BenchCellKeys, rows: Sequence[BenchCellKeys]) -> str:
    """Return a row's label, with its algorithm if the rows have several that use a graph."""
    algorithms = {other["algorithm"] for other in rows if has_graph(other)}
    is_ambiguous = has_graph(row) and len(algorithms) > 1
    return f"{row['algorithm_name']} {row['label']}" if is_ambiguous else row["label"]


def find_reference_row[BenchRowT: BenchCellKeys](
    row: BenchRowT, rows: Sequence[BenchRowT]
) -> BenchRowT | None:
    """Return the other row that a row's paired differences refer to, if there is one."""
    wanted = row["versus_algorithm"], row["versus_graph"], row["n"], row["variant"]
    for other in rows:
        if (other["algorithm"], other["graph"], other["n"], other["variant"]) == wanted:
            return None if other is row else other
    return None
