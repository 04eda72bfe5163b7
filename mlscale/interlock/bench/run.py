"""`mlscale interlock bench`: one training job per strategy, learning rate and seed.

A job trains all stages in one process, which gives the same numbers as one process per stage. An
interrupted job restarts from scratch and reproduces the same numbers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from mlscale.core.config import from_dict, to_dict
from mlscale.core.devices import set_torch_threads
from mlscale.core.engine.factory import make_engine_from_settings
from mlscale.core.engine.jobs import Progress, Record
from mlscale.core.errors import WorkFailed
from mlscale.core.sweep import run_sweep
from mlscale.core.tasks.base import evaluate_models
from mlscale.interlock.bench.costs import measure_costs
from mlscale.interlock.bench.report import write_report
from mlscale.interlock.bench.results import compare_strategies_with_1f1b, make_sweep
from mlscale.interlock.config import TrainConfig
from mlscale.interlock.stage import accumulate_pipeline_gradients
from mlscale.interlock.training.learner import StageTrainer, build_pipeline_setup

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.interlock.config import BenchConfig

WORKER_ENTRY_POINT = "mlscale.interlock.bench.run:train_job"
PRELOADED_MODULES = ("torch._dynamo",)
"""Modules that the FLOP counter would otherwise import in each worker."""


def run(config: BenchConfig, run: Run) -> Result:
    """Run the missing training jobs, compare the strategies and measure their costs.

    Raises:
        UserError: The network cannot be split into that many stages, or the task's data cannot be
            loaded.
        WorkFailed: A training run failed; `partial` holds the results of the others.
    """
    run.device = "cpu"
    pipeline = build_pipeline_setup(config.training("end-to-end", config.lrs[0], config.seed))
    if config.micro_batches < config.stages:
        run.note(
            f"1F1B needs at least {config.stages} micro-batches; with {config.micro_batches}, the "
            "baseline schedule is GPipe, which takes the same time"
        )

    def make_payload(strategy: str, lr: float, seed: int) -> dict[str, Any]:
        return {"name": strategy, "settings": to_dict(config.training(strategy, lr, seed))}

    sweep = make_sweep(config)
    grid = sweep.make_grid(WORKER_ENTRY_POINT, sweep.make_jobs(make_payload))
    engine = make_engine_from_settings(config, ("cpu",), PRELOADED_MODULES)
    outcome = run_sweep(run, grid, engine, unit="epochs", job_size=config.epochs)
    result = compare_strategies_with_1f1b(
        config, run, measure_costs(config, pipeline), status=outcome.status
    )
    if run.path is not None and result.tables["strategies"]:
        write_report(run, result)
    return outcome.raise_on_failure(result)


def train_job(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Train one model and yield the per-epoch evaluations that are not yet logged; see `Work`."""
    set_torch_threads()
    config = from_dict(TrainConfig, payload["settings"], where="job settings")
    job_fields: Record = {"strategy": payload["name"], "lr": config.lr, "seed": config.seed}
    pipeline = build_pipeline_setup(config)
    learners = [StageTrainer(pipeline, index, None) for index in range(config.stages)]
    stages = [learner.stage for learner in learners]
    network = nn.Sequential(*(stage.body for stage in stages))
    for epoch in range(config.epochs):
        network.train()
        for learner in learners:
            learner.begin_epoch(epoch)
        try:
            for batch in range(pipeline.num_batches):
                accumulate_pipeline_gradients(
                    stages, [learners[0].get_micro_batch(epoch, batch, 0)]
                )
                for learner in learners:
                    learner.step(epoch, batch)
                yield None
        except WorkFailed as error:
            yield {**job_fields, "outcome": "diverged", "why": error.message}
            return
        network.eval()
        with torch.no_grad():
            losses, accuracies = evaluate_models(
                pipeline.task, pipeline.task.test, lambda x_B: iter([network(x_B)])
            )
        record = {
            **job_fields,
            "epoch": epoch + 1,
            "test_loss": losses[0],
            "accuracy": accuracies[0],
        }
        if epoch + 1 == config.epochs:
            record["outcome"] = "complete"
        if epoch >= len(finished):
            yield record
        yield Progress({"epochs": epoch + 1})
