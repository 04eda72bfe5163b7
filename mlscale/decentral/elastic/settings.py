"""The settings that all replicas of an elastic run must share."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torch import nn

from mlscale.core.distributed.agreement import ANY_PATH, get_shared_settings
from mlscale.core.training.modes import BATCH_NORM_TYPES
from mlscale.core.user_code.trust import is_file_reference
from mlscale.decentral.training.setup import TrainingSetup
from mlscale.supervised.tasks.validation import BatchDivisionNote

PER_REPLICA_SETTINGS = (
    "address",
    "coordinator",
    "min_replicas",
    "micro_batch_size",
    "dtype",  # its default depends on the device, and the replicas exchange float32 weights
    "template_date",  # the digest of the examples covers it
    "continue_from",  # its checkpoints are compared as input
    "judged",
    "judged_every_epochs",
)
PATH_SETTINGS = ("model", "data", "test_data")
"""These may be local paths, whose content is compared as input."""


def get_run_settings(setup: TrainingSetup, model: nn.Module) -> dict[str, Any]:
    """Return the settings on which the result depends, for `describe_launch`."""
    config = setup.config
    settings = get_shared_settings(config, **dict.fromkeys(PER_REPLICA_SETTINGS))
    for name in PATH_SETTINGS:
        if settings[name] and Path(settings[name]).exists():
            settings[name] = ANY_PATH
    if is_file_reference(config.task):
        settings["task"] = f"{ANY_PATH}:{config.task.rpartition(':')[2]}"
    micro_batch_size = min(config.micro_batch_size or setup.batch_size, setup.batch_size)
    if any(isinstance(module, BATCH_NORM_TYPES) and module.training for module in model.modules()):
        settings["--micro-batch-size, on which batch norm depends,"] = micro_batch_size
    elif any(isinstance(note, BatchDivisionNote) for note in setup.task.notes):
        settings["--micro-batch-size, on which this task depends,"] = micro_batch_size
    return settings
