"""The keys of the per-epoch records of decentralized training. Standard library only."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

RESERVED_KEYS = frozenset(
    {"epoch", "step", "lr", "train_loss", "test_loss", "accuracy", "seconds", "waited_s"}
    | {f"local_{key}{end}" for key in ("accuracy", "test_loss") for end in ("", "_min", "_max")}
    | {"disagreement", "gini", "cv", "iod", "qcd", "neighbours", "replicas", "sent_bytes_per_step"}
    | {"algorithm", "graph", "n", "seed", "outcome", "why"}
)
"""The keys that `decentral train` and `decentral bench` log for any task."""


def is_task_metric(key: str) -> bool:
    """Return whether a key is neither reserved nor a per-tensor metric such as "gini/NAME"."""
    prefix, separator, _ = key.partition("/")
    return key not in RESERVED_KEYS and not (separator and prefix in ("gini", "cv", "iod", "qcd"))


def list_task_metrics(record: Mapping[str, object]) -> list[str]:
    """Return the keys of a record's task-specific metrics, such as perplexity or custom ones."""
    return [key for key in record if is_task_metric(key)]
