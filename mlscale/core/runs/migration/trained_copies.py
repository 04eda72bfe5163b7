"""The manifest of a run of an earlier release, which trained on the copies of held-out examples."""

from __future__ import annotations

import dataclasses
from typing import Any

from mlscale.core.inputs.decisions import COPIES_QUESTION
from mlscale.core.runs.manifest import RunManifest
from mlscale.core.runs.migration.changed_rules import FINETUNING_STUDIES
from mlscale.core.runs.migration.settings import TASK_STUDIES


def keep_trained_copies(study: str, config: Any, manifest: RunManifest) -> RunManifest:
    """Make a run that has saved work without deciding on the copies resume with its examples."""
    if not _has_rule_for_copies(study, config):
        return manifest
    return dataclasses.replace(manifest, decisions={COPIES_QUESTION: False} | manifest.decisions)


def _has_rule_for_copies(study: str, config: Any) -> bool:
    if study in TASK_STUDIES:
        return bool(config.model or (config.task.startswith("text-") and config.data_dir))
    if study == "quant.recipe":  # up to 0.7.0; the others up to 0.6.0
        return config.data_dir is not None
    return study in (*FINETUNING_STUDIES, "tokenize.compare")
