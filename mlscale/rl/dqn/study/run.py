"""`mlscale rl study`: trains every agent with several seeds and sets them side by side.

A training run is a job and a function of its seed alone. Episodes are recorded as they end; a
run that was cut off starts again, comes to the same episodes, and records those that are missing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.config import from_dict, to_dict
from mlscale.core.devices import use_threads
from mlscale.core.engine.jobs import Job, Progress, Record
from mlscale.core.engine.make import make_engine
from mlscale.core.grid import Grid, GridProgress, run_grid
from mlscale.rl.dqn.config import AgentConfig
from mlscale.rl.dqn.study.results import compare, is_trained
from mlscale.rl.dqn.training.environments import make_environment
from mlscale.rl.dqn.training.parts import flat_parts
from mlscale.rl.dqn.training.trainer import Trainer

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.rl.dqn.config import StudyConfig

WORK = "mlscale.rl.dqn.study.run:train_job"
PULSE_STEPS = 200
SHARED = ("env", "steps", "lanes", "learn", "explore", "mbe", "rnd")


def run(config: StudyConfig, run: Run) -> Result:
    """Train what is missing and compare all of it.

    Raises:
        UserError: The environment is unknown or of the wrong kind.
        WorkFailed: A training run failed; `partial` holds the result of those that did not.
    """
    make_environment(config.env).close()  # refused here, not once in every job

    # One job per agent and seed
    grid = Grid(
        work=WORK,
        jobs=make_jobs(config),
        key_of=lambda record: _key(record["agent"], record["seed"]),
        is_done=lambda _, records: is_trained(records, config.steps),
    )
    finished = grid.finished(run)
    sizes = {job.key: config.steps for job in grid.jobs if not grid.is_done(job, finished[job.key])}
    engine = make_engine(
        config.engine,
        num_workers=config.workers,
        threads_per_worker=1,
        silence_limit_s=config.silence_limit_s,
        preload=("torch", "gymnasium"),
    )

    # Train what is not finished, then compare everything that is
    ended = run_grid(run, grid, engine, take=GridProgress(run, "step", sizes).take)
    return ended.checked(compare(config, run, status=ended.status))


def make_jobs(config: StudyConfig) -> list[Job]:
    """Return one job per agent and seed, the agents taking turns."""
    shared = {name: value for name, value in to_dict(config).items() if name in SHARED}
    return [
        Job(_key(agent, seed), {"agent": agent, "settings": {**shared, "seed": seed}})
        for seed in range(config.seed, config.seed + config.seeds)
        for agent in config.agents
    ]


def _key(agent: str, seed: int) -> str:
    return f"{agent}/{seed}"


def train_job(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Train one agent with one seed, yielding the episodes that are not finished; see `Work`."""
    use_threads()
    agent, settings = payload["agent"], payload["settings"]
    config = from_dict(AgentConfig, settings, where="settings of the job")
    names: Record = {"agent": agent, "seed": config.seed}
    num_finished = sum("episode" in record for record in finished)
    trainer = Trainer(config, agent, flat_parts(config, agent))
    pulse = 0
    try:
        while trainer.step < config.steps:
            for episode in trainer.advance():
                if episode.episode >= num_finished:
                    yield {**names, **episode.record()}
            if trainer.step // PULSE_STEPS != pulse:
                pulse = trainer.step // PULSE_STEPS
                yield Progress({"step": trainer.step})
    finally:
        trainer.close()
    yield {**names, "trained_steps": trainer.step}
