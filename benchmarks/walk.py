"""Benchmark locomotion training against bare physics and rsl-rl-lib, and the cost of terrain.

Requires `pip install rsl-rl-lib==6.1.0`. The methods run interleaved in one process and are
measured in CPU time, which is less sensitive to machine load than wall time. Both trainers use the
same environment, number of robots, rollout length, networks, initial action noise, epochs,
minibatches, PPO hyperparameters and optimizer, in float32 on one thread. Only mlscale also
constrains its networks to be left-right symmetric. rsl-rl-lib uses its own runner, with logging to
disk disabled.

    python benchmarks/walk.py --rounds 5 --run runs/rough
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import functools
import io
import itertools
from pathlib import Path
from typing import Any

import torch
from helpers.measure import alternate, format_median_and_range, measure_cpu_seconds
from helpers.tiny_mode import IS_TINY, parse_arguments, should_run_peer

from mlscale.rl.robots.robot import load_default_robot
from mlscale.rl.walk.config import TrainConfig
from mlscale.rl.walk.environment import EPISODE_STEPS, LocomotionEnv
from mlscale.rl.walk.trained import TrainedPolicy, load_trained_policy
from mlscale.rl.walk.trainer import PpoTrainer

CONFIG = TrainConfig(num_envs=8, num_steps_per_env=4) if IS_TINY else TrainConfig()
WARMUP_ROUNDS = 4
"""Rollouts during which the robots walk from the start platform onto the terrain."""
ACTION_NOISE = 0.4


def benchmark_env_overhead(rounds: int) -> None:
    """Print the CPU time of an environment step as a multiple of a bare `Batch.step`.

    Both step the same robots from the same states, with the actions of an untrained policy.
    """
    environment = LocomotionEnv(CONFIG, load_default_robot(), threads=1)
    physics, substeps = environment.robots.physics, load_default_robot().substeps
    actions = [torch.randn(CONFIG.num_envs, 12) for _ in range(CONFIG.num_steps_per_env)]
    ratios = []
    for _ in range(rounds + 1):
        whole_s = bare_s = 0.0
        for action in actions:
            before = physics.state_dict()
            targets = environment.robots._home_12 + 0.3 * action.clamp(-5, 5)
            physics._targets[:] = targets.numpy()
            bare_s += measure_cpu_seconds(lambda: physics._batch.step(nstep=substeps))
            physics.load_state_dict(before)
            whole_s += measure_cpu_seconds(lambda action=action: environment.step(action))  # type: ignore[misc]
        ratios.append(whole_s / bare_s)
    _print("environment / bare physics, CPU time", ratios[1:])


def benchmark_terrain_cost(rounds: int, run: Path | None) -> None:
    """Print the CPU time of an environment step on mixed terrain as a multiple of one on a plane.

    The terrain has all curriculum levels and a height scan. Both environments follow the policy
    of a terrain run, with exploration noise; without a run, the actions are only noise.
    """
    configs = (CONFIG, dataclasses.replace(CONFIG, terrain="mixed", curriculum=False))
    environments = [LocomotionEnv(config, load_default_robot(), threads=1) for config in configs]
    trained = load_trained_policy(run) if run else None
    times_us: list[list[float]] = []
    for _ in range(WARMUP_ROUNDS + rounds):
        spent_s = [0.0, 0.0]
        for _, (index, environment) in itertools.product(
            range(CONFIG.num_steps_per_env), enumerate(environments)
        ):
            actions = ACTION_NOISE * torch.randn(CONFIG.num_envs, 12)
            if trained is not None:
                actions += compute_actions(trained, environment)
            spent_s[index] += measure_cpu_seconds(functools.partial(environment.step, actions))
        times_us.append(
            [1e6 * seconds / (CONFIG.num_envs * CONFIG.num_steps_per_env) for seconds in spent_s]
        )
    times_us = times_us[WARMUP_ROUNDS:]
    _print("flat step, CPU microseconds per robot", [flat for flat, _ in times_us])
    _print("terrain step, CPU microseconds per robot", [terrain for _, terrain in times_us])
    _print("terrain step / flat step", [terrain / flat for flat, terrain in times_us])


@torch.no_grad()
def compute_actions(trained: TrainedPolicy, environment: LocomotionEnv) -> torch.Tensor:
    """Run a terrain policy, giving it the height scan of level ground if there is no terrain."""
    robots, observations = environment.robots, environment.observations_ND
    if robots.terrain is None:
        scan = trained.layout.terms[-1]
        heights = scan.scales[0] * (robots.base_height_N - robots.standing_height)
        observations = torch.cat([observations, heights[:, None].expand(-1, scan.size)], dim=1)
    return trained.policy(trained.layout.select_actor_observations(observations))


class VecEnv:
    """Adapter from the locomotion environment to rsl-rl-lib's `VecEnv` interface."""

    num_envs, num_actions, max_episode_length = CONFIG.num_envs, 12, EPISODE_STEPS
    device, cfg = "cpu", {}

    def __init__(self) -> None:
        self._environment = LocomotionEnv(CONFIG, load_default_robot(), threads=1)
        self.episode_length_buf = torch.zeros(self.num_envs, dtype=torch.long)

    def get_observations(self) -> Any:
        """Return the observations, keyed by observation group."""
        from tensordict import TensorDict

        observations = self._environment.observations_ND.clone()
        return TensorDict({"policy": observations}, batch_size=[self.num_envs])

    def step(self, actions: torch.Tensor) -> tuple[Any, torch.Tensor, torch.Tensor, dict[str, Any]]:
        """Advance one control step and return observations, rewards, dones and extras."""
        result = self._environment.step(actions)
        extras = {"time_outs": result.timed_out_N}
        return self.get_observations(), result.rewards_N, result.done_N.long(), extras


