"""Fields that stored results lack, because their release did not write them yet.

A field that follows from the others is computed. One that was not measured is null or empty.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

Document = dict[str, Any]

COMPARABLE_CORPUS_HASHES = ((True, False), (True, None))
"""Groups of values of a corpus's `usage.is_complete`, within which its hashes can be compared.

Results of 0.2.0 lack that field, and hashed all of a large corpus instead of the part that is read.
"""


def _fill_batch_study(document: Document) -> None:
    # None would mean that no method completed every seed.
    document["tables"].setdefault("recommendation", {})
    for row in document["tables"].get("methods", ()):
        row.setdefault("name", row["method"])
        if nearest := row.get("nearest_fixed"):
            nearest.setdefault("name", nearest["method"])


def _fill_decentral_bench(document: Document) -> None:
    tables = document["tables"]
    document["protocol"].setdefault("versus", "all-reduce")
    for name in ("cells", "lr_tuning", "targets", "tensors"):
        for row in tables.get(name, ()):
            row["graph"] = row["graph"] or "none"
            row.setdefault("versus_algorithm", "allreduce")
            row.setdefault("versus_graph", "none")
    for name in ("cells", "lr_tuning", "targets", "tensors", "correlations", "verdict"):
        for row in tables.get(name, ()):
            row.setdefault("algorithm_name", row["algorithm"])
    for row in tables.get("cells", ()):
        row.setdefault("accuracy_name", "accuracy")


def _fill_interlock_train(document: Document) -> None:
    document["protocol"].setdefault("local_loss_weight", 0.0)


def _fill_interlock_bench(document: Document) -> None:
    document["tables"].setdefault("costs", [])


def _fill_probe(document: Document) -> None:
    table = document["tables"].get("recommendation")
    if table and "verdict" not in table:
        error = table["models"]["w8a8"]["error"]
        is_acceptable = (math.inf if error is None else error) <= table["acceptable_error"]
        status = "good enough" if is_acceptable else "not good enough"
        table["verdict"] = {"status": status, "reason": None}
    if table:
        table.setdefault("compares_schemes", True)


def add_best_export(document: Document) -> Document:
    """Name the export that a probe recommends. Up to 0.6.0, it was always that of `keep.json`."""
    tables = document.get("tables")
    if not isinstance(tables, dict) or not isinstance(tables.get("recommendation"), dict):
        return document
    table = {"best": "recommended", "formats": ["mlscale"]} | tables["recommendation"]
    return document | {"tables": tables | {"recommendation": table}}


def _fill_quantize(document: Document) -> None:
    document["protocol"].setdefault("format", "mlscale")
    document["tables"].setdefault("verification", None)
    document["tables"].setdefault("unused_tensors", None)
    if task := document["tables"].get("task"):
        task.setdefault("kind", "texts")
        task.setdefault("others", [])
    if compared := document["protocol"].get("compared_on"):
        compared.setdefault("is_per_example", False)
        compared.setdefault("weak_evidence", None)


def _fill_pretrain_study(document: Document) -> None:
    for finding in document["tables"].get("answers", ()):
        finding.setdefault("over_texts", False)


_FILLERS: dict[str, Callable[[Document], None]] = {
    "batch.study": _fill_batch_study,
    "decentral.bench": _fill_decentral_bench,
    "decentral.report": _fill_decentral_bench,
    "interlock.train": _fill_interlock_train,
    "interlock.bench": _fill_interlock_bench,
    "quant.probe": _fill_probe,
    "quant.quantize": _fill_quantize,
    "pretrain.study": _fill_pretrain_study,
}


def fill_result_fields(study: str, document: Document) -> None:
    """Add the missing fields to a result with today's keys. One without tables stays as it is."""
    if study in _FILLERS and document.get("tables") and document.get("protocol"):
        _FILLERS[study](document)


def fill_failed_seeds(document: Document, count: Callable[[Document, str, Any], int]) -> None:
    """Add `failed_seeds` to the metrics of a result that does not record them.

    Args:
        document: The result.
        count: The command's `MetricSet.count_failed_seeds`, which this package cannot import.
    """
    for name, metric in document["metrics"].items():
        if num_failed := count(document["config"], name, metric.get("n")):
            metric.setdefault("failed_seeds", num_failed)
