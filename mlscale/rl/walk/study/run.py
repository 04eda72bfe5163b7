"""`mlscale walk study`: one batch size, shared out among few robots or many.

The source trains with thousands of robots and finds that learning breaks where each takes too few
steps between updates. A training run is a job and a function of its seed alone.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from mlscale.core.config import from_dict, to_dict
from mlscale.core.devices import use_threads
from mlscale.core.engine.jobs import Job, Progress, Record
from mlscale.core.engine.make import make_engine
from mlscale.core.grid import Grid, GridProgress, run_grid
from mlscale.rl.robots.robot import own_robot
from mlscale.rl.walk.config import RobotsConfig
from mlscale.rl.walk.playing import Command, measure, standing
from mlscale.rl.walk.study.results import compare
from mlscale.rl.walk.trainer import Trainer

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.rl.walk.config import StudyConfig

WORK = "mlscale.rl.walk.study.run:train_job"
CHECK_ROBOTS = 256
CHECK = Command(text="", velocity_3=(0.5, 0, 0), length_s=10.0)


def run(config: StudyConfig, run: Run) -> Result:
    """Train what is missing and compare all of it.

    Raises:
        WorkFailed: A training run failed; `partial` holds the result of those that did not.
    """
    grid = Grid(
        work=WORK,
        jobs=make_jobs(config),
        key_of=lambda record: _key(record["robots"], record["seed"]),
    )
    engine = make_engine(
        config.engine, num_workers=config.workers, threads_per_worker=1, preload=("torch", "mujoco")
    )
    sizes = {job.key: config.samples for job in grid.jobs}
    ended = run_grid(run, grid, engine, take=GridProgress(run, "steps", sizes).take)
    return ended.checked(compare(config, run, status=ended.status))


def make_jobs(config: StudyConfig) -> list[Job]:
    """Return one job per number of robots and seed."""
    shared = {name: to_dict(config)[name] for name in ("samples", "commands", "learn")}
    return [
        Job(
            _key(robots, seed),
            {**shared, "robots": robots, "steps": config.batch // robots, "seed": seed},
        )
        for seed in range(config.seed, config.seed + config.seeds)
        for robots in config.split
    ]


def _key(robots: Any, seed: Any) -> str:
    return f"{robots} robots/{seed}"


def train_job(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Train with one number of robots and one seed, yielding what is not recorded; see `Work`."""
    use_threads()
    config = from_dict(RobotsConfig, payload, where="settings of the job")
    names: Record = {"robots": config.robots, "seed": config.seed}
    records: list[dict[str, Any]] = []
    began_s = time.process_time()
    trainer = Trainer(config, own_robot(), records.append, threads=1)
    while trainer.step < config.samples:
        trainer.advance()
        if len(records) > len(finished):
            kept = ("step", "tracking", "falls", "reward", "lr")
            yield {**names, **{name: records[-1][name] for name in kept}}
        yield Progress({"steps": trainer.step})
    spent_s = time.process_time() - began_s

    # How it walks without exploring
    walkers = standing(own_robot(), CHECK_ROBOTS, [0.0])
    measured = measure(walkers, trainer.networks.actor, CHECK)
    yield {
        **names,
        "outcome": "complete",
        "final_tracking": float(measured.tracking_N.mean()),
        "fell": float(measured.fell_N.mean()),
        "cpu_s": spent_s,
    }
