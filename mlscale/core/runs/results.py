"""The result of a study (metrics with intervals, tables and notes) and its JSON form."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NotRequired, TypedDict

from mlscale.core.runs.schema_ids import RESULT_SCHEMA_ID

RunStatus = Literal["complete", "interrupted", "failed", "unfinished"]


@dataclass(frozen=True, slots=True)
class Metric:
    """A measured value with its unit, sample size and confidence interval.

    Args:
        value: The value, or None if it could not be computed.
        unit: Unit of the value, e.g. "record-normalized".
        n: Number of independent samples that the value summarizes.
        ci95: Bounds of the 95% confidence interval, or None if there is none.
        failed_seeds: Number of seeds that diverged or gave no result, and that the value omits. A
            gate on the metric fails unless this is 0.
        missing: Names of the requested parts that an aggregate omits, such as games without
            scores. A gate on the metric fails unless there are none.
        higher_is_better: The direction of a custom task's metric, if the task declares it.

    Example:
        >>> result = mlscale.run("atari.eval", agent="rainbow")
        >>> metric = result.metrics["hwrns_median"]
        >>> round(metric.value, 3), metric.ci95  # published scores have one run per game
        (0.047, None)
    """

    value: float | None
    unit: str
    n: int
    ci95: tuple[float, float] | None = None
    failed_seeds: int = 0
    higher_is_better: bool | None = None
    missing: tuple[str, ...] = ()


class GateOutcome(TypedDict):
    """An evaluated quality gate. It passes if `value OPERATOR threshold` holds for a complete run.

    The threshold of a "baseline" gate is the baseline's value, worsened by the tolerance. `reason`
    explains a failure, and is empty otherwise. With `--tolerance noise`, `detectable_drop` is the
    change for the worse that fails the gate with a probability of 80%.
    """

    kind: Literal["threshold", "baseline"]
    metric: str
    operator: str
    threshold: float | None
    value: float | None
    ci95: list[float | None] | None
    passed: bool
    reason: str
    baseline: NotRequired[float | None]
    baseline_ci95: NotRequired[list[float | None] | None]
    detectable_drop: NotRequired[float | None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The result of one run. `docs/reference/results.md` describes its JSON form.

    Args:
        study: Study name, e.g. "atari.eval".
        metrics: Headline metrics by name.
        protocol: The evaluation conditions under which the metrics were measured.
        tables: Study-specific data, such as per-game rows, per-agent rows and curves.
        notes: Notes on anything that was skipped, defaulted or approximated.
        status: "failed" and "interrupted" results contain the work completed so far. "unfinished"
            is written before the work starts, so it marks a run that was killed.
        gates: The outcome of each quality gate.
        error: Message of the error that ended the run, if any.
        data_digest: Hash of the data of a `--task` or `--data` run, which baseline checks compare.
        test_set: Identifies the test examples of a run that trains, whatever its training data.

    Example:
        >>> accuracy = mlscale.Metric(0.97, unit="fraction", n=3)
        >>> result = mlscale.Result(study="batch.train", metrics={"accuracy": accuracy})
        >>> result.status, result.metrics["accuracy"].value
        ('complete', 0.97)
    """

    study: str
    metrics: Mapping[str, Metric] = field(default_factory=dict)
    protocol: Mapping[str, Any] = field(default_factory=dict)
    tables: Mapping[str, Any] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    status: RunStatus = "complete"
    gates: tuple[GateOutcome, ...] = ()
    error: str = ""
    data_digest: str = ""
    test_set: Mapping[str, Any] = field(default_factory=dict)


def build_result_document(
    result: Result,
    *,
    seed: int,
    config: Mapping[str, Any],
    artifacts: list[str],
    elapsed_s: float,
    environment: Mapping[str, Any],
) -> dict[str, Any]:
    """Build the `result.json` document, with every NaN or infinity replaced by null."""
    optional = {key: getattr(result, key) for key in ("gates", "error", "data_digest", "test_set")}
    return {
        "schema": RESULT_SCHEMA_ID,
        "study": result.study,
        "status": get_final_status(result),
        "seed": seed,
        "config": to_jsonable(config),
        "protocol": to_jsonable(result.protocol),
        "metrics": metrics_to_json(result.metrics),
        **{key: to_jsonable(value) for key, value in optional.items() if value},
        "tables": to_jsonable(result.tables),
        "notes": list(result.notes),
        "artifacts": artifacts,
        "elapsed_s": round(elapsed_s, 3),
        "environment": to_jsonable(environment),
    }


def get_final_status(result: Result) -> RunStatus:
    """Return the status to record. A complete result with a non-finite metric has diverged."""
    values = [metric.value for metric in result.metrics.values()]
    diverged = any(value is not None and not math.isfinite(value) for value in values)
    return "failed" if diverged and result.status == "complete" else result.status


def metrics_to_json(metrics: Mapping[str, Metric]) -> dict[str, Any]:
    """Return the "metrics" entry of a result document."""
    return {name: _metric_to_json(metric) for name, metric in metrics.items()}


def _metric_to_json(metric: Metric) -> dict[str, Any]:
    interval = list(metric.ci95) if metric.ci95 else None
    document: dict[str, Any] = {
        "value": metric.value,
        "ci95": interval,
        "n": metric.n,
        "unit": metric.unit,
    }
    if metric.failed_seeds:
        document["failed_seeds"] = metric.failed_seeds
    if metric.missing:
        document["missing"] = list(metric.missing)
    if metric.higher_is_better is not None:
        document["higher_is_better"] = metric.higher_is_better
    cleaned: dict[str, Any] = to_jsonable(document)
    return cleaned


def add_metric_source(unit: str, source: str) -> str:
    """Extend a unit by the part that a worst value comes from, such as one of several outputs."""
    return f"{unit}, for {source}".removeprefix(", ")


def get_metric_source(unit: str) -> str:
    """Return the part that `add_metric_source` has named in a unit, or ""."""
    return f", {unit}".partition(", for ")[2]


def is_finite_number(value: Any) -> bool:
    """Return whether a JSON value is a number that converts to a finite float."""
    try:
        return isinstance(value, int | float) and math.isfinite(value)
    except OverflowError:
        return False


def to_jsonable(value: Any) -> Any:
    """Convert NumPy values and tuples to JSON types, and non-finite floats to None."""
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if hasattr(value, "items"):
        return {str(key): to_jsonable(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_jsonable(item) for item in value]
    return value
