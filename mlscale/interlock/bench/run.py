"""`mlscale interlock bench`: strategies by learning rates by seeds, each a training run and a job.

A job trains all stages in one process: the numbers are those of processes that talk. One that was
cut off starts again and comes to the same.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.config import from_dict, to_dict
from mlscale.core.devices import use_threads
from mlscale.core.engine.jobs import Job, Progress, Record
from mlscale.core.engine.make import engine_for
from mlscale.core.errors import WorkFailed
from mlscale.core.grid import Grid, GridProgress, run_grid
from mlscale.core.tasks.base import evaluate
from mlscale.interlock.bench.costs import costs_of
from mlscale.interlock.bench.results import compare
from mlscale.interlock.config import TrainConfig
from mlscale.interlock.stage import take_gradients
from mlscale.interlock.training.learner import Learner, make_pipeline

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.interlock.config import BenchConfig

WORK = "mlscale.interlock.bench.run:train_job"


def run(config: BenchConfig, run: Run) -> Result:
    """Train what is missing, compare all of it, and measure what each strategy takes.

    Raises:
        UserError: The network cannot be cut so, or the task's data cannot be had.
        WorkFailed: A training run failed; `partial` holds the result of those that did not.
    """
    run.device = "cpu"
    pipeline = make_pipeline(config.training("end-to-end", config.lrs[0], config.seed))
    if config.micro_batches < config.stages:
        run.note(
            f"1F1B needs {config.stages} micro-batches or more: with {config.micro_batches} an "
            "ordinary pipeline is GPipe, which takes as long"
        )
    jobs = [
        Job(
            _key(strategy, lr, seed),
            {"name": strategy, "settings": to_dict(config.training(strategy, lr, seed))},
        )
        for seed in range(config.seed, config.seed + config.seeds)
        for lr in config.lrs
        for strategy in config.strategies
    ]
    grid = Grid(
        work=WORK,
        jobs=jobs,
        key_of=lambda record: _key(record["strategy"], record["lr"], record["seed"]),
    )
    progress = GridProgress(run, "epochs", {job.key: config.epochs for job in jobs})
    engine = engine_for(config, ("cpu",), ("torch._dynamo",))  # counting operations imports it
    ended = run_grid(run, grid, engine, take=progress.take)
    costs = costs_of(config, pipeline)
    return ended.checked(compare(config, run, costs, status=ended.status))


def _key(strategy: Any, lr: Any, seed: Any) -> str:
    return f"{strategy}, lr {lr:g}/{seed}"


def train_job(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Train once, and yield how the network does after each epoch that is not recorded."""
    import torch
    from torch import nn

    use_threads()
    config = from_dict(TrainConfig, payload["settings"], where="settings of the job")
    names: Record = {"strategy": payload["name"], "lr": config.lr, "seed": config.seed}
    pipeline = make_pipeline(config)
    learners = [Learner(pipeline, number, None) for number in range(config.stages)]
    stages = [learner.stage for learner in learners]
    network = nn.Sequential(*(stage.body for stage in stages))
    for epoch in range(config.epochs):
        network.train()
        for learner in learners:
            learner.begin_epoch(epoch)
        try:
            for batch in range(pipeline.num_batches):
                take_gradients(stages, [learners[0].examples(epoch, batch, 0)])
                for learner in learners:
                    learner.step(epoch, batch)
                yield None
        except WorkFailed as error:
            yield {**names, "outcome": "diverged", "why": error.message}
            return
        network.eval()
        with torch.no_grad():
            losses, accuracies = evaluate(
                pipeline.task, pipeline.task.test, lambda x_B: iter([network(x_B)])
            )
        record = {**names, "epoch": epoch + 1, "test_loss": losses[0], "accuracy": accuracies[0]}
        if epoch + 1 == config.epochs:
            record["outcome"] = "complete"
        if epoch >= len(finished):
            yield record
        yield Progress({"epochs": epoch + 1})
