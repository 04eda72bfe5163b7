"""On-policy PPO runner: collect a short rollout from every robot, then update.

Shape suffixes are as in `ppo`, and E epochs.
"""

from __future__ import annotations

import copy
import math
import time
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from mlscale.core.errors import WorkFailed
from mlscale.core.resources.limits import count_usable_cpus
from mlscale.core.seeding import derive_seed, restore_rng_state
from mlscale.core.training.graphs import GraphedStep
from mlscale.core.training.optimizers import collect_training_state, load_training_state
from mlscale.core.training.precision import allow_tf32
from mlscale.rl.robots.robot import CONTROL_STEP_S, Robot
from mlscale.rl.walk import ppo
from mlscale.rl.walk.collector import RolloutCollector
from mlscale.rl.walk.config import LocomotionConfig
from mlscale.rl.walk.environment import LocomotionEnv, check_simulation_stable
from mlscale.rl.walk.policy import make_actor_critic
from mlscale.rl.walk.rewards import REWARD_TERM_NAMES
from mlscale.rl.walk.symmetry import break_symmetry, make_symmetry_constraint
from mlscale.rl.walk.trained import TrainedPolicy
from mlscale.rl.walk.warm_start import copy_networks

if TYPE_CHECKING:
    from mlscale.rl.robots.robot import Floats

    Record = dict[str, Any]

ENV_KEY_PREFIX = "environment/"