def make_rsl_rl_runner() -> Any:
    """Build an rsl-rl-lib runner with mlscale's default hyperparameters."""
    from rsl_rl.runners import OnPolicyRunner

    learn = CONFIG.learn
    network = {
        "class_name": "rsl_rl.models.MLPModel",
        "hidden_dims": list(learn.hidden),
        "activation": "elu",
    }
    noise = {"class_name": "GaussianDistribution", "init_std": learn.first_noise, "std_type": "log"}
    settings = {
        "num_steps_per_env": CONFIG.num_steps_per_env,
        "save_interval": 1_000_000,
        "obs_groups": {"actor": ["policy"], "critic": ["policy"]},
        "actor": {**network, "distribution_cfg": noise},
        "critic": dict(network),
        "algorithm": {
            "class_name": "rsl_rl.algorithms.PPO",
            "entropy_coef": learn.entropy,
            "num_learning_epochs": learn.epochs,
            "num_mini_batches": learn.minibatches,
            "learning_rate": learn.lr,
            "desired_kl": learn.kl,
            "gamma": learn.gamma,
            "lam": learn.trace,
            "clip_param": learn.clip,
            "max_grad_norm": learn.max_grad_norm,
        },
    }
    with contextlib.redirect_stdout(io.StringIO()):
        return OnPolicyRunner(VecEnv(), settings, log_dir=None, device="cpu")


def benchmark_training_throughput(rounds: int) -> None:
    """Print the samples per CPU second of mlscale and rsl-rl-lib, and their ratio."""
    trainer = PpoTrainer(CONFIG, load_default_robot(), lambda _: None, threads=1)
    num = CONFIG.num_envs * CONFIG.num_steps_per_env
    methods = {"mlscale": lambda: num / measure_cpu_seconds(trainer.advance)}
    if should_run_peer("rsl_rl"):
        peer = make_rsl_rl_runner()
        methods["rsl-rl-lib"] = lambda: num / measure_cpu_seconds(lambda: peer.learn(1))
    with contextlib.redirect_stdout(io.StringIO()):
        rates = alternate(methods, rounds, num_warmup_rounds=1)
    for name, values in rates.items():
        _print(f"{name}, samples per CPU second", values)
    if "rsl-rl-lib" in rates:
        ratios = [own / other for own, other in zip(*rates.values(), strict=True)]
        _print("mlscale / rsl-rl-lib", ratios)


def _print(name: str, values: list[float]) -> None:
    spec = ",.0f" if min(values) > 100 else ".2f"
    print(f"{name}: {format_median_and_range(values, spec)}", flush=True)


def main() -> None:
    """Run the environment overhead, terrain cost and training throughput benchmarks."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--run", type=Path, help="Run of `mlscale walk train --preset rough`.")
    parser.add_argument("--training-only", action="store_true", help="Compare only the trainers.")
    arguments = parse_arguments(parser, rounds=1)
    torch.set_num_threads(1)
    if not arguments.training_only:
        benchmark_env_overhead(arguments.rounds)
        benchmark_terrain_cost(arguments.rounds, arguments.run)
    benchmark_training_throughput(arguments.rounds)


if __name__ == "__main__":
    main()
