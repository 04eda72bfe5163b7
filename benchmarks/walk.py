"""What learning to walk costs beside bare physics, and beside rsl-rl-lib on the same robots.

Needs `pip install rsl-rl-lib==6.1.0`. Both parts run in one process, contenders in turns, and
count CPU time, which other work on the machine changes less than wall time. Held equal: robots,
steps, networks, epochs, mini-batches, optimizer and the environment itself; rsl-rl-lib trains with
its own runner, which logs nothing to disk.

    python benchmarks/walk.py --rounds 5
"""

from __future__ import annotations

import argparse
import contextlib
import io
import statistics
import time
from typing import TYPE_CHECKING, Any

import torch

from mlscale.rl.robots.robot import own_robot
from mlscale.rl.walk.config import TrainConfig
from mlscale.rl.walk.environment import EPISODE_STEPS, Environment
from mlscale.rl.walk.trainer import Trainer

if TYPE_CHECKING:
    from collections.abc import Callable

CONFIG = TrainConfig()


def cpu_s(work: Callable[[], object]) -> float:
    """Return the CPU time that some work takes."""
    began_s = time.process_time()
    work()
    return time.process_time() - began_s


def environment_against_physics(rounds: int) -> None:
    """Print the CPU time of the environment's steps as a multiple of bare `Batch.step`.

    Both step the same robots from the same states; actions are those of an untrained policy.
    """
    environment = Environment(CONFIG, own_robot(), threads=1)
    physics, substeps = environment.walkers.physics, own_robot().substeps
    actions = [torch.randn(CONFIG.robots, 12) for _ in range(CONFIG.steps)]
    ratios = []
    for _ in range(rounds + 1):
        whole_s = bare_s = 0.0
        for action in actions:
            before = physics.saved()
            targets = environment.walkers._home_12 + 0.3 * action.clamp(-5, 5)
            physics._targets[:] = targets.numpy()
            bare_s += cpu_s(lambda: physics._batch.step(nstep=substeps))
            physics.load(before)
            whole_s += cpu_s(lambda action=action: environment.step(action))  # type: ignore[misc]
        ratios.append(whole_s / bare_s)
    _print("environment / bare physics, CPU time", ratios[1:])


class VecEnv:
    """The environment as rsl-rl-lib asks for it."""

    num_envs, num_actions, max_episode_length = CONFIG.robots, 12, EPISODE_STEPS
    device, cfg = "cpu", {}

    def __init__(self) -> None:
        self._environment = Environment(CONFIG, own_robot(), threads=1)
        self.episode_length_buf = torch.zeros(self.num_envs, dtype=torch.long)

    def get_observations(self) -> Any:
        """Return observations by their group."""
        from tensordict import TensorDict

        seen = self._environment.observations_N48
        return TensorDict({"policy": seen}, batch_size=[self.num_envs])

    def step(self, actions: torch.Tensor) -> tuple[Any, torch.Tensor, torch.Tensor, dict[str, Any]]:
        """Take a control step."""
        taken = self._environment.step(actions)
        extras = {"time_outs": taken.out_of_time_N}
        return self.get_observations(), taken.rewards_N, taken.ended_N.long(), extras


def make_peer() -> Any:
    """Return rsl-rl-lib's runner with the settings of ours."""
    from rsl_rl.runners import OnPolicyRunner

    learn = CONFIG.learn
    network = {
        "class_name": "rsl_rl.models.MLPModel",
        "hidden_dims": list(learn.hidden),
        "activation": "elu",
    }
    noise = {"class_name": "GaussianDistribution", "init_std": 1.0, "std_type": "log"}
    settings = {
        "num_steps_per_env": CONFIG.steps,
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
        },
    }
    with contextlib.redirect_stdout(io.StringIO()):
        return OnPolicyRunner(VecEnv(), settings, log_dir=None, device="cpu")


def learning_against_peer(rounds: int) -> None:
    """Print samples a CPU second of both, and ours as a multiple of the peer's."""
    ours, peer = Trainer(CONFIG, own_robot(), lambda _: None, threads=1), make_peer()
    num = CONFIG.robots * CONFIG.steps
    rates: list[tuple[float, float]] = []
    for _ in range(rounds + 1):
        own_s = cpu_s(ours.advance)
        with contextlib.redirect_stdout(io.StringIO()):
            peer_s = cpu_s(lambda: peer.learn(1))
        rates.append((num / own_s, num / peer_s))
    _print("mlscale, samples a CPU second", [own for own, _ in rates[1:]])
    _print("rsl-rl-lib, samples a CPU second", [other for _, other in rates[1:]])
    _print("mlscale / rsl-rl-lib", [own / other for own, other in rates[1:]])


def _print(name: str, values: list[float]) -> None:
    digits = 0 if min(values) > 100 else 2
    median, low, high = (
        f"{value:,.{digits}f}" for value in (statistics.median(values), min(values), max(values))
    )
    print(f"{name}: {median} ({low} to {high})", flush=True)


def main() -> None:
    """Run both parts."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    environment_against_physics(arguments.rounds)
    learning_against_peer(arguments.rounds)


if __name__ == "__main__":
    main()
