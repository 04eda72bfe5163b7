"""`mlscale qd`: quality-diversity search."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from mlscale.commands.base import Command, Invocation
from mlscale.core.gates.declarations import ALL_METRICS, MetricSet, at_least_zero, read_conditions
from mlscale.core.runs.files import RunPolicy
from mlscale.core.runs.state_files import CHECKPOINT_FILES, in_directory
from mlscale.core.user_code.trust import is_untrusted_reference
from mlscale.rl.qd.run_config import RUN_PRESETS, RunConfig, select_default_preset
from mlscale.rl.qd.study.config import (
    STUDY_PRESETS,
    StudyConfig,
    get_task_defaults,
    select_default_study_preset,
)


def _trust_named_task[ConfigT: (RunConfig, StudyConfig)](
    invocation: Invocation[ConfigT],
) -> Invocation[ConfigT]:
    """Trust a custom task that the user named. Resuming the run requires `--trust` again."""
    config = invocation.config
    if ":" in config.task and not is_untrusted_reference(config.task, Path("config.json")):
        return replace(invocation, config=replace(config, trust=True))
    return invocation


RUN_METRICS = MetricSet(
    higher=("qd_score", "coverage", "max_fitness", "held_out_fitness"),
    conditions={
        **read_conditions("protocol", "task", "offset", "descriptors", "qd_score"),
        **read_conditions("config", "cells", "genes", "gene_bounds"),
    },
    worst_values=at_least_zero("coverage"),
)
STUDY_METRICS = MetricSet(
    higher=("batch_{size}/qd_score",),
    placeholders=lambda config: {"size": config["batch_sizes"]},
    conditions={
        **read_conditions("protocol", "task", "cells", "qd_score"),
        # The protocol has the resolved values, and the config only those that were given.
        "offset": ("protocol.offset", "config.offset"),
        "descriptors": ("protocol.descriptors", "config.descriptor"),
        **read_conditions("config", "genes", "gene_bounds"),
    },
    over_seeds=ALL_METRICS,
)

QD_RUN_COMMAND = Command(
    name="qd.run",
    summary="Run a quality-diversity search and plot the archive.",
    examples=("mlscale qd run --task arm --evaluations 100k",),
    config_type=RunConfig,
    run="mlscale.rl.qd.run:run",
    summarize="mlscale.rl.qd.terminal:summarize_run",
    answer="mlscale.rl.qd.answer:answer_run",
    metrics=RUN_METRICS,
    presets=RUN_PRESETS,
    default_preset=select_default_preset,
    label=lambda config: config.task,
    list_main_files=lambda _config: {"solutions": "archive.csv"},
    rewrite=_trust_named_task,
)
QD_STUDY_COMMAND = Command(
    name="qd.study",
    summary="Measure the effect of the batch size on the final archive.",
    examples=("mlscale qd study --seeds 5", "mlscale qd study --task quadruped"),
    config_type=StudyConfig,
    run="mlscale.rl.qd.study.run:run",
    summarize="mlscale.rl.qd.study.terminal:summarize_study",
    answer="mlscale.rl.qd.study.answer:answer_study",
    metrics=STUDY_METRICS,
    presets=STUDY_PRESETS,
    default_preset=select_default_study_preset,
    defaults=get_task_defaults,
    label=lambda config: "batches" if config.task == "arm" else f"{config.task}-batches",
    rewrite=_trust_named_task,
    policy=RunPolicy(state=in_directory("unfinished/**", CHECKPOINT_FILES)),
)

GROUP_COMMANDS = (QD_RUN_COMMAND, QD_STUDY_COMMAND)
