"""`mlscale batch study`: contenders by learning rates by seeds, each a training run and a job.

Every contender has as many training runs, the same learning rates and the same samples, and its
last loss counts, not its best. A job that was cut off starts again and comes to the same numbers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.batching.config import TrainConfig
from mlscale.batching.study.results import compare
from mlscale.batching.training.trainer import WORKERS, Trainer, chosen_controller, last_sample
from mlscale.core.config import from_dict, to_dict
from mlscale.core.devices import devices_for_jobs, resolve_device, use_threads
from mlscale.core.engine.jobs import Job, Progress, Record
from mlscale.core.engine.make import engine_for
from mlscale.core.errors import WorkFailed
from mlscale.core.grid import Grid, GridProgress, run_grid
from mlscale.core.tasks.registry import make_task

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from mlscale.batching.config import StudyConfig
    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.core.tasks.base import Task

WORK = "mlscale.batching.study.run:train_job"
SHARED = (
    "task", "data_dir", "max_train", "epochs", "micro_batch", "optimizer", "momentum",
    "weight_decay", "schedule", "warmup", "lr_rule", "max_grad_norm", "evaluations",
)  # fmt: skip


def run(config: StudyConfig, run: Run) -> Result:
    """Train what is missing and compare all of it.

    Raises:
        UserError: There is no such controller, or the task's data cannot be had.
        WorkFailed: A training run failed; `partial` holds the result of those that did not.
    """
    run.device = device = resolve_device(config.device)
    devices = devices_for_jobs(device)
    for name in config.controllers:
        chosen_controller(name, 1)  # refused here, not once in every job
    task = _task(config)
    jobs = [
        Job(
            _key(name, settings["lr"], settings["seed"]),
            {"name": name, "settings": settings, "device": devices[number % len(devices)]},
        )
        for number, (name, settings) in enumerate(training_runs(config))
    ]
    grid = Grid(
        work=WORK,
        jobs=jobs,
        key_of=lambda record: _key(record["contender"], record["lr"], record["seed"]),
    )
    last_step = last_sample(TrainConfig(**_shared(config)), task)
    progress = GridProgress(run, "samples", {job.key: last_step for job in jobs})
    ended = run_grid(run, grid, engine_for(config, devices, ("torch",)), take=progress.take)
    return ended.checked(compare(config, run, status=ended.status))


def training_runs(config: StudyConfig) -> list[tuple[str, dict[str, Any]]]:
    """Return each contender's name and the settings of each of its training runs."""
    contenders = [(f"fixed {batch}", "fixed", batch) for batch in config.fixed]
    contenders += [(name, name, min(config.fixed)) for name in config.controllers]
    shared = _shared(config)
    return [
        (
            name,
            to_dict(
                TrainConfig(
                    **shared,
                    controller=controller,
                    batch=batch,
                    lr=lr,
                    seed=seed,
                    max_batch=max(config.max_batch, batch),
                )
            ),
        )
        for seed in range(config.seed, config.seed + config.seeds)
        for lr in config.lrs
        for name, controller, batch in contenders
    ]


def _shared(config: StudyConfig) -> dict[str, Any]:
    return {name: getattr(config, name) for name in SHARED}


def _task(config: StudyConfig | TrainConfig) -> Task:
    return make_task(
        config.task, data_dir=config.data_dir, max_train=config.max_train, seed=config.seed
    )


def _key(contender: Any, lr: Any, seed: Any) -> str:
    return f"{contender}, lr {lr:g}/{seed}"


def train_job(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Train once, yielding results on the test examples that are not recorded; see `Work`."""
    use_threads()
    config = from_dict(TrainConfig, payload["settings"], where="settings of the job")
    names: Record = {"contender": payload["name"], "lr": config.lr, "seed": config.seed}
    records: list[dict[str, Any]] = []
    trainer = Trainer(config, _task(config), payload["device"], records.append)
    num_tested = 0
    try:
        while trainer.step < trainer.last_step:
            trainer.advance()
            last = records.pop()
            if "test_loss" in last:
                num_tested += 1
                if num_tested > len(finished):
                    kept = ("step", "steps", "batch", "test_loss", "accuracy")
                    yield {**names, **{name: last[name] for name in kept}}
                yield Progress({"samples": trainer.step})
    except WorkFailed as error:
        yield {**names, "outcome": "diverged", "why": error.message}
        return
    yield {
        **names,
        "outcome": "complete",
        "seconds": trainer.seconds,
        **{f"rounds_{workers}": trainer.rounds[workers] for workers in WORKERS},
    }
