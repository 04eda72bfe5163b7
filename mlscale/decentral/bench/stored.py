"""`mlscale decentral report`: compare stored benchmark and training runs in a new report."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from mlscale.core.config.serialization import from_dict, to_dict
from mlscale.core.errors import UserError
from mlscale.core.report.answers import NEXT_TOKEN_ACCURACY, name_accuracy
from mlscale.core.runs.migration.documents import fill_selection_losses
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.runs.stored import read_run
from mlscale.core.sweeps.names import name_methods
from mlscale.core.user_code.trust import format_resume_command
from mlscale.decentral.algorithms.names import uses_graph
from mlscale.decentral.bench.combining import LoadedRun, combine_training_runs, list_option_values
from mlscale.decentral.bench.comparison import list_methods, make_comparison
from mlscale.decentral.bench.config import BenchConfig, ReportConfig
from mlscale.decentral.bench.report import write_report
from mlscale.decentral.bench.results import compare_training_runs
from mlscale.decentral.bench.training_runs import BenchCell, TrainingRun
from mlscale.decentral.bench.tuning import GRID_LR_KEY, collect_reported_runs
from mlscale.decentral.training.config import TrainConfig, TrainingRecipe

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


def run(config: ReportConfig, run: Run) -> Result:
    """Load the runs and write a report that compares all of their training runs.

    Options that differ between the runs are added to the row labels. The records of all training
    runs are copied to the log.

    Raises:
        UserError: A run is not from `bench` or `train`, has no epochs, or contradicts another.
    """
    stored = [load_decentral_run(path, run) for path in config.runs]
    training_runs = combine_training_runs(stored, run)
    cells = list(dict.fromkeys(training.cell for training in training_runs))
    names = _name_methods(list_methods(cells), stored, config.names)
    comparison = make_comparison(cells, names, config.versus, run.note)
    if all(loaded.accuracy_name == NEXT_TOKEN_ACCURACY for loaded in stored):
        comparison = dataclasses.replace(comparison, accuracy_name=NEXT_TOKEN_ACCURACY)
    result = compare_training_runs(
        run.study, training_runs, protocol=_build_protocol(stored), comparison=comparison
    )
    _log_training_runs(training_runs, run)
    if all(loaded.test_set == stored[0].test_set for loaded in stored):
        run.test_set = stored[0].test_set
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
    if settings.get("use_task_lr"):
        settings |= _find_task_lrs(stored.config, stored.result.get("protocol") or {}, records)
    accuracy_name = name_accuracy("accuracy", stored.result.get("protocol") or {})
    test_set = stored.result.get("test_set", {})
    if stored.study == BENCH_STUDY:
        bench = from_dict(BenchConfig, settings, where=where)
        methods = [*bench.algorithms, *bench.graphs]
        assigned = name_methods(methods, bench.names).items() - name_methods(methods).items()
        return LoadedRun(
            path,
            _get_compared_options(bench) | rules,
            collect_reported_runs(fill_selection_losses(records), bench),
            bench.drawn(bench.epochs),
            accuracy_name,
            test_set,
            is_benchmark=True,
            lrs=bench.lrs,
            names=dict(assigned),
        )
    config = from_dict(TrainConfig, settings, where=where)
    has_graph = uses_graph(config.algorithm, stored.result.get("protocol") or {})
    graph = config.graph if has_graph else None
    cell = BenchCell(config.algorithm, graph, config.gpus)
    # An unfinished run is compared at its last epoch, as the note above says.
    training = TrainingRun(cell=cell, seed=config.seed, epochs=records, outcome="trained")
    options = _get_compared_options(config) | rules
    return LoadedRun(path, options, [training], [config] if graph else [], accuracy_name, test_set)


def _find_task_lrs(
    config: Mapping[str, Any], protocol: Mapping[str, Any], records: Sequence[Mapping[str, Any]]
) -> dict[str, Any]:
    """Return the `lr` or `lrs` with which the task has replaced the defaults in a stored config."""
    # Without a result, only a benchmark's records name the rates.
    recorded = [record[GRID_LR_KEY] for record in records if GRID_LR_KEY in record]
    if config.get("lrs") and recorded:
        return {"lrs": protocol.get("learning_rates") or sorted(set(recorded))}
    return {"lr": protocol.get("lr") or (recorded[-1] if recorded else config["lr"])}


def _get_compared_options(config: BenchConfig | TrainConfig) -> dict[str, Any]:
    names = {field.name for field in dataclasses.fields(TrainingRecipe)} | {"weights", "form"}
    values = to_dict(config)
    options = {name: value for name, value in values.items() if name in names - IGNORED_OPTIONS}
    if isinstance(config, BenchConfig):
        options["lr"] = config.shared_lr or "tuned"
    # A benchmark has no sync options, and trains with their defaults.
    return options | {
        field.name: values.get(field.name, field.default)
        for field in dataclasses.fields(TrainConfig)
        if field.name in SYNC_OPTIONS
    }


def _name_methods(
    methods: Sequence[str], stored: Sequence[LoadedRun], assignments: Sequence[str]
) -> dict[str, str]:
    """Name the methods as `--names` says, or else as the first benchmark that has named them."""
    defaults = name_methods(methods)
    names = name_methods(methods, assignments)
    for loaded in stored:
        for method, name in loaded.names.items():
            if method in names and names[method] == defaults[method] and name not in names.values():
                names[method] = name
    return names


def _log_training_runs(training_runs: Sequence[TrainingRun], run: Run) -> None:
    """Log the records by seed and epoch, as a benchmark does."""
    run.rewind(0)  # An interrupted report has logged some of them.
    for training in training_runs:
        keys = {
            **training.cell.to_record(),
            "variant": training.cell.variant,
            "seed": training.seed,
        }
        for record in training.epochs:
            run.log(keys | {name: value for name, value in record.items() if name not in keys})
        if training.outcome != "unfinished":
            run.log({**keys, "outcome": training.outcome})


def _build_protocol(stored: Sequence[LoadedRun]) -> dict[str, Any]:
    """Return the options that all runs share, and the run directories."""
    shared = {}
    for name, first in stored[0].settings.items():
        value, *others = list_option_values(stored, name) or [first]
        if value is not None and not others:
            shared[name] = value
    return {**shared, "runs": ", ".join(loaded.path.as_posix() for loaded in stored)}
