"""`mlscale decentral bench` (DBench): graphs, scales and algorithms on equal terms.

At each number of replicas every graph trains with the same seeds, on the same examples in the
same batches, and is compared with all-reduce seed by seed.

Source: the benchmark's questions are those of Xie, Yin, Zhou, Oral and Wang 2025 (arXiv
2509.12213); its protocol is not published, so this one is ours.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from mlscale.core.config import to_dict
from mlscale.core.engine.jobs import Job, Record
from mlscale.core.engine.make import make_engine
from mlscale.core.environment import usable_cpus
from mlscale.core.grid import Grid, GridProgress, run_grid
from mlscale.core.seeding import derive_seed
from mlscale.decentral.bench.report import write_report
from mlscale.decentral.bench.results import outcome
from mlscale.decentral.bench.training_runs import make_cells, scale_at, training_runs_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.decentral.bench.config import BenchConfig
    from mlscale.decentral.bench.training_runs import Cell, Scale

WORK = "mlscale.decentral.bench.job:train_job"
PRELOAD = ("torch._dynamo",)
"""What the first gradient by `torch.func` imports."""
UNFINISHED = "unfinished"
"""Folder of the checkpoints of training runs under way."""
NAMES = ("algorithm", "graph", "n", "seed")


def run(config: BenchConfig, run: Run) -> Result:
    """Run the training runs that are missing and compare all of them.

    Raises:
        UserError: Task, graphs and algorithms do not go together.
        WorkFailed: A training failed; `partial` holds the result of those that did not.
    """
    # As many examples for every number of replicas; graphs that do not fit are left out.
    scales = {n: scale_at(config, n) for n in config.n}
    cells = make_cells(config, run)
    if config.judged < max(config.n):
        run.note(
            f"the accuracy of replicas by themselves is that of {config.judged} of them where "
            "there are more, chosen evenly"
        )

    # A training run for each cell and seed; checkpoints are kept until it is finished.
    folder = None if run.path is None or config.engine == "ray" else run.path / UNFINISHED
    jobs = make_jobs(config, cells, scales, folder)
    busy = max(config.n) if config.replicas == "processes" else 1
    engine = make_engine(
        config.engine,
        num_workers=config.workers or (None if busy == 1 else max(1, usable_cpus() // busy)),
        threads_per_worker=1,
        silence_limit_s=config.silence_limit_s,
        preload=PRELOAD,
    )
    grid = Grid(work=WORK, jobs=jobs, key_of=_key)
    finished = grid.finished(run)
    epochs = {
        job.key: int(job.payload["training"]["epochs"])
        for job in jobs
        if not grid.is_done(job, finished[job.key])
    }
    ended = run_grid(run, grid, engine, take=GridProgress(run, "epoch", epochs).take)
    if folder is not None:
        with suppress(OSError):  # those that failed keep theirs
            folder.rmdir()

    # Every graph beside all-reduce, seed by seed: as tables, and as a page with the graphs drawn.
    training_runs = training_runs_of(run.records, config)
    result = outcome(
        run.study, training_runs, config, scales=list(scales.values()), status=ended.status
    )
    if config.report and run.path is not None:
        drawn = config.drawn(scales[min(config.n)].epochs)
        write_report(run, result, drawn, title=f"DBench on {config.task}")
    return ended.checked(result)


def make_jobs(
    config: BenchConfig, cells: Sequence[Cell], scales: Mapping[int, Scale], folder: Path | None
) -> list[Job]:
    """Return one job for each training, cells taking turns.

    Args:
        config: The benchmark.
        cells: What it compares.
        scales: By number of replicas.
        folder: Where training runs under way keep checkpoints; None for nowhere.
    """
    jobs = []
    for seed in range(config.seed, config.seed + config.seeds):
        for cell in cells:
            names: Record = dict(
                zip(NAMES, (cell.algorithm, cell.graph, cell.n, seed), strict=True)
            )
            training = config.training(
                cell.algorithm, cell.graph, cell.n, seed=seed, epochs=scales[cell.n].epochs
            )
            key = _key(names)
            own = None if folder is None else str((folder / _folder_name(key)).absolute())
            payload = {"cell": names, "training": to_dict(training), "folder": own}
            jobs.append(Job(key, payload))
    return jobs


def _key(names: Mapping[str, Any]) -> str:
    graph = f" on {names['graph']}" if names["graph"] else ""
    return f"{names['algorithm']}{graph}, n = {names['n']}, seed {names['seed']}"


def _folder_name(key: str) -> str:
    """Return a name for a folder; graphs may be called after any file."""
    words = re.sub(r"[^A-Za-z0-9]+", "-", key)[-60:].strip("-")
    return f"{words}-{derive_seed(0, key):08x}"
