"""`mlscale pretrain study`: do encoders need word boundaries?

Every cell is a tokenizer with a way of giving boundaries that it can take. Encoders of all cells
read the same documents in the same steps and are fine-tuned for the same tasks; those of one seed
start from the same weights and are compared with one another.

Source: the question is that of Gow-Smith et al. 2022 (arXiv 2204.04058) and 2024 (arXiv
2401.07923); the grid and its baselines are ours.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING

from mlscale.core.devices import devices_for_jobs, resolve_device
from mlscale.core.engine.make import engine_for
from mlscale.core.errors import UserError
from mlscale.core.files import remove_written
from mlscale.core.grid import Grid, GridProgress, run_grid
from mlscale.core.training.loop import CHECKPOINTS
from mlscale.pretrain.data.steps import Order
from mlscale.pretrain.data.text import text_folder
from mlscale.pretrain.export import FOLDER as MODEL
from mlscale.pretrain.finetune.job import check_texts, task_of
from mlscale.pretrain.finetune.run import without_older_heads
from mlscale.pretrain.runs import keep_number_format, number_format_of
from mlscale.pretrain.study.cells import make_cells, make_texts
from mlscale.pretrain.study.jobs import TUNING, Setup, is_done, key_of, size_of
from mlscale.pretrain.study.results import outcome

if TYPE_CHECKING:
    from mlscale.core.engine.jobs import Job
    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.pretrain.finetune.tasks.base import Task
    from mlscale.pretrain.study.config import StudyConfig

WORK = "mlscale.pretrain.study.jobs:cell_job"
PRELOAD = ("torch._dynamo", "sklearn.metrics")


def run(config: StudyConfig, run: Run) -> Result:
    """Train the encoders that are missing and compare all of them.

    Args:
        config: The grid.
        run: With a directory, which keeps tokens and models.

    Raises:
        UserError: The corpus or a task cannot be read, or there is too little text for a step.
        WorkFailed: A training run failed; `partial` holds the result of those that did not.
    """
    if run.path is None:
        raise ValueError("a grid needs a run with a directory")
    # Tasks, tokenizers and text: what cannot be read is refused before any training.
    run.device = resolve_device(config.device)
    tasks = load_tasks(config, run)
    cells = make_cells(config)
    with text_folder(run) as folder:
        texts = make_texts(config, cells, run, folder)
        for scale in config.scales:  # too little text for a step
            settings = config.pretraining("none", scale, seed=config.seed, tokenizer=None)
            Order(next(iter(texts.values())).chars_D, settings.step_chars, config.seed)
    # One job for each cell and seed: an encoder is trained, then fine-tuned for every task.
    number_format = number_format_of("auto", run)
    setup = Setup(
        config=config,
        cells=cells,
        texts=texts,
        tasks=tasks,
        devices=devices_for_jobs(run.device),
        number_format=number_format,
        folder=run.path.absolute(),
    )
    jobs = setup.jobs()
    grid = without_older_heads(
        run,
        Grid(work=WORK, jobs=jobs, key_of=key_of, is_done=is_done, tidy=_keep_model, what="jobs"),
    )
    # Run those that are not finished, and compare all.
    engine = engine_for(config, setup.devices, PRELOAD)
    ended = run_grid(
        run,
        grid,
        engine,
        take=GridProgress(run, "chars", {job.key: size_of(job) for job in jobs}).take,
        begin=lambda: keep_number_format(number_format, run),
    )
    return ended.checked(outcome(run, setup, status=ended.status))


def load_tasks(config: StudyConfig, run: Run) -> dict[str, Task]:
    """Return the tasks by how the configuration writes them, telling what to bear in mind.

    Raises:
        UserError: One cannot be read, two have one name, or it had other texts before.
    """
    tasks: dict[str, Task] = {}
    for written in config.tasks:
        try:
            task = task_of(config.tuning(written, seed=config.seed, ckpt=Path()))
        except UserError as error:
            raise UserError(error.message, error.hint and _without_flag(error.hint)) from error
        if task.name in {other.name for other in tasks.values()}:
            raise UserError(f"--tasks has two called {task.name}", "rename one of the files")
        check_texts(task, [one for one in run.records if one.get("task") == task.name])
        for note in (task.source.sentence(), *task.notes):
            run.note(_without_flag(note))
        tasks[written] = task
    return tasks


def _without_flag(advice: str) -> str:
    """Return advice on `finetune --kind` for this command, where it is a setting without a flag."""
    value = re.fullmatch(r"--kind (\w+)", advice)
    if value:
        return f'"kind": "{value[1]}" in a --config file'
    return advice.replace("--kind", '"kind" in a --config file')


def _keep_model(job: Job) -> None:
    """Remove the checkpoints of a finished job."""
    if job.payload["pretraining"]:
        folder = Path(job.payload["pretraining"]["folder"])
        remove_written(folder / TUNING)
        if (folder / MODEL).is_dir():  # it stays, for tasks to come; else all that there is
            remove_written(folder / CHECKPOINTS)
