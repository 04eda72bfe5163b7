"""`mlscale rl eval`: evaluates the latest checkpoint of a training run.

Shape suffixes: L environments (always one, because parallel episodes would favor short ones).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from mlscale.core.checkpoints import list_checkpoint_steps, load_checkpoint
from mlscale.core.config import from_dict
from mlscale.core.errors import UserError
from mlscale.core.intervals import mean_interval
from mlscale.core.results import Metric, Result
from mlscale.core.seeding import derive_seed, make_rng
from mlscale.core.stored_runs import read_run
from mlscale.core.trust import format_resume_command, is_untrusted_reference
from mlscale.rl.dqn.config import TrainConfig
from mlscale.rl.dqn.learning.networks import NumpyNetwork, load_prefixed_state_dict, make_q_network
from mlscale.rl.dqn.training.environments import VectorEnv, get_success_criterion

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from numpy.typing import NDArray

    from mlscale.core.runs import Run
    from mlscale.rl.dqn.config import EvalConfig
    from mlscale.rl.dqn.training.environments import FinishedEpisode, SuccessCriterion


def run(config: EvalConfig, run: Run) -> Result:
    """Evaluate the latest checkpoint of a training run.

    Raises:
        UserError: The directory is not an `rl train` run, or it has no checkpoint.
    """
    train_config, step = find_latest_checkpoint(config.run)
    envs = VectorEnv(train_config.env, 1, derive_seed(config.seed, "eval"))
    success = get_success_criterion(train_config.env)
    run.rewind(0)
    try:
        q_network = load_q_network(config.run, step, train_config, envs.obs_dim, envs.num_actions)
        for index, ended in enumerate(_run_episodes(config, envs, q_network)):
            run.log(
                {
                    "episode": index,
                    "return": ended.episode_return,
                    "length": ended.length,
                    "success": success(ended.episode_return, terminated=ended.terminated),
                }
            )
            run.reporter.progress(index + 1, config.episodes, f"return {ended.episode_return:g}")
    finally:
        envs.close()
    return _build_result(config, run, train_config, step, success)


def _run_episodes(
    config: EvalConfig, envs: VectorEnv, q_network: NumpyNetwork
) -> Iterator[FinishedEpisode]:
    """Run the epsilon-greedy policy and yield each finished episode."""
    rng = make_rng(config.seed, "act")
    num_played = 0
    while num_played < config.episodes:
        a_L: NDArray[np.int64] = q_network(envs.s_LD).argmax(axis=1)
        if config.epsilon and rng.random() < config.epsilon:
            a_L = rng.integers(0, envs.num_actions, 1)
        for ended in envs.step(a_L).ended:
            num_played += 1
            yield ended


def _build_result(
    config: EvalConfig, run: Run, train_config: TrainConfig, step: int, success: SuccessCriterion
) -> Result:
    returns_N = np.array([float(record["return"]) for record in run.records])
    num_episodes = len(returns_N)
    metrics = {
        "mean_return": Metric(
            float(returns_N.mean()), "return", num_episodes, mean_interval(returns_N)
        ),
        "std_return": Metric(float(returns_N.std()), "return", num_episodes),
        "best_return": Metric(float(returns_N.max()), "return", num_episodes),
        "mean_length": Metric(
            float(np.mean([record["length"] for record in run.records])), "steps", num_episodes
        ),
    }
    successes = [bool(record["success"]) for record in run.records if record["success"] is not None]
    if successes:
        metrics["successes"] = Metric(sum(successes), "episodes", num_episodes)
    protocol = {
        "env": train_config.env,
        "agent": train_config.agent,
        "trained_steps": step,
        "epsilon": config.epsilon,
        "success": success.describe(),
        "interval": "95% t-interval over the evaluation episodes of one training run",
    }
    return Result(study=run.study, metrics=metrics, protocol=protocol)


def find_latest_checkpoint(path: Path) -> tuple[TrainConfig, int]:
    """Return the config of a training run and the step of its latest checkpoint.

    Raises:
        UserError: The directory is not an `rl train` run, or it has no checkpoint.
    """
    stored = read_run(path)
    if stored.study != "rl.train":
        raise UserError(
            f"{path} is a run of {stored.study}, expected rl.train",
            "train an agent with `mlscale rl train`",
        )
    steps = list_checkpoint_steps(path / "checkpoints")
    if not steps:
        raise UserError(
            f"{path} has no checkpoint yet",
            f"resume with: {format_resume_command(path, stored.config)}",
        )
    config = from_dict(TrainConfig, stored.config, where=str(path / "config.json"))
    if ":" in config.env and is_untrusted_reference(config.env, path / "config.json"):
        raise UserError(
            f"{path} uses the environment {config.env}, whose untrusted code is bundled with the "
            "run",
            "if you trust the code, install it as a package or move it to one of your own "
            "directories",
        )
    return config, steps[-1]


def load_q_network(
    path: Path, step: int, train_config: TrainConfig, obs_dim: int, num_actions: int
) -> NumpyNetwork:
    """Load the online Q-network from the checkpoint at `step` in the run directory `path`.

    Raises:
        UserError: The checkpoint is corrupt.
    """
    rng = make_rng(0, "overwritten")
    network = make_q_network(obs_dim, num_actions, train_config.learn, rng)
    tensors, _ = load_checkpoint(path / "checkpoints", step)
    load_prefixed_state_dict(network, "online", tensors)
    return NumpyNetwork(network)
