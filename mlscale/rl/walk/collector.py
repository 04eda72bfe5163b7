"""Collection of PPO rollouts into fixed buffers, with two CUDA graphs around each physics step.

Shape suffixes are as in `ppo`, and S statistics.
"""

from __future__ import annotations

import functools

import torch
from torch import Tensor

from mlscale.core.training.graphs import GraphedStep
from mlscale.rl.walk import ppo
from mlscale.rl.walk.config import LocomotionConfig
from mlscale.rl.walk.environment import LocomotionEnv
from mlscale.rl.walk.policy import NUM_ACTIONS, ActorCritic
from mlscale.rl.walk.rewards import REWARD_TERM_NAMES

STATISTIC_NAMES = (*REWARD_TERM_NAMES, "reward", "falls", "diverged")
"""For each step: the means of the reward terms and of the reward, and two counts of robots."""


class RolloutCollector:
    """Steps all robots with the networks' policy, whose noise is sampled from `generator`."""

    def __init__(
        self,
        config: LocomotionConfig,
        environment: LocomotionEnv,
        networks: ActorCritic,
        generator: torch.Generator,
    ) -> None:
        self._config = config
        self._environment = environment
        self._networks = networks
        self._generator = generator
        self._generators = (generator, *environment.generators)
        device = environment.robots.device
        zeros = functools.partial(torch.zeros, device=device)
        shape = (config.num_steps_per_env, config.num_envs)
        self._index_1 = zeros(1, dtype=torch.long)  # of the current step
        self._buffers = {
            "observations": zeros(*shape, environment.observations_ND.shape[1]),
            "actions": zeros(*shape, NUM_ACTIONS),
            "log_probabilities": zeros(shape),
            "means": zeros(*shape, NUM_ACTIONS),
            "values": zeros(shape),
            "rewards": zeros(shape),
            "done": zeros(shape, dtype=torch.bool),
            "statistics": zeros(config.num_steps_per_env, len(STATISTIC_NAMES)),
        }
        make_step = functools.partial(
            GraphedStep, device=device, state=self._list_tensors, generators=self._generators
        )
        self._policy_step = make_step(self._act, name="policy step")
        self._environment_step = make_step(self._observe, name="environment step")

    def _list_tensors(self) -> list[Tensor]:
        return [*self._environment.list_tensors(), *self._buffers.values(), self._index_1]

    def collect(self) -> None:
        """Fill the buffers. If the physics drops contacts, repeat the rollout with more room."""
        physics = self._environment.robots.physics
        self._environment.begin_rollout()
        tensors = self._environment.list_tensors()
        saved_tensors = [tensor.clone() for tensor in tensors]
        rng_states = [generator.get_state() for generator in self._generators]
        while True:
            self._index_1.zero_()
            for _ in range(self._config.num_steps_per_env):
                self._policy_step()
                physics.simulate()
                self._environment_step()
            if not physics.enlarge_full_buffers():
                return
            for tensor, saved in zip(tensors, saved_tensors, strict=True):
                tensor.copy_(saved)
            for generator, state in zip(self._generators, rng_states, strict=True):
                generator.set_state(state)

    def _store(self, **values: Tensor) -> None:
        for name, value in values.items():
            self._buffers[name].index_copy_(0, self._index_1, value[None])

    @torch.no_grad()
    def _act(self) -> None:
        """Sample the actions, and pass them to the physics."""
        networks = self._networks
        observations_ND = self._environment.observations_ND
        layout = self._environment.robots.layout
        means_NA = networks.actor(layout.select_actor_observations(observations_ND))
        noise_NA = torch.randn(means_NA.shape, generator=self._generator, device=means_NA.device)
        actions_NA = means_NA + networks.log_std_12.exp() * noise_NA
        self._store(
            observations=observations_ND,
            actions=actions_NA,
            log_probabilities=ppo.gaussian_log_prob(means_NA, networks.log_std_12, actions_NA),
            means=means_NA,
            values=networks.critic(observations_ND)[:, 0],
        )
        self._environment.begin_step(actions_NA)

    @torch.no_grad()
    def _observe(self) -> None:
        """Store the outcome of the physics step."""
        step = self._environment.finish_step()
        values_N = self._buffers["values"].index_select(0, self._index_1)[0]
        gamma = self._config.learn.gamma
        statistics = step.means | {
            "reward": step.rewards_N.mean(),
            "falls": step.fell_N.sum(),
            "diverged": step.diverged_N.sum(),
        }
        self._store(
            rewards=ppo.bootstrap_time_outs(step.rewards_N, step.timed_out_N, values_N, gamma),
            done=step.done_N,
            statistics=torch.stack([statistics[name] for name in STATISTIC_NAMES]),
        )
        self._index_1 += 1

    def get_statistics(self) -> dict[str, Tensor]:
        """Return the (T,) values of each of `STATISTIC_NAMES` in the last rollout."""
        return dict(zip(STATISTIC_NAMES, self._buffers["statistics"].unbind(dim=1), strict=True))

    @torch.no_grad()
    def build_batch(self) -> ppo.RolloutBatch:
        """Return the samples of the last rollout, with their advantages and returns."""
        learn = self._config.learn
        buffers = self._buffers
        advantages_B = ppo.compute_gae(
            buffers["rewards"],
            buffers["done"],
            buffers["values"],
            self._networks.critic(self._environment.observations_ND)[:, 0],
            gamma=learn.gamma,
            gae_lambda=learn.trace,
        ).flatten()
        values_B = buffers["values"].flatten()
        return ppo.RolloutBatch(
            observations_BD=buffers["observations"].flatten(0, 1),
            actions_BA=buffers["actions"].flatten(0, 1),
            log_probabilities_B=buffers["log_probabilities"].flatten(),
            means_BA=buffers["means"].flatten(0, 1),
            values_B=values_B,
            advantages_B=(advantages_B - advantages_B.mean()) / (advantages_B.std() + 1e-8),
            returns_B=advantages_B + values_B,
        )
