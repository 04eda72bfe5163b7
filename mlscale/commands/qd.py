"""`mlscale qd`: quality-diversity search."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from mlscale.commands.base import Command, Invocation
from mlscale.core.gates.declarations import MetricSet, read_conditions
from mlscale.core.trust import is_untrusted_reference
from mlscale.rl.qd.run_config import RUN_PRESETS, RunConfig, select_default_preset
from mlscale.rl.qd.study.config import STUDY_PRESETS, StudyConfig


def _trust_named_task(invocation: Invocation[RunConfig]) -> Invocation[RunConfig]:
    """Trust a custom task that the user named. Resuming the run requires `--trust` again."""
    config = invocation.config
    if ":" in config.task and not is_untrusted_reference(config.task, Path("config.json")):
        return replace(invocation, config=replace(config, trust=True))
    return invocation


RUN_METRICS = MetricSet(
    higher=("qd_score", "coverage", "max_fitness"),
    conditions={
        **read_conditions("protocol", "task", "offset", "descriptors"),
        **read_conditions("config", "cells", "genes", "gene_bounds"),
    },
)
STUDY_METRICS = MetricSet(
    higher=("batch_{size}/qd_score",),
    placeholders=lambda config: {"size": config["batches"]},
    conditions=read_conditions("protocol", "task", "cells"),
)

QD_RUN_COMMAND = Command(
    name="qd.run",
    summary="Run a quality-diversity search and plot the archive.",
    examples=("mlscale qd run --task arm --evaluations 100k",),
    config_type=RunConfig,
    run="mlscale.rl.qd.run:run",
    summarize="mlscale.rl.qd.terminal:summarize_run",
    metrics=RUN_METRICS,
    presets=RUN_PRESETS,
    default_preset=select_default_preset,
    label=lambda config: config.task,
    rewrite=_trust_named_task,
)
QD_STUDY_COMMAND = Command(
    name="qd.study",
    summary="Measure the effect of the batch size on the final archive.",
    examples=("mlscale qd study --seeds 5",),
    config_type=StudyConfig,
    run="mlscale.rl.qd.study.run:run",
    summarize="mlscale.rl.qd.terminal:summarize_study",
    metrics=STUDY_METRICS,
    presets=STUDY_PRESETS,
    label=lambda config: "batches",
)

GROUP_COMMANDS = (QD_RUN_COMMAND, QD_STUDY_COMMAND)
