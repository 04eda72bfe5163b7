"""`mlscale rl explore`: compares exploration policies without any Q-learning.

Shape suffixes: D observation dimensions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.devices import set_torch_threads
from mlscale.core.results import Metric, Result
from mlscale.core.seeding import make_rng
from mlscale.rl.dqn.exploration.base import UniformExplorer
from mlscale.rl.dqn.exploration.dynamics import make_dynamics, make_oracle_dynamics
from mlscale.rl.dqn.exploration.mbe import ModelBasedExplorer
from mlscale.rl.dqn.replay.buffer import ReplayBuffer
from mlscale.rl.dqn.training.components import VectorObsCollector
from mlscale.rl.dqn.training.environments import VectorEnv, get_success_criterion

if TYPE_CHECKING:
    from collections.abc import Callable

    from numpy.typing import NDArray

    from mlscale.core.runs import Run
    from mlscale.rl.dqn.config import ExplorationConfig
    from mlscale.rl.dqn.exploration.base import ExplorationStrategy

REPLAY_BUFFER_SIZE = 200_000
COVERAGE_GRID_SIZE = 40
"""Number of grid cells along each of the first two observation dimensions."""


def run(config: ExplorationConfig, run: Run) -> Result:
    """Run each exploration policy with each seed that has no record yet.

    Raises:
        UserError: The environment is unknown or unsupported, or it has no oracle dynamics.
    """
    set_torch_threads()
    pairs = [
        (policy, seed)
        for policy in config.policies
        for seed in range(config.seed, config.seed + config.seeds)
    ]
    done = {(record["policy"], record["seed"]) for record in run.records}
    total = len(pairs) * config.episodes
    for index, (policy, seed) in enumerate(pairs):
        if (policy, seed) not in done:
            offset = index * config.episodes

            def report_progress(episode: int, policy: str = policy, offset: int = offset) -> None:
                run.reporter.progress(offset + episode, total, policy)

            run.log(
                {
                    "policy": policy,
                    "seed": seed,
                    **run_exploration_policy(config, policy, seed, report_progress),
                }
            )
    return _build_result(config, run)


def run_exploration_policy(
    config: ExplorationConfig, policy: str, seed: int, on_episode: Callable[[int], None]
) -> dict[str, Any]:
    """Run one exploration policy with one seed, calling `on_episode` with the episode count.

    Returns:
        `goals`, the number of successful episodes; `first_goal`, the zero-based index of the first
        one, or None; `cells`, the number of visited grid cells, or None if the observations are
        unbounded.
    """
    envs = VectorEnv(config.env, 1, seed)
    try:
        explorer = _make_policy(config, policy, envs, make_rng(seed, "explore"))
        experience = VectorObsCollector(envs, ReplayBuffer(REPLAY_BUFFER_SIZE, 1, envs.obs_dim))
        success = get_success_criterion(config.env)
        cells = StateCoverage(*envs.bounds)
        outcomes: list[bool] = []
        step = 0
        while len(outcomes) < config.episodes:
            transition = experience.step(explorer.act(envs.s_LD))
            explorer.observe(transition.s_tm1_LD, transition.s_t_LD)
            step += 1
            explorer.learn(experience.buffer, step)
            cells.add(transition.s_t_LD[0])
            for ended in transition.ended:
                succeeded = success(ended.episode_return, terminated=ended.terminated)
                outcomes.append(bool(succeeded))
                on_episode(len(outcomes))
    finally:
        envs.close()
    return {
        "goals": sum(outcomes),
        "first_goal": outcomes.index(True) if any(outcomes) else None,
        "cells": cells.count,
    }


class StateCoverage:
    """Counts the visited cells of a grid over the first two observation dimensions.

    Args:
        low_D: (D,) lower bounds of the observation space.
        high_D: (D,) upper bounds of the observation space.
    """

    def __init__(self, low_D: NDArray[np.float32], high_D: NDArray[np.float32]) -> None:
        self._low, self._range = low_D[:2], high_D[:2] - low_D[:2]
        self._is_bounded = bool(np.isfinite(self._range).all() and (self._range < 1e6).all())
        self._visited: set[tuple[int, ...]] = set()

    def add(self, s_D: NDArray[np.float32]) -> None:
        """Mark the grid cell of a state (D,) as visited."""
        if self._is_bounded:
            fraction = (s_D[:2] - self._low) / self._range
            self._visited.add(
                tuple(
                    (fraction * COVERAGE_GRID_SIZE)
                    .astype(int)
                    .clip(0, COVERAGE_GRID_SIZE - 1)
                    .tolist()
                )
            )

    @property
    def count(self) -> int | None:
        """The number of visited cells, or None if the observations are unbounded."""
        return len(self._visited) if self._is_bounded else None


def _make_policy(
    config: ExplorationConfig, policy: str, envs: VectorEnv, rng: np.random.Generator
) -> ExplorationStrategy:
    num_actions, obs_dim = envs.num_actions, envs.obs_dim
    if policy == "random":
        return UniformExplorer(num_actions, rng)
    if policy == "oracle":
        dynamics: Any = make_oracle_dynamics(config.env)
    else:
        dynamics = make_dynamics(obs_dim, num_actions, config.mbe, rng)
    return ModelBasedExplorer(num_actions, obs_dim, dynamics, config.mbe, rng)


def _build_result(config: ExplorationConfig, run: Run) -> Result:
    rows: list[dict[str, Any]] = [
        {
            "policy": policy,
            **{
                name: [record[name] for record in run.records if record["policy"] == policy]
                for name in ("seed", "goals", "first_goal", "cells")
            },
        }
        for policy in config.policies
    ]
    return Result(
        study=run.study,
        metrics={
            f"{row['policy']}/goals": Metric(
                float(np.mean(row["goals"])), f"of {config.episodes} episodes", len(row["goals"])
            )
            for row in rows
        },
        protocol={
            "env": config.env,
            "episodes": config.episodes,
            "success": get_success_criterion(config.env).describe(),
        },
        tables={"policies": rows},
    )
