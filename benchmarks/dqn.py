"""DQN training throughput: mlscale vs. Stable-Baselines3.

Run: python benchmarks/dqn.py [--task mountaincar|pong] [--rounds 5] [--steps 4096] [--cleanrl FILE]

After a warmup, the implementations take turns within each round. Throughput is environment steps
per second of wall time, including learning. Ratios to the baseline are computed within a round.

mountaincar: MountainCar-v0 in one process with one PyTorch thread. All implementations use two
hidden layers of 64 units, batch size 64, one update per step, Adam at 0.001, gradient clipping at
10, a target network update every 1,000 steps, a replay buffer of 200,000, and epsilon 0.05 after
the first 100 steps. dqn_mbe also updates a dynamics model at each step, and dqn_rnd an RND
predictor.

pong: Pong with frame skip 4, no sticky actions and the minimal set of six actions, with two PyTorch
threads and one process per implementation. The replay-based implementations use eight environments,
four stacked 84 x 84 frames, the Nature DQN network, batch size 32, one update per four steps
(verified), one-step DQN targets, Adam at 0.00025, gradient clipping at 10, a target network update
every 2,000 steps, a full replay buffer of 10,000, and epsilon 0.05. mlscale's encoder runs in
bfloat16 if the CPU supports it (the default), or in float32 like the baseline. dqn_mbe and dqn_rnd
do additional work per step, with their default settings.

The parallel learner (PQN) uses its own settings, with the compact or the Nature DQN network. With
--cleanrl, CleanRL's PQN script (cleanrl/pqn_atari_envpool.py; requires envpool 1.0, gym 0.23 and
tyro) also runs, with its own settings.

To use two cores of a larger machine: taskset -c 0,1 python benchmarks/dqn.py --task pong
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple, TypeAlias

TrainFn: TypeAlias = Callable[[int], None]
"""Trains for the given number of additional environment steps."""


class BenchmarkTask(NamedTuple):
    """A benchmark workload and its implementations.

    Attributes:
        make_trainers: Creates the implementations by name; the last one is the baseline.
        warm_up_steps: Untimed environment steps.
        steps: Environment steps per round.
    """

    make_trainers: Callable[[argparse.Namespace], dict[str, TrainFn]]
    warm_up_steps: int
    steps: int


def make_mountaincar_trainers(_: argparse.Namespace) -> dict[str, TrainFn]:
    """Create the implementations that train on MountainCar."""
    return {
        "mlscale dqn": make_mlscale_mountaincar_trainer("dqn"),
        "mlscale dqn_mbe": make_mlscale_mountaincar_trainer("dqn_mbe"),
        "mlscale dqn_rnd": make_mlscale_mountaincar_trainer("dqn_rnd"),
        f"Stable-Baselines3 {version('stable-baselines3')}": make_sb3_mountaincar_trainer(),
    }


def make_mlscale_mountaincar_trainer(agent: str) -> TrainFn:
    """Create the training function of an mlscale agent on MountainCar."""
    from mlscale.rl.dqn.config import AgentConfig, ExploreConfig, LearnConfig
    from mlscale.rl.dqn.training.components import make_vector_obs_components
    from mlscale.rl.dqn.training.trainer import DqnTrainer

    learn = LearnConfig(
        hidden=(64, 64), lr=1e-3, batch=64, target_every_steps=1_000, max_grad_norm=10.0
    )
    explore = ExploreConfig(only_steps=0, schedule="linear", linear_steps=100, epsilon_final=0.05)
    config = AgentConfig(learn=learn, explore=explore)
    trainer = DqnTrainer(config, agent, make_vector_obs_components(config, agent))

    def train(steps: int) -> None:
        for _ in range(steps):
            trainer.advance()

    return train


def make_sb3_mountaincar_trainer() -> TrainFn:
    """Create the training function of Stable-Baselines3's DQN on MountainCar."""
    import gymnasium
    from stable_baselines3 import DQN

    model = DQN(
        "MlpPolicy",
        gymnasium.make("MountainCar-v0"),
        learning_rate=1e-3,
        buffer_size=200_000,
        learning_starts=64,
        batch_size=64,
        train_freq=1,
        gradient_steps=1,
        max_grad_norm=10,
        exploration_fraction=0.1,
        exploration_final_eps=0.05,
        target_update_interval=1_000,
        policy_kwargs={"net_arch": [64, 64]},
        device="cpu",
        seed=0,
    )
    return lambda steps: model.learn(steps, reset_num_timesteps=False) and None


def make_pong_trainers(arguments: argparse.Namespace) -> dict[str, TrainFn]:
    """Create the implementations that train on Pong."""
    from dqn_pong import make_implementations

    return make_implementations(arguments.cleanrl, variants=arguments.variants)


TASKS = {
    "mountaincar": BenchmarkTask(make_mountaincar_trainers, warm_up_steps=1_000, steps=4_000),
    "pong": BenchmarkTask(make_pong_trainers, warm_up_steps=1_024, steps=2_048),
}


def measure_throughput(
    trainers: dict[str, TrainFn], steps: int, rounds: int
) -> dict[str, list[float]]:
    """Measure each implementation's environment steps per second in interleaved rounds."""
    rates: dict[str, list[float]] = {name: [] for name in trainers}
    for _ in range(rounds):
        for name, train in trainers.items():
            start_s = time.perf_counter()
            train(steps)
            rates[name].append(steps / (time.perf_counter() - start_s))
    return rates


def main() -> None:
    """Time every implementation of a task and print median throughputs and ratios."""
    import torch

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--task", choices=TASKS, default="mountaincar")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--steps", type=int, help="Environment steps per round.")
    parser.add_argument("--cleanrl", type=Path, help="Path of CleanRL's PQN script (pong task).")
    parser.add_argument(
        "--variants", action="store_true", help="Add more replay DQN variants (pong task)."
    )
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    task = TASKS[arguments.task]
    trainers = task.make_trainers(arguments)
    for train in trainers.values():
        train(task.warm_up_steps)
    rates = measure_throughput(trainers, arguments.steps or task.steps, arguments.rounds)
    *_, baseline = rates
    for name, values in rates.items():
        ratios = [value / other for value, other in zip(values, rates[baseline], strict=True)]
        print(
            f"{name:28} {statistics.median(values):7,.0f} steps/s"
            f"   {statistics.median(ratios):.2f}x ({min(ratios):.2f} to {max(ratios):.2f})"
        )


if __name__ == "__main__":
    main()
