"""`mlscale pretrain study`: test whether word-boundary information helps encoders.

Each cell combines a tokenizer with a compatible word-boundary method. All encoders see the same
documents in the same steps and are fine-tuned on the same tasks. Encoders with the same seed start
from the same weights and are compared pairwise.

The question is from Gow-Smith et al. 2022 (arXiv 2204.04058) and 2024 (arXiv 2401.07923). The grid
and its baselines are specific to mlscale.
"""

from __future__ import annotations

import functools
from pathlib import Path

from mlscale.core.data.corpus.read import names_corpus_column
from mlscale.core.data.labeled.base import LabeledDataset
from mlscale.core.data.reader_flags import replace_flags_in_errors
from mlscale.core.engine.factory import make_job_engine
from mlscale.core.engine.jobs import Job
from mlscale.core.errors import UserError
from mlscale.core.resources.allocations import Allocation
from mlscale.core.resources.devices import describe_device
from mlscale.core.resources.size_checks import fit_sweep, override
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.sweeps.grid import JobGrid
from mlscale.core.sweeps.seed_sweep import run_sweep
from mlscale.core.system.files import remove_if_only_run_files
from mlscale.core.training.loop import CHECKPOINTS_DIR
from mlscale.pretrain.data.corpus import open_corpus_directory
from mlscale.pretrain.data.steps import DocumentSampler
from mlscale.pretrain.export import MODEL_DIR_NAME
from mlscale.pretrain.finetune.job import check_dataset_unchanged, load_configured_task
from mlscale.pretrain.memory import MIN_TOKENS_PER_CHAR, EncoderSize, estimate_pretraining
from mlscale.pretrain.runs import record_dtype, resolve_run_dtype
from mlscale.pretrain.study.cells import make_grid_cells, prepare_corpora
from mlscale.pretrain.study.config import StudyConfig
from mlscale.pretrain.study.jobs import (
    FINETUNE_CHECKPOINTS_DIR_NAME,
    StudySetup,
    count_job_chars,
    get_job_key,
    is_job_done,
)
from mlscale.pretrain.study.results import build_study_result
from mlscale.pretrain.training.config import MODEL_SCALES, RunConfig

GRID_CELL_JOB_FUNCTION = "mlscale.pretrain.study.jobs:run_cell_job"
PRELOADED_MODULES = ("torch._dynamo", "sklearn.metrics")

READER_FLAG_REPLACEMENTS = {r"--task\b": "--tasks", "--data ": "--tasks NAME="}


def run(config: StudyConfig, run: Run) -> Result:
    """Pretrain and fine-tune the missing encoders of the grid, then compare all of them.

    The run must have a directory, which stores the tokenized corpora and the models.

    Raises:
        UserError: The corpus or a task cannot be read, or the corpus is smaller than one batch.
        WorkFailed: A job failed. `partial` holds the result of the other jobs.
    """
    if run.path is None:
        raise ValueError("pretrain study requires a run with an output directory")
    # Load all inputs first, so that invalid ones fail before any training.
    engine = make_job_engine(config, PRELOADED_MODULES)
    dtype = resolve_run_dtype(config.dtype, run, engine)
    run.reporter.note(describe_device(dtype, engine.device or "cpu"))
    tasks = load_study_tasks(config, run)
    cells = make_grid_cells(config)
    estimate = functools.partial(_estimate_job, device=engine.device or "cpu")
    engine = fit_sweep(config, run, engine, estimate, jobs_per_seed=len(cells))
    with open_corpus_directory(run) as directory:
        texts = prepare_corpora(config, cells, run, directory)
        for scale in config.scales:  # fail if the corpus is smaller than one batch
            settings = config.pretraining("none", scale, seed=config.seed, tokenizer=None)
            DocumentSampler(next(iter(texts.values())).chars_D, settings.step_chars, config.seed)
    # Create one job per cell and seed.
    setup = StudySetup(
        config=config,
        cells=cells,
        texts=texts,
        tasks=tasks,
        dtype=dtype,
        run_dir=run.path.absolute(),
    )
    jobs = setup.make_jobs()
    grid = JobGrid(
        work=GRID_CELL_JOB_FUNCTION,
        jobs=jobs,
        get_job_key=get_job_key,
        is_done=is_job_done,
        cleanup=_remove_job_checkpoints,
        job_label="jobs",
    )
    # Run the unfinished jobs and compare the results.
    outcome = run_sweep(
        run,
        grid,
        engine,
        unit="chars",
        job_size={job.key: count_job_chars(job) for job in jobs},
        begin=lambda: record_dtype(dtype, run),
    )
    result = build_study_result(run, setup, grid.select_records(run), status=outcome.status)
    return outcome.raise_on_failure(result)


def _estimate_job(config: StudyConfig, device: str) -> list[Allocation]:
    """Estimate the resources for pretraining at the largest scale."""
    scale = max(config.scales, key=lambda name: MODEL_SCALES[name].width)
    return estimate_pretraining(
        override(RunConfig(), scale=scale, batch_chars=config.batch_chars),
        EncoderSize.from_scale(scale, 0),
        tokens_per_char=MIN_TOKENS_PER_CHAR,
        dtype=config.dtype,
        device=device,
    )


def load_study_tasks(config: StudyConfig, run: Run) -> dict[str, LabeledDataset]:
    """Load the study's tasks, keyed by their `--tasks` entry, and report their notes.

    Raises:
        UserError: A task cannot be read, two tasks share a name, or a task's data has changed.
    """
    tasks: dict[str, LabeledDataset] = {}
    is_text_for_corpus = names_corpus_column(config)
    for spec in config.tasks:
        settings = config.tuning(spec, seed=config.seed, ckpt=Path())
        with replace_flags_in_errors(READER_FLAG_REPLACEMENTS):
            task = load_configured_task(settings, is_text_for_corpus=is_text_for_corpus)
        if task.name in {other.name for other in tasks.values()}:
            raise UserError(f"--tasks has two tasks named {task.name}", "rename one of the files")
        check_dataset_unchanged(
            task, [record for record in run.records if record.get("task") == task.name]
        )
        for note in (task.source.format_summary(), *task.notes):
            run.note(note)
        tasks[spec] = task
    return tasks


def _remove_job_checkpoints(job: Job) -> None:
    """Remove the checkpoints of a finished job, keeping its exported model."""
    if job.payload["pretraining"]:
        run_dir = Path(job.payload["pretraining"]["folder"])
        remove_if_only_run_files(run_dir / FINETUNE_CHECKPOINTS_DIR_NAME)
        if (run_dir / MODEL_DIR_NAME).is_dir():  # otherwise the checkpoints are the only copy
            remove_if_only_run_files(run_dir / CHECKPOINTS_DIR)
