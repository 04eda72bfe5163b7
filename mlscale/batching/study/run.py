"""`mlscale batch study`: one training job per method, learning rate and seed.

All methods get the same seeds, learning rates and sample budget, and are scored by their final
loss, not their best. An interrupted job restarts from scratch and reproduces the same numbers.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from mlscale.batching.config import TrainConfig
from mlscale.batching.study.report import write_report
from mlscale.batching.study.results import (
    FIXED_BATCH_NAME_PREFIX,
    compare_methods,
    make_batch_size_sweep,
)
from mlscale.batching.training.trainer import (
    PROJECTED_WORKER_COUNTS,
    AdaptiveBatchTrainer,
    count_training_samples,
    resolve_controller,
)
from mlscale.core.config import from_dict, to_dict
from mlscale.core.devices import list_job_devices, resolve_device, set_torch_threads
from mlscale.core.engine.factory import make_engine_from_settings
from mlscale.core.engine.jobs import Progress, Record
from mlscale.core.errors import WorkFailed
from mlscale.core.sweep import run_sweep
from mlscale.core.tasks.registry import make_task

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from mlscale.batching.config import StudyConfig
    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.core.tasks.base import Task

TRAINING_JOB_FUNCTION = "mlscale.batching.study.run:run_training_job"
SHARED_CONFIG_FIELDS = (
    "task", "data_dir", "max_train", "epochs", "micro_batch", "optimizer", "momentum",
    "weight_decay", "schedule", "warmup", "lr_rule", "max_grad_norm", "evaluations",
)  # fmt: skip


def run(config: StudyConfig, run: Run) -> Result:
    """Run the missing training jobs and compare the controllers with the fixed batch sizes.

    Raises:
        UserError: A controller is unknown, or the task's data cannot be loaded.
        WorkFailed: A training run failed; `partial` holds the results of the others.
    """
    run.device = device = resolve_device(config.device)
    devices = list_job_devices(device)
    for name in config.controllers:
        resolve_controller(name, 1)  # fail here rather than in every job
    num_samples = count_training_samples(
        TrainConfig(**_get_shared_settings(config)), _make_task(config)
    )
    sweep = make_batch_size_sweep(config)
    grid = sweep.make_grid(
        TRAINING_JOB_FUNCTION, sweep.make_jobs(partial(_make_payload, config), devices)
    )
    engine = make_engine_from_settings(config, devices, ("torch",))
    outcome = run_sweep(run, grid, engine, unit="samples", job_size=num_samples)
    result = compare_methods(config, run, status=outcome.status)
    if run.path is not None and result.tables["contenders"]:
        write_report(run, result)
    return outcome.raise_on_failure(result)


def _make_payload(config: StudyConfig, *, device: str, **point: Any) -> dict[str, Any]:
    """Build the payload of one training job. Controllers start at the smallest fixed batch size."""
    method = point["contender"]
    fixed_sizes = {f"{FIXED_BATCH_NAME_PREFIX}{size}": size for size in config.fixed}
    batch_size = fixed_sizes.get(method, min(config.fixed))
    settings = TrainConfig(
        **_get_shared_settings(config),
        controller="fixed" if method in fixed_sizes else method,
        batch=batch_size,
        lr=point["lr"],
        seed=point["seed"],
        max_batch=max(config.max_batch, batch_size),
    )
    return {"name": method, "settings": to_dict(settings), "device": device}


def _get_shared_settings(config: StudyConfig) -> dict[str, Any]:
    return {name: getattr(config, name) for name in SHARED_CONFIG_FIELDS}


def _make_task(config: StudyConfig | TrainConfig) -> Task:
    return make_task(
        config.task, data_dir=config.data_dir, max_train=config.max_train, seed=config.seed
    )


def run_training_job(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Train one model and yield the test evaluations that are not yet logged; see `Work`."""
    set_torch_threads()
    config = from_dict(TrainConfig, payload["settings"], where="job settings")
    job_fields: Record = {"contender": payload["name"], "lr": config.lr, "seed": config.seed}
    records: list[dict[str, Any]] = []
    trainer = AdaptiveBatchTrainer(config, _make_task(config), payload["device"], records.append)
    num_evaluations = 0
    try:
        while trainer.step < trainer.last_step:
            trainer.advance()
            record = records.pop()
            if "test_loss" in record:
                num_evaluations += 1
                if num_evaluations > len(finished):
                    logged_keys = ("step", "steps", "batch", "test_loss", "accuracy")
                    yield {**job_fields, **{name: record[name] for name in logged_keys}}
                yield Progress({"samples": trainer.step})
    except WorkFailed as error:
        yield {**job_fields, "outcome": "diverged", "why": error.message}
        return
    yield {
        **job_fields,
        "outcome": "complete",
        "seconds": trainer.seconds,
        **{f"rounds_{workers}": trainer.rounds[workers] for workers in PROJECTED_WORKER_COUNTS},
    }
