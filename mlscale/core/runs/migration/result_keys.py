"""Keys, values and units of results and metric records that have been renamed.

A path is a dotted sequence of old keys, e.g. "tables.layers.damage". `*` stands for any key, and a
list adds no part, so that path names the key in every row of the table.

`metrics.jsonl` has no version, and a resumed run appends today's records to the old ones. Renaming
must therefore leave today's records unchanged: never reuse an old name within a study.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.runs.migration.tables import StudyTable, select_entries
from mlscale.core.runs.migration.units import RENAMED_UNITS

if TYPE_CHECKING:
    from collections.abc import Mapping

_DENSITIES = {"regularised": "regularized", "counts, regularised": "counts, regularized"}
_VERDICTS = {"not told apart": "not significant", "too few seeds to tell": "too few seeds"}

RENAMED_RESULT_KEYS: StudyTable[str] = {
    ("*",): {"protocol.interval": "confidence_interval"},
    ("batch.probe", "batch.study", "interlock.bench"): {"tables.found": "findings"},
    ("batch.probe",): {
        "protocol.batch": "batch_size",
        "tables.branches.batch": "batch_size",
        "tables.forecast.batch": "batch_size",
    },
    ("batch.study",): {"tables.contenders": "methods", "tables.contenders.contender": "method"},
    ("decentral.bench",): {
        "protocol.replicas": "replica_engine",
        "tables.scales.batch": "batch_size",
    },
    ("decentral.bench", "decentral.report"): {
        "tables.cells.neighbours": "neighbors",
        "tables.correlations.measure": "metric",
    },
    ("decentral.graphs",): {
        "tables.graphs.effective_neighbours": "effective_neighbors",
        "tables.graphs.effective_neighbours_99": "effective_neighbors_99",
    },
    ("decentral.plan",): {
        "tables.plan.most_sends": "max_sends",
        "tables.plan.share": "bytes_ratio",
    },
    ("decentral.train",): {
        "protocol.batch_per_replica": "batch_size_per_replica",
        "protocol.replicas_judged": "evaluated_replicas",
        "tables.epochs.neighbours": "neighbors",
    },
    ("doctor",): {"tables.checks.mend": "fix"},
    ("interlock.plan",): {"protocol.head": "head_time", "protocol.hop": "transfer_time"},
    ("interlock.train",): {"protocol.finish": "final_strategy"},
}
"""Today's name of the last key of each path in `result.json`."""

RENAMED_RESULT_VALUES: StudyTable[Mapping[str, str]] = {
    ("atari.study",): {"tables.differences.found": _VERDICTS},
    ("batch.study",): {
        "tables.contenders.verdict": _VERDICTS,
        "tables.contenders.nearest_fixed.verdict": _VERDICTS,
    },
    ("interlock.bench",): {"tables.strategies.verdict": _VERDICTS},
    ("qd.run",): {"metrics.coverage.unit": {"share of cells": "fraction of cells"}},
    ("rl.*",): {"protocol.density": _DENSITIES},
    ("walk.study",): {"tables.splits.verdict": _VERDICTS},
    ("walk.watch",): {"metrics.fell.unit": {"of 1": "fraction of robots"}},
    ("batch.probe",): {
        "tables.branches.verdict": {
            "as before": "baseline",
            "no harm": "no degradation",
            "harm": "degradation",
            "not told": "inconclusive",
        },
    },
    ("decentral.bench", "decentral.report"): {
        "tables.correlations.measure": {"neighbours": "neighbors"},
    },
}
"""Today's spelling of the strings at each path in `result.json`."""

RENAMED_RECORD_KEYS: StudyTable[str] = {
    ("batch.study",): {"contender": "method"},
    ("decentral.train", "decentral.bench"): {"neighbours": "neighbors"},
}
"""Today's name of the last key of each path in a record of `metrics.jsonl`."""

RENAMED_RECORD_VALUES: StudyTable[Mapping[str, str]] = {
    ("rl.*",): {"density": _DENSITIES},
}
"""Today's spelling of the strings at each path in a record of `metrics.jsonl`."""


def rename_result(study: str, document: Mapping[str, Any]) -> dict[str, Any]:
    """Return a result with today's keys, values and units. `config_keys` renames its config."""
    renamed = _rename(study, document, RENAMED_RESULT_KEYS, RENAMED_RESULT_VALUES)
    units = select_entries(RENAMED_UNITS, study)
    return dict(_rename_values(renamed, ["metrics", "*", "unit"], units))


def rename_record(study: str, record: Mapping[str, Any]) -> dict[str, Any]:
    """Return a record of `metrics.jsonl` with today's keys and values."""
    return _rename(study, record, RENAMED_RECORD_KEYS, RENAMED_RECORD_VALUES)


def _rename(
    study: str,
    document: Mapping[str, Any],
    keys: StudyTable[str],
    values: StudyTable[Mapping[str, str]],
) -> dict[str, Any]:
    renamed = dict(document)
    for path, spellings in select_entries(values, study).items():
        renamed = _rename_values(renamed, path.split("."), spellings)
    # Paths consist of old keys, so a key is renamed before the keys that lead to it.
    by_depth = sorted(select_entries(keys, study).items(), key=lambda entry: -entry[0].count("."))
    for path, new_name in by_depth:
        renamed = _rename_key(renamed, path.split("."), new_name)
    return renamed


def _rename_values(value: Any, path: list[str], spellings: Mapping[str, str]) -> Any:
    if isinstance(value, list):
        return [_rename_values(item, path, spellings) for item in value]
    if not path:
        return spellings.get(value, value) if isinstance(value, str) else value
    if not isinstance(value, dict):
        return value
    return {
        key: _rename_values(item, path[1:], spellings) if path[0] in (key, "*") else item
        for key, item in value.items()
    }


def _rename_key(value: Any, path: list[str], new_name: str) -> Any:
    if isinstance(value, list):
        return [_rename_key(item, path, new_name) for item in value]
    if not isinstance(value, dict):
        return value
    if len(path) == 1:
        if new_name in value:  # a user's metric may already have the new name
            return value
        return {new_name if key == path[0] else key: item for key, item in value.items()}
    return {
        key: _rename_key(item, path[1:], new_name) if path[0] in (key, "*") else item
        for key, item in value.items()
    }