class PpoTrainer:
    """PPO trainer for the locomotion environment; its `step` counts samples.

    `log` receives one record per update. `threads` is the number of CPU threads (None uses all
    cores). The simulation and the networks both run on `device`.
    """

    def __init__(
        self,
        config: LocomotionConfig,
        robot: Robot,
        log: Callable[[Record], None],
        threads: int | None = None,
        device: str = "cpu",
    ) -> None:
        self.step = 0
        self._robot = robot
        self._config = config
        self._log = log
        self._device = device
        self.environment = LocomotionEnv(config, robot, threads, device)
        self._uses_critic_thread = device == "cpu" and (threads or count_usable_cpus()) > 1
        self.layout = self.environment.robots.layout
        self.networks = make_actor_critic(
            config.learn, self.layout, derive_seed(config.seed, "networks"), device
        )
        self._symmetry = None
        if config.learn.symmetric:
            self._symmetry = make_symmetry_constraint(self.networks, self.layout, robot)
        if self._symmetry is not None:
            self._symmetry.initialize_weights()
        self._parameters = self.networks.parameters()
        # The fused CUDA kernel reads the learning rate as float32.
        lr_dtype = torch.float64 if device == "cpu" else torch.float32
        self._lr = torch.tensor(config.learn.lr, dtype=lr_dtype, device=device)
        self._optimizer = torch.optim.Adam(self._parameters.values(), lr=self._lr, fused=True)
        # As with a `GradScaler`, the optimizer skips its steps once this is 1.
        self._has_diverged = torch.zeros((), device=device)
        self._optimizer.found_inf = self._has_diverged  # type: ignore[attr-defined]
        self._generator = torch.Generator(device).manual_seed(derive_seed(config.seed, "actions"))
        self._collector = RolloutCollector(config, self.environment, self.networks, self._generator)
        num_samples = config.num_envs * config.num_steps_per_env
        self._orders_EB = torch.zeros(
            config.learn.epochs, num_samples, dtype=torch.long, device=device
        )
        self._update_step = self._make_update_step()
        self._start_time_s = time.monotonic()
        self._start_step = 0

    def _make_update_step(self) -> GraphedStep:
        return GraphedStep(
            self._update,
            self._device,
            name="PPO update",
            state=lambda: [self._lr, self._has_diverged],
            optimizers=[self._optimizer],
        )

    @property
    def is_symmetric(self) -> bool:
        """Whether the networks are constrained to be left-right symmetric."""
        return self._symmetry is not None

    def warm_start(self, source: TrainedPolicy) -> None:
        """Initialize the networks from another run's."""
        copy_networks(source, self.networks, self._config)
        self._drop_unsatisfied_symmetry()

    def _drop_unsatisfied_symmetry(self) -> None:
        """Train without the constraint if the weights come from a policy that is not symmetric."""
        if self._symmetry is not None and not self._symmetry.is_satisfied():
            self._symmetry = None

    def advance(self) -> None:
        """Collect one rollout and run a PPO update on it.

        Raises:
            WorkFailed: The simulation diverged for too many robots, or the loss is not finite.
        """
        with allow_tf32(self._device):
            self._collector.collect()
            for order_B in self._orders_EB:
                torch.randperm(
                    len(order_B), generator=self._generator, device=self._device, out=order_B
                )
            self._update_step()
        record = self._build_record(self.step + self._orders_EB.shape[1])
        self.step = record["step"]
        check_simulation_stable(record["diverged"], self._config.num_envs)
        self._log(record)

    def _update(self) -> None:
        """Run the PPO epochs over the rollout, with one optimizer step per minibatch."""
        batch = self._collector.build_batch()
        old_log_std_A = self.networks.log_std_12.detach().clone()
        with ThreadPoolExecutor(max_workers=1) as executor:
            for order_B in self._orders_EB:
                for indices in order_B.chunk(self._config.learn.minibatches):
                    self._update_on_minibatch(batch.select(indices), old_log_std_A, executor)

    def _update_on_minibatch(
        self, minibatch: ppo.RolloutBatch, old_log_std_A: Tensor, executor: Executor
    ) -> None:
        """Take one optimizer step.

        The actor and critic share no parameters, so computing their gradients on two threads gives
        the same result as on one. Splitting each matrix product between threads would not.
        """
        learn = self._config.learn
        self._optimizer.zero_grad()
        critic_future = None
        if self._uses_critic_thread:
            critic_future = executor.submit(self._backpropagate_critic, minibatch)
        policy_loss, kl = self._backpropagate_actor(minibatch, old_log_std_A)
        value_loss = (
            critic_future.result() if critic_future else self._backpropagate_critic(minibatch)
        )
        self._has_diverged.masked_fill_(~torch.isfinite(policy_loss + value_loss), 1)
        self._lr.copy_(ppo.adapt_lr(self._lr, kl, learn.kl))
        if self._symmetry is not None:
            self._symmetry.project_gradients()
        torch.nn.utils.clip_grad_norm_(self._parameters.values(), learn.max_grad_norm)
        self._optimizer.step()

    def _backpropagate_actor(
        self, minibatch: ppo.RolloutBatch, old_log_std_A: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Compute the actor's gradients; return its loss and its KL divergence from the rollout."""
        log_std_A = self.networks.log_std_12
        observations_BD = self.layout.select_actor_observations(minibatch.observations_BD)
        means_BA = self.networks.actor(observations_BD)
        kl = ppo.gaussian_kl(
            minibatch.means_BA, old_log_std_A, means_BA.detach(), log_std_A.detach()
        )
        loss = ppo.compute_policy_loss(minibatch, means_BA, log_std_A, self._config.learn)
        loss.backward()  # type: ignore[no-untyped-call]
        return loss.detach(), kl

    def _backpropagate_critic(self, minibatch: ppo.RolloutBatch) -> Tensor:
        """Compute the critic's gradients and return its loss."""
        values_B = self.networks.critic(minibatch.observations_BD)[:, 0]
        loss = ppo.compute_value_loss(minibatch, values_B, self._config.learn)
        loss.backward()  # type: ignore[no-untyped-call]
        return loss.detach()

    def _build_record(self, step: int) -> Record:
        """Build the log record of one update: tracking, fall rate and weighted reward terms.

        Raises:
            WorkFailed: The loss was not finite.
        """
        num_steps = self._config.num_steps_per_env
        values = _copy_to_host(
            self._collector.get_statistics()
            | {
                "noise": self.networks.log_std_12.detach().exp().mean(),
                "lr": self._lr,
                "levels": self.environment.curriculum.levels_N,
                "has_diverged": self._has_diverged,
            }
        )
        if values["has_diverged"].item():
            raise WorkFailed("the PPO loss is NaN or infinite", "try a lower --lr")

        def average(name: str) -> float:
            return math.fsum(values[name]) / num_steps

        spans_of_10_s = self._config.num_envs * num_steps * CONTROL_STEP_S / 10
        record: Record = {
            "step": step,
            "tracking": average("tracking"),
            "falls": int(values["falls"].sum()) / spans_of_10_s,
            "reward": average("reward") / CONTROL_STEP_S,
        }
        record |= self.environment.compute_mean_levels(values["levels"])
        for name in REWARD_TERM_NAMES:
            if name != "tracking":
                record[name] = getattr(self._config.reward, name) * average(name)
        record["noise"] = values["noise"].item()
        record["lr"] = values["lr"].item()
        record["diverged"] = int(values["diverged"].sum())
        return record

    def policy(self) -> nn.Sequential:
        """Return a CPU copy of the actor for evaluation and visualization."""
        actor = copy.deepcopy(self.networks.actor).cpu()
        if self.is_symmetric:
            break_symmetry(actor, self._robot)
        return actor

    def samples_per_s(self) -> float:
        """Return the training throughput since this process started or resumed."""
        return (self.step - self._start_step) / max(time.monotonic() - self._start_time_s, 1e-3)

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the environment, network, optimizer and RNG state for a checkpoint."""
        tensors, state = self.environment.state_dict()
        tensors = {f"{ENV_KEY_PREFIX}{name}": tensor for name, tensor in tensors.items()}
        tensors |= collect_training_state(self._parameters, self._optimizer)
        tensors["draws"] = self._generator.get_state()
        return tensors, {**state, "step": self.step, "lr": self._lr.item()}

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the environment, networks, optimizer and RNG from a checkpoint."""
        env_tensors = {
            name.removeprefix(ENV_KEY_PREFIX): tensor
            for name, tensor in tensors.items()
            if name.startswith(ENV_KEY_PREFIX)
        }
        self.environment.load_state_dict(env_tensors, state)
        load_training_state(self._parameters, self._optimizer, tensors)
        self._drop_unsatisfied_symmetry()
        restore_rng_state(self._generator, tensors["draws"])
        self.step = int(state["step"])
        self._lr.fill_(state["lr"])
        self._update_step = self._make_update_step()  # The optimizer has new tensors.
        self._start_time_s = time.monotonic()
        self._start_step = self.step


def _copy_to_host(tensors: dict[str, Tensor]) -> dict[str, Floats]:
    """Return the flattened values of several tensors, and wait for the device only once."""
    values = torch.cat([tensor.flatten() for tensor in tensors.values()]).cpu().double()
    parts = torch.split(values, [tensor.numel() for tensor in tensors.values()])
    return {name: part.numpy() for name, part in zip(tensors, parts, strict=True)}
