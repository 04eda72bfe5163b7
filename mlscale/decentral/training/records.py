"""The keys of the per-epoch records of decentralized training. Standard library only."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import mean
from typing import Any

RESERVED_KEYS = frozenset(
    {"epoch", "step", "lr", "train_loss", "test_loss", "accuracy", "seconds", "waited_s"}
    | {f"local_{key}{end}" for key in ("accuracy", "test_loss") for end in ("", "_min", "_max")}
    | {"disagreement", "gini", "cv", "iod", "qcd", "neighbors", "replicas", "sent_bytes_per_step"}
    | {"algorithm", "graph", "n", "seed", "grid_lr", "validation_loss", "outcome", "why"}
    | {"graph_name"}
)
"""The keys that `decentral train` and `decentral bench` log for any task."""
TASK_METRIC_UNIT = "on the test set, mean model"


def is_task_metric(key: str) -> bool:
    """Return whether a key is neither reserved nor a per-tensor metric such as "gini/NAME"."""
    prefix, separator, _ = key.partition("/")
    return key not in RESERVED_KEYS and not (separator and prefix in ("gini", "cv", "iod", "qcd"))


def list_task_metrics(record: Mapping[str, object]) -> list[str]:
    """Return the keys of a record's task-specific metrics, such as perplexity or custom ones."""
    return [key for key in record if is_task_metric(key)]


def compute_mean_traffic(records: Sequence[Mapping[str, Any]]) -> float:
    """Return the bytes per step of a whole run. A round may end in some epochs and not others."""
    return float(mean(record["sent_bytes_per_step"] for record in records))


def has_waiting_times(records: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether the wait for peers was measured in every epoch. Over NCCL, it is not."""
    return all(record["waited_s"] is not None for record in records)


def describe_waiting(records: Sequence[Mapping[str, Any]]) -> str:
    """Describe the training time, and the fraction of it that the replicas waited for peers."""
    seconds = sum(record["seconds"] for record in records)
    if not has_waiting_times(records):
        return f"{seconds:,.1f} s of training"
    waited_s = sum(record["waited_s"] for record in records)
    return f"{seconds:,.1f} s of training, {waited_s / (seconds or 1):.0%} of it waiting for peers"
