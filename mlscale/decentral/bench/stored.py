"""`mlscale decentral report`: compare stored benchmark and training runs in a new report."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.core.config import from_dict, to_dict
from mlscale.core.errors import UserError
from mlscale.core.runs.migration.documents import fill_selection_losses
from mlscale.core.runs.stored import read_run
from mlscale.core.user_code.trust import format_resume_command
from mlscale.decentral.algorithms.names import uses_graph
from mlscale.decentral.bench.config import BenchConfig
from mlscale.decentral.bench.report import write_report
from mlscale.decentral.bench.results import compare_training_runs
from mlscale.decentral.bench.training_runs import BenchCell, TrainingRun
from mlscale.decentral.bench.tuning import collect_reported_runs
from mlscale.decentral.training.config import TrainConfig, TrainingRecipe

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.core.runs.results import Result
    from mlscale.core.runs.run import Run
    from mlscale.decentral.bench.config import ReportConfig

BENCH_STUDY = "decentral.bench"
TRAIN_STUDY = "decentral.train"
IGNORED_OPTIONS = {"seed", "data_dir", "device", "timeout"} | {
    "checkpoint_every_s",
    "encoding",
    "gradient_checkpointing",
    "loader_workers",
    "use_task_lr",
}
"""Options in which two runs may differ and still count as seeds of one configuration."""
SYNC_OPTIONS = ("sync_dtype", "overlap_sync", "round_seconds", "elastic")


@dataclasses.dataclass(frozen=True, slots=True)
class LoadedRun:
    """A benchmark or training run loaded from its directory.

    Attributes:
        path: The run directory.
        settings: The task and optimizer options, which distinguish runs.
        training_runs: The training runs that it contains.
        plotted_configs: The configurations whose topologies are plotted.
    """

    path: Path
    settings: dict[str, Any]
    training_runs: list[TrainingRun]
    plotted_configs: list[TrainConfig]


def run(config: ReportConfig, run: Run) -> Result:
    """Load the runs and write a report that compares all of their training runs.

    Options that differ between the runs are added to the row labels.

    Raises:
        UserError: A run is not from `bench` or `train`, has no epochs, or duplicates another.
    """
    stored = [load_decentral_run(path, run) for path in config.runs]
    training_runs = _label_variants(stored)
    result = compare_training_runs(
        run.study,
        training_runs,
        protocol=_build_protocol(stored),
    )
    if run.path is not None:
        plotted_configs = [training for loaded in stored for training in loaded.plotted_configs]
        tasks = " and ".join(
            dict.fromkeys(
                str(loaded.settings["model"] or loaded.settings["task"]) for loaded in stored
            )
        )
        write_report(run, result, plotted_configs, title=f"Decentralized training on {tasks}")
    return result


def load_decentral_run(path: Path, run: Run) -> LoadedRun:
    """Load a run of `decentral bench` or `decentral train`.

    Raises:
        UserError: The run belongs to another command, or has no finished epoch.
    """
    stored = read_run(path)
    if stored.study not in (BENCH_STUDY, TRAIN_STUDY):
        raise UserError(
            f"{path} is a {stored.study} run, expected {BENCH_STUDY} or {TRAIN_STUDY}",
            "pass a run directory of `mlscale decentral bench` or `mlscale decentral train`",
        )
    if stored.status != "complete":
        run.note(f"{path} is {stored.status}: using its partial results")
    records = stored.read_records()
    if not any("epoch" in record for record in records):
        resume = format_resume_command(path, stored.config)
        raise UserError(f"{path} has no finished epoch", f"resume with: {resume}")
    if stored.config.get("continue_from") and "test_loss" not in records[-1]:
        raise UserError(f"{path} has no test scores to compare", "see the notes of that run")
    where = str(path / "config.json")
    settings = dict(stored.config)
    rules = {"earlier_rules": ", ".join(stored.result.get("earlier_rules", ())) or None}
    if settings.get("use_task_lr") and (lr := stored.result.get("protocol", {}).get("lr")):
        settings["lr"] = lr  # the task's optimizer replaced the default
    if stored.study == BENCH_STUDY:
        bench = from_dict(BenchConfig, settings, where=where)
        training_runs = collect_reported_runs(fill_selection_losses(records), bench)
        return LoadedRun(
            path, _get_compared_options(bench) | rules, training_runs, bench.drawn(bench.epochs)
        )
    config = from_dict(TrainConfig, settings, where=where)
    has_graph = uses_graph(config.algorithm, stored.result.get("protocol") or {})
    graph = config.graph if has_graph else None
    cell = BenchCell(config.algorithm, graph, config.gpus)
    # An unfinished run is compared at its last epoch, as the note above says.
    training = TrainingRun(cell=cell, seed=config.seed, epochs=records, outcome="trained")
    return LoadedRun(
        path, _get_compared_options(config) | rules, [training], [config] if graph else []
    )


def _get_compared_options(config: BenchConfig | TrainConfig) -> dict[str, Any]:
    names = {field.name for field in dataclasses.fields(TrainingRecipe)} | {"weights", "form"}
    values = to_dict(config)
    options = {name: value for name, value in values.items() if name in names - IGNORED_OPTIONS}
    if values.get("lrs"):
        options["lr"] = "tuned"
    # A benchmark has no sync options, and trains with their defaults.
    return options | {
        field.name: values.get(field.name, field.default)
        for field in dataclasses.fields(TrainConfig)
        if field.name in SYNC_OPTIONS
    }


def _label_variants(stored: Sequence[LoadedRun]) -> list[TrainingRun]:
    """Return all training runs, labeled with the options in which their runs differ."""
    differing = [
        name
        for name in stored[0].settings
        if any(loaded.settings[name] != stored[0].settings[name] for loaded in stored)
    ]
    paths: dict[tuple[BenchCell, int], Path] = {}
    training_runs = []
    for loaded in stored:
        variant = ", ".join(f"{name} {loaded.settings[name]}" for name in differing)
        for training in loaded.training_runs:
            cell = training.cell._replace(variant=variant)
            key = cell, training.seed
            if key in paths:
                raise UserError(
                    f"{paths[key]} and {loaded.path} both contain {cell.algorithm} on "
                    f"{cell.label}, "
                    f"n = {cell.n}, seed {training.seed}",
                    "pass only one of them",
                )
            paths[key] = loaded.path
            training_runs.append(dataclasses.replace(training, cell=cell))
    return training_runs


def _build_protocol(stored: Sequence[LoadedRun]) -> dict[str, Any]:
    """Return the options that all runs share, and the run directories."""
    first = stored[0].settings
    shared = {
        name: value
        for name, value in first.items()
        if value is not None and all(loaded.settings[name] == value for loaded in stored)
    }
    return {**shared, "runs": ", ".join(loaded.path.as_posix() for loaded in stored)}
