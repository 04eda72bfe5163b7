"""PPO on many robots at once: a few steps of each, then an update. Letters as in `ppo`."""

from __future__ import annotations

import copy
import time
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import WorkFailed
from mlscale.core.seeding import derive_seed, restore_draws
from mlscale.core.training.optimizers import restore, stored
from mlscale.rl.robots.robot import CONTROL_STEP_S
from mlscale.rl.walk import ppo
from mlscale.rl.walk.environment import Environment, check_diverged
from mlscale.rl.walk.policy import make_networks

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch import Tensor, nn

    from mlscale.rl.robots.robot import Robot
    from mlscale.rl.walk.config import RobotsConfig
    from mlscale.rl.walk.environment import Taken

    Record = dict[str, Any]


class Trainer:
    """Robots and what learns from them; a `Trainee` whose steps are samples.

    Args:
        config: Of the training run.
        robot: What walks.
        log: Takes a record after each update.
        threads: Of physics on the CPU; None for all.
        device: Where robots move and networks learn.
    """

    def __init__(
        self,
        config: RobotsConfig,
        robot: Robot,
        log: Callable[[Record], None],
        threads: int | None = None,
        device: str = "cpu",
    ) -> None:
        import torch

        from mlscale.core.training import eager

        self.step = 0
        self._config, self._log, self._lr = config, log, config.learn.lr
        self.environment = Environment(config, robot, threads, device)
        self.networks = make_networks(config.learn, derive_seed(config.seed, "networks"), device)
        self._parameters = self.networks.parameters()
        self._optimizer = eager.Adam(self._parameters.values(), lr=self._lr, fused=True)
        self._draws = torch.Generator(device).manual_seed(derive_seed(config.seed, "actions"))
        self._began_s, self._began_step = time.monotonic(), 0

    def advance(self) -> None:
        """Take the steps of an update and learn from them.

        Raises:
            WorkFailed: The physics diverged for too many robots, or a loss became no number.
        """
        batch, taken = self._roll_out()
        self._learn(batch)
        self.step += self._config.robots * self._config.steps
        check_diverged(sum(one.diverged for one in taken), self._config.robots)
        self._log(self._record(taken))

    def _roll_out(self) -> tuple[ppo.Batch, list[Taken]]:
        """Let every robot act for some steps."""
        import torch

        learn, environment, networks = self._config.learn, self.environment, self.networks
        taken, kept, rewards, values = [], [], [], []
        with torch.no_grad():
            std_A = networks.log_std_12.exp()
            for _ in range(self._config.steps):
                seen_N48 = environment.observations_N48
                means_NA = networks.actor(seen_N48)
                noise_NA = torch.randn(
                    means_NA.shape, generator=self._draws, device=means_NA.device
                )
                actions_NA = means_NA + std_A * noise_NA
                values_N = networks.critic(seen_N48)[:, 0]
                step = environment.step(actions_NA)
                log_probabilities_N = ppo.log_probability(means_NA, networks.log_std_12, actions_NA)
                kept.append((seen_N48, actions_NA, log_probabilities_N, means_NA))
                values.append(values_N)
                rewards.append(
                    ppo.with_time_limits(
                        step.rewards_N, step.out_of_time_N, values_N, learn.discount
                    )
                )
                taken.append(step)
            values_TN = torch.stack(values)
            advantages_TN = ppo.advantages(
                torch.stack(rewards),
                torch.stack([step.ended_N for step in taken]),
                values_TN,
                networks.critic(environment.observations_N48)[:, 0],
                discount=learn.discount,
                trace=learn.trace,
            )
        advantages_B, values_B = advantages_TN.flatten(), values_TN.flatten()
        observations_BD, actions_BA, log_probabilities_B, means_BA = (
            torch.cat(parts) for parts in zip(*kept, strict=True)
        )
        batch = ppo.Batch(
            observations_BD=observations_BD,
            actions_BA=actions_BA,
            log_probabilities_B=log_probabilities_B,
            means_BA=means_BA,
            values_B=values_B,
            advantages_B=(advantages_B - advantages_B.mean()) / (advantages_B.std() + 1e-8),
            returns_B=advantages_B + values_B,
        )
        return batch, taken

    def _learn(self, batch: ppo.Batch) -> None:
        """Take an optimizer step for each part of the batch, several times over."""
        import torch

        learn, networks = self._config.learn, self.networks
        old_log_std_A = networks.log_std_12.detach().clone()
        for _ in range(learn.epochs):
            order_B = torch.randperm(
                len(batch.values_B), generator=self._draws, device=batch.values_B.device
            )
            for chosen in order_B.chunk(learn.minibatches):
                part = batch.part(chosen)
                means_BA = networks.actor(part.observations_BD)
                values_B = networks.critic(part.observations_BD)[:, 0]
                with torch.no_grad():
                    kl = ppo.divergence(part.means_BA, old_log_std_A, means_BA, networks.log_std_12)
                self._lr = ppo.next_lr(self._lr, float(kl), learn.kl)
                for group in self._optimizer.param_groups:
                    group["lr"] = self._lr
                loss = ppo.loss_of(part, means_BA, networks.log_std_12, values_B, learn)
                if not torch.isfinite(loss):
                    raise WorkFailed("the loss is no number any more", "try a lower --learn.lr")
                self._optimizer.zero_grad()
                loss.backward()  # type: ignore[no-untyped-call]
                torch.nn.utils.clip_grad_norm_(self._parameters.values(), learn.max_grad_norm)
                self._optimizer.step()

    def _record(self, taken: list[Taken]) -> Record:
        """Return what an update came to."""
        import torch

        num = len(taken)
        rewards = torch.stack([one.rewards_N.mean() for one in taken]).tolist()
        means = {
            name: sum(torch.stack([one.means[name] for one in taken]).tolist()) / num
            for name in taken[0].means
        }
        spans_of_10_s = self._config.robots * num * CONTROL_STEP_S / 10
        record: Record = {
            "step": self.step,
            "tracking": means["tracking"],
            "falls": sum(one.falls for one in taken) / spans_of_10_s,
            "reward": sum(rewards) / num / CONTROL_STEP_S,
        }
        if self._config.slopes:
            record["slope_level"] = float(self.environment.levels_N.mean())
        for name, mean in means.items():
            if name != "tracking":
                record[name] = getattr(self._config.reward, name) * mean
        record["noise"] = float(self.networks.log_std_12.detach().exp().mean())
        record["lr"] = self._lr
        record["diverged"] = sum(one.diverged for one in taken)
        return record

    def policy(self) -> nn.Sequential:
        """Return a copy of the actor on the CPU, where trained robots are shown and measured."""
        return copy.deepcopy(self.networks.actor).cpu()

    def samples_per_s(self) -> float:
        """Return how fast this process trains."""
        return (self.step - self._began_step) / max(time.monotonic() - self._began_s, 1e-3)

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return everything that going on from here needs."""
        tensors, state = self.environment.saved()
        tensors = {f"{ENVIRONMENT}{name}": one for name, one in tensors.items()}
        tensors |= stored(self._parameters, self._optimizer)
        tensors["draws"] = self._draws.get_state()
        return tensors, {**state, "step": self.step, "lr": self._lr}

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put back what `saved` gave."""
        own = {
            name.removeprefix(ENVIRONMENT): one
            for name, one in tensors.items()
            if name.startswith(ENVIRONMENT)
        }
        self.environment.load(own, state)
        restore(self._parameters, self._optimizer, tensors)
        restore_draws(self._draws, tensors["draws"])
        self.step, self._lr = int(state["step"]), float(state["lr"])
        self._began_s, self._began_step = time.monotonic(), self.step


ENVIRONMENT = "environment/"
