"""`mlscale rl study`: trains each agent with several seeds and compares the agents.

Each training run is a job that is deterministic given its seed. Episodes are logged as they end. An
interrupted job restarts from scratch, reproduces the same episodes and logs the missing ones.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.config import from_dict, to_dict
from mlscale.core.devices import set_torch_threads
from mlscale.core.engine.factory import make_engine
from mlscale.core.engine.jobs import Job, Progress, Record
from mlscale.core.sweep import run_sweep
from mlscale.rl.dqn.config import AgentConfig
from mlscale.rl.dqn.study.report import write_report
from mlscale.rl.dqn.study.results import compare_agents, make_sweep
from mlscale.rl.dqn.training.components import make_vector_obs_components
from mlscale.rl.dqn.training.environments import make_environment
from mlscale.rl.dqn.training.trainer import DqnTrainer

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.rl.dqn.config import StudyConfig

JOB_FUNCTION_PATH = "mlscale.rl.dqn.study.run:train_job"
PROGRESS_INTERVAL_STEPS = 200
AGENT_CONFIG_FIELDS = ("env", "steps", "lanes", "learn", "explore", "mbe", "rnd")


def run(config: StudyConfig, run: Run) -> Result:
    """Run the unfinished DQN training jobs and compare the agents over seeds.

    Raises:
        UserError: The environment is unknown or unsupported.
        WorkFailed: A training run failed; `partial` holds the results of the others.
    """
    make_environment(config.env).close()  # fail here rather than in every job
    grid = make_sweep(config).make_grid(JOB_FUNCTION_PATH, make_jobs(config))
    engine = make_engine(
        config.engine,
        num_workers=config.workers,
        threads_per_worker=1,
        silence_limit_s=config.silence_limit_s,
        preload=("torch", "gymnasium"),
    )
    outcome = run_sweep(run, grid, engine, unit="step", job_size=config.steps)
    result = compare_agents(config, run, status=outcome.status)
    if config.report and run.path is not None and result.tables["agents"]:
        write_report(run, result)
    return outcome.raise_on_failure(result)


def make_jobs(config: StudyConfig) -> list[Job]:
    """Create one training job per seed and agent."""
    shared = {name: value for name, value in to_dict(config).items() if name in AGENT_CONFIG_FIELDS}
    return make_sweep(config).make_jobs(
        lambda agent, seed: {"agent": agent, "settings": {**shared, "seed": seed}}
    )


def train_job(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Train one agent with one seed and yield the episodes that are not yet logged; see `Work`."""
    set_torch_threads()
    agent, settings = payload["agent"], payload["settings"]
    config = from_dict(AgentConfig, settings, where="job settings")
    job_fields: Record = {"agent": agent, "seed": config.seed}
    num_logged = sum("episode" in record for record in finished)
    trainer = DqnTrainer(config, agent, make_vector_obs_components(config, agent))
    progress_index = 0
    try:
        while trainer.step < config.steps:
            for episode in trainer.advance():
                if episode.episode >= num_logged:
                    yield {**job_fields, **episode.to_record()}
            if trainer.step // PROGRESS_INTERVAL_STEPS != progress_index:
                progress_index = trainer.step // PROGRESS_INTERVAL_STEPS
                yield Progress({"step": trainer.step})
    finally:
        trainer.close()
    yield {**job_fields, "trained_steps": trainer.step}
