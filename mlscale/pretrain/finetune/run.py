"""`mlscale pretrain finetune`: a trained encoder learns a task, several times, beside baselines.

Each training run is a job and a function of its model and seed alone.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from mlscale.core.config import to_dict
from mlscale.core.devices import devices_for_jobs, resolve_device
from mlscale.core.engine.jobs import Job, Record
from mlscale.core.engine.make import engine_for
from mlscale.core.files import remove_written
from mlscale.core.grid import Grid, GridProgress, run_grid
from mlscale.pretrain.finetune.job import (
    BAG_OF_WORDS,
    TRAINED,
    check_texts,
    chosen,
    task_of,
    with_whole_paths,
)
from mlscale.pretrain.finetune.model import keep_best, kept_folder
from mlscale.pretrain.finetune.results import outcome
from mlscale.pretrain.runs import (
    has_legacy_tokenization,
    keep_number_format,
    keep_tokenization,
    number_format_of,
)
from mlscale.pretrain.trained import load_trained

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.pretrain.finetune.config import FinetuneConfig

WORK = "mlscale.pretrain.finetune.job:tune_job"
PRELOAD = ("torch._dynamo", "sklearn.metrics")
UNFINISHED = "unfinished"
"""Folder of the checkpoints of training runs under way."""


def run(config: FinetuneConfig, run: Run) -> Result:
    """Run the training runs that are missing and compare all of them.

    Raises:
        UserError: The model or the task cannot be read.
        WorkFailed: A training run failed; `partial` holds the result of those that did not.
    """
    # The model, the task, and what to bear in mind about it.
    run.device = resolve_device(config.device)
    number_format: Any = number_format_of(config.number_format, run)
    config = replace(config, number_format=number_format)
    legacy = has_legacy_tokenization(run)
    trained = load_trained(config.ckpt, legacy=legacy)
    task = task_of(config)
    check_texts(task, run.records)
    run.note(task.source.sentence())
    for note in (*trained.notes, *task.notes):
        run.note(note)
    # One job for each model and seed.
    folder = None if run.path is None or config.engine == "ray" else run.path / UNFINISHED
    devices = devices_for_jobs(run.device)
    jobs = make_jobs(
        config,
        data=task.source.sha256,
        devices=devices,
        folder=folder,
        kept=run.path,
        legacy=legacy,
    )
    grid = without_older_heads(run, Grid(work=WORK, jobs=jobs, key_of=key_of))
    # Train those that are not finished.
    engine = engine_for(config, devices, PRELOAD)
    steps = config.epochs * -(-len(chosen(task, config)) // config.batch)

    def begin() -> None:
        if trained.library is not None and not legacy:
            keep_tokenization(run)
        keep_number_format(number_format, run)

    ended = run_grid(
        run,
        grid,
        engine,
        take=GridProgress(run, "step", {job.key: steps for job in jobs}).take,
        begin=begin,
    )
    if folder is not None and not ended.failures:
        remove_written(folder)
    # Compare them, and keep the best model.
    result = outcome(run, config, task, trained, status=ended.status)
    kept = keep_best(run, [one for one in run.records if is_kept(one)])
    result = replace(result, protocol={**result.protocol, "model": kept})
    if kept and trained.for_tuning().boundary.table:
        run.note("the model takes boundary_ids beside input_ids: model/README.md says how")
    return ended.checked(result)


def without_older_heads(run: Run, grid: Grid) -> Grid:
    """Return a grid in which models of an earlier version, with another head, are trained anew.

    Their scores would stand beside others in one mean. A grid that is finished stays as it is.
    """
    finished = grid.finished(run)
    if all(grid.is_done(job, finished[job.key]) for job in grid.jobs):
        return grid
    has_head = {
        _names(record): "head" in record
        for record in run.records
        if record.get("outcome") == "trained" and record.get("model") not in (None, BAG_OF_WORDS)
    }
    older = {names for names, has in has_head.items() if not has}
    if older:
        run.note(f"{len(older)} models of an earlier version had another head: trained anew")
    return replace(
        grid, key_of=lambda record: "" if _names(record) in older else grid.key_of(record)
    )


def _names(record: Mapping[str, Any]) -> tuple[object, ...]:
    """Return what tells the models of a run apart, also those of `mlscale pretrain study`."""
    names = ("task", "model", "seed", "scale", "tokenizer", "boundary")
    return tuple(record.get(name) for name in names)


def is_kept(record: Mapping[str, Any]) -> bool:
    """Return whether a record is of a training run whose model may be kept."""
    return record["model"] == TRAINED and record.get("outcome") == "trained"


def make_jobs(
    config: FinetuneConfig,
    *,
    data: str,
    devices: Sequence[str],
    folder: Path | None,
    kept: Path | None = None,
    legacy: bool = False,
) -> list[Job]:
    """Return one job for each training run; bags of words have no seed, so there is one of them.

    Args:
        config: The model, the task and the baselines.
        data: Hash of the task's texts.
        devices: Where they train, taking turns.
        folder: Of checkpoints; None for nowhere.
        kept: The run's directory, for models; None for nowhere.
        legacy: Keep `AutoTokenizer`'s IDs, to resume a run of an earlier version.
    """
    settings = to_dict(with_whole_paths(config))
    jobs: list[Job] = []
    for seed in range(config.seed, config.seed + config.seeds):
        for model in (TRAINED, *config.floors):
            if model == BAG_OF_WORDS and seed != config.seed:
                continue
            names: Record = {"model": model, "seed": seed}
            own = f"{model}-{seed}-{data[:8]}"
            payload = {
                "names": names,
                "config": settings,
                "data": data,
                "legacy": legacy,
                "device": devices[len(jobs) % len(devices)],
                "folder": None if folder is None else str((folder / own).absolute()),
                "kept": None if kept is None or model != TRAINED else str(kept_folder(kept, seed)),
            }
            jobs.append(Job(key_of(names), payload))
    return jobs


def key_of(names: Mapping[str, Any]) -> str:
    """Return what a training run is called, of a record's names."""
    return f"{names['model']}, seed {names['seed']}"
