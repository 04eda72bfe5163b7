"""`mlscale rl eval`: plays episodes with what a training run has learned.

Shape letters: L lanes (one: episodes played side by side would favor the short ones).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from mlscale.core.checkpoints import checkpoint_steps, load_checkpoint
from mlscale.core.config import from_dict
from mlscale.core.errors import UserError
from mlscale.core.intervals import mean_interval
from mlscale.core.results import Metric, Result
from mlscale.core.seeding import derive_seed, generator
from mlscale.core.stored_runs import read_run
from mlscale.core.trust import is_of_others, resume_command
from mlscale.rl.dqn.config import TrainConfig
from mlscale.rl.dqn.learning.networks import NumpyNetwork, load_weights, make_value_network
from mlscale.rl.dqn.training.environments import Lanes, success_of

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from numpy.typing import NDArray

    from mlscale.core.runs import Run
    from mlscale.rl.dqn.config import EvalConfig
    from mlscale.rl.dqn.training.environments import Ended, Success


def run(config: EvalConfig, run: Run) -> Result:
    """Play the episodes with the newest checkpoint of a training run.

    Raises:
        UserError: The run is no training run, or has no checkpoint yet.
    """
    trained, step = find_training(config.run)
    lanes = Lanes(trained.env, 1, derive_seed(config.seed, "eval"))
    success = success_of(trained.env)
    run.rewind(0)
    try:
        values = load_values(config.run, step, trained, lanes.num_values, lanes.num_actions)
        for number, ended in enumerate(_play(config, lanes, values)):
            run.log(
                {
                    "episode": number,
                    "return": ended.episode_return,
                    "length": ended.length,
                    "success": success(ended.episode_return, terminated=ended.terminated),
                }
            )
            run.reporter.progress(number + 1, config.episodes, f"return {ended.episode_return:g}")
    finally:
        lanes.close()
    return _result(config, run, trained, step, success)


def _play(config: EvalConfig, lanes: Lanes, values: NumpyNetwork) -> Iterator[Ended]:
    """Yield each episode as it ends."""
    rng = generator(config.seed, "act")
    num_played = 0
    while num_played < config.episodes:
        a_L: NDArray[np.int64] = values(lanes.s_LD).argmax(axis=1)
        if config.epsilon and rng.random() < config.epsilon:
            a_L = rng.integers(0, lanes.num_actions, 1)
        for ended in lanes.step(a_L).ended:
            num_played += 1
            yield ended


def _result(
    config: EvalConfig, run: Run, trained: TrainConfig, step: int, success: Success
) -> Result:
    returns_N = np.array([float(record["return"]) for record in run.records])
    num = len(returns_N)
    metrics = {
        "mean_return": Metric(float(returns_N.mean()), "return", num, mean_interval(returns_N)),
        "std_return": Metric(float(returns_N.std()), "return", num),
        "best_return": Metric(float(returns_N.max()), "return", num),
        "mean_length": Metric(
            float(np.mean([record["length"] for record in run.records])), "steps", num
        ),
    }
    successes = [bool(one["success"]) for one in run.records if one["success"] is not None]
    if successes:
        metrics["successes"] = Metric(sum(successes), "episodes", num)
    protocol = {
        "env": trained.env,
        "agent": trained.agent,
        "trained_steps": step,
        "epsilon": config.epsilon,
        "success": success.describe(),
        "interval": "95% t-interval over the episodes of this one training run",
    }
    return Result(study=run.study, metrics=metrics, protocol=protocol)


def find_training(path: Path) -> tuple[TrainConfig, int]:
    """Return the settings of a training run and the step of its newest checkpoint.

    Raises:
        UserError: The run is no training run, or has no checkpoint yet.
    """
    stored = read_run(path)
    if stored.study != "rl.train":
        raise UserError(
            f"{path} is a run of {stored.study}, not of rl.train", "train with `mlscale rl train`"
        )
    steps = checkpoint_steps(path / "checkpoints")
    if not steps:
        raise UserError(
            f"{path} has no checkpoint yet",
            f"resume with: {resume_command(path, stored.config)}",
        )
    config = from_dict(TrainConfig, stored.config, where=str(path / "config.json"))
    if ":" in config.env and is_of_others(config.env, path / "config.json"):
        raise UserError(
            f"{path} names an environment whose code came with it: {config.env}",
            "if you trust it, install its package, or move it to a folder of yours",
        )
    return config, steps[-1]


def load_values(
    path: Path, step: int, trained: TrainConfig, num_values: int, num_actions: int
) -> NumpyNetwork:
    """Return the action values of a checkpoint.

    Args:
        path: The run directory.
        step: The checkpoint.
        trained: Its settings.
        num_values: Values of an observation.
        num_actions: Actions of the environment.

    Raises:
        UserError: The checkpoint is damaged.
    """
    rng = generator(0, "overwritten")
    network = make_value_network(num_values, num_actions, trained.learn, rng)
    tensors, _ = load_checkpoint(path / "checkpoints", step)
    load_weights(network, "online", tensors)
    return NumpyNetwork(network)
