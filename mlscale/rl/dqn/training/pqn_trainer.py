"""The PQN trainer: collects rollouts from parallel Atari emulators, without a replay buffer.

Shape suffixes: T rollout steps; L environments; A actions; D features.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mlscale.core.errors import WorkFailed
from mlscale.core.seeding import make_rng
from mlscale.rl.dqn.atari.actor import RolloutActor
from mlscale.rl.dqn.atari.autofire import Autofire
from mlscale.rl.dqn.atari.config import FRAME_SKIP, AtariTrainConfig
from mlscale.rl.dqn.exploration.base import ExplorationStrategy, UniformExplorer
from mlscale.rl.dqn.exploration.schedule import RepeatedActions, compute_epsilon
from mlscale.rl.dqn.learning.rollouts import PqnLearner, compute_lambda_returns
from mlscale.rl.dqn.learning.value_range import ValueRange
from mlscale.rl.dqn.replay.buffer import ReplayBuffer
from mlscale.rl.dqn.training.episodes import EpisodeRecord
from mlscale.rl.dqn.training.lr_schedule import SchedulePhase, begin_phase

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.rl.dqn.atari.networks import AtariQNetwork
    from mlscale.rl.dqn.atari.screens import SyncAtariVectorEnv

    FloatArray = NDArray[np.float32]

GREEDY = -1
"""Stands for the action of an environment that does not explore."""


class PqnComponents(NamedTuple):
    """The components of a PQN training run.

    Attributes:
        envs: The vectorized Atari environments.
        network: The Q-network.
        learner: Updates the Q-network.
        explorer: Chooses exploratory actions from the encoder's features.
        num_features: Number of encoder features D.
        device: Torch device of the network.
    """

    envs: SyncAtariVectorEnv
    network: AtariQNetwork
    learner: PqnLearner
    explorer: ExplorationStrategy
    num_features: int
    device: str


@dataclass(slots=True)
class _Rollout:
    """The outcomes of a rollout's steps. `RolloutActor` has its states.

    Attributes:
        buffer: The transitions between features, on which the explorer trains.
        num_observed: The number of steps that the explorer and the buffer have received.
    """

    a_TL: NDArray[np.int64]
    r_TL: FloatArray
    ended_TL: NDArray[np.bool_]
    buffer: ReplayBuffer
    num_observed: int = 0


class PqnTrainer:
    """Trains one agent with PQN, deterministically given the config's seed.

    Attributes:
        step: Environment steps taken so far, summed over all environments.
        only_steps: Length of the initial exploration-only phase, in steps.
        first_update: Environment step of the first gradient update.
    """

    def __init__(self, config: AtariTrainConfig, components: PqnComponents) -> None:
        self._explore = config.explore
        self._rollout = config.rollout
        self._components = components
        self._num_envs = config.num_envs
        self._last_step = config.steps
        self._seed = config.seed
        self._act_rng = make_rng(config.seed, "act")
        self._repeats = RepeatedActions(config.num_envs, config.explore.hold_steps, self._act_rng)
        self._autofire = (
            Autofire(components.envs.action_ids, config.num_envs)
            if config.rollout.autofire
            else None
        )
        self._actor = RolloutActor(
            components.envs,
            components.network,
            config.rollout.steps,
            components.num_features,
            components.device,
        )
        self.only_steps = config.explore.get_exploration_only_steps(config.agent)
        self.first_update = config.steps_at_once
        self.step = 0
        self._num_episodes = 0
        self._loss: float | None = None
        self._phases: list[SchedulePhase] = []

    @property
    def epsilon(self) -> float:
        """The exploration rate at the current step."""
        return compute_epsilon(self._explore, self.step, self.only_steps)

    def advance(self) -> list[EpisodeRecord]:
        """Collect one rollout, learn from it, and return the episodes that finished.

        Raises:
            WorkFailed: A loss is NaN or infinite, or the Q-values have diverged.
        """
        import torch

        background = getattr(self._components.network, "background", None)
        if not self.step and background is not None and self._rollout.subtract_background:
            median_frame = self._components.envs.estimate_background(
                make_rng(self._seed, "still picture")
            )
            background.copy_(torch.from_numpy(median_frame))

        # Collect the rollout.
        actor = self._actor
        num_steps = self._rollout.steps
        shape = (num_steps, self._num_envs)
        a_TL = np.empty(shape, np.int64)
        r_TL = np.empty(shape, np.float32)
        ended_TL = np.empty(shape, np.bool_)
        rollout = _Rollout(a_TL, r_TL, ended_TL, self._make_feature_buffer())
        actor.start_rollout()
        episodes = [episode for t in range(num_steps) for episode in self._step_envs(rollout, t)]
        actor.evaluate_all(num_steps)
        self._observe_until(rollout, num_steps)
        self._check_values(actor.q_TLA[-1])

        # Update the Q-network and the explorer.
        value_TL = actor.q_TLA[1:].max(axis=2)
        target_TL = compute_lambda_returns(
            r_TL, ended_TL, value_TL, gamma=self._rollout.gamma, trace=self._rollout.trace
        )
        phase = SchedulePhase(self.step - a_TL.size, self._last_step, self._rollout.cooldown_steps)
        self._phases = begin_phase(self._phases, phase, self._rollout, a_TL.size)
        progress, lr_scale = phase.get_position(self.step, a_TL.size)
        self._loss = self._components.learner.learn(
            actor.states_NFSS, a_TL.reshape(-1), target_TL.reshape(-1), progress, lr_scale
        )
        self._components.explorer.learn(rollout.buffer, self.step)
        return episodes

    def _check_values(self, q_LA: FloatArray) -> None:
        """Stop if the Q-values are far beyond any discounted sum of clipped rewards.

        Layer normalization keeps the loss of such a network finite.
        """
        bound = 1 / max(1 - self._rollout.gamma, 1e-9)
        value_range = ValueRange(-bound, bound)
        value_range.check(q_LA)
        if reason := value_range.describe_divergence():
            raise WorkFailed(reason, "try a lower rollout.lr in a --config file")

    def describe_lr_schedule(self) -> list[dict[str, float]]:
        """Return the frames and learning rates of each phase of training with one budget."""
        rollout_steps = self._rollout.steps * self._num_envs
        end_steps = [*(phase.start_step for phase in self._phases[1:]), self.step]
        return [
            {
                "start_frames": FRAME_SKIP * phase.start_step,
                "end_frames": FRAME_SKIP * end_step,
                "planned_frames": FRAME_SKIP * phase.budget_steps,
                "start_lr": phase.compute_lr(
                    self._rollout, phase.start_step + rollout_steps, rollout_steps
                ),
                "end_lr": phase.compute_lr(self._rollout, end_step, rollout_steps),
            }
            for phase, end_step in zip(self._phases, end_steps, strict=False)
        ]

    def _make_feature_buffer(self) -> ReplayBuffer:
        """Create a buffer for one rollout's encoder features, to train the dynamics model on."""
        return ReplayBuffer(
            self._rollout.steps * self._num_envs,
            self._num_envs,
            self._components.num_features,
            n_step=self._explore.hold_steps,
        )

    def _step_envs(self, rollout: _Rollout, t: int) -> list[EpisodeRecord]:
        """Take step `t` in all environments, and return the episodes that finished."""

        def prepare(group: int) -> None:
            self._actor.evaluate(t + 1, group)
            self._observe_until(rollout, t)

        rollout.a_TL[t] = self._choose_exploratory_actions(rollout, t)
        act = partial(self._act, t, rollout.a_TL[t])
        result = self._components.envs.step_in_groups(act, prepare)
        rollout.r_TL[t] = result.r_L
        rollout.ended_TL[t] = result.ended_L
        for env_index, final_obs_S in result.truncated_obs.items():  # bootstrap at truncations
            value = self._actor.compute_value(final_obs_S)
            rollout.r_TL[t, env_index] += self._rollout.gamma * value
            rollout.ended_TL[t, env_index] = True
        self.step += self._num_envs
        finished_envs = [finished.env_index for finished in result.ended]
        self._repeats.cancel(finished_envs)
        if self._autofire is not None:
            self._autofire.reset(finished_envs)
        return [self._make_episode_record(finished) for finished in result.ended]

    def _observe_until(self, rollout: _Rollout, t: int) -> None:
        """Give the explorer the steps before `t`. Until it acts, that can wait for an idle time."""
        explorer = self._components.explorer
        if isinstance(explorer, UniformExplorer):
            return
        self._actor.evaluate_all(t)
        for k in range(rollout.num_observed, t):
            z_tm1_LD, z_LD = self._actor.z_TLD[k : k + 2]
            ended_L = rollout.ended_TL[k]
            explorer.observe(z_tm1_LD, z_LD)
            rollout.buffer.add(z_tm1_LD, rollout.a_TL[k], rollout.r_TL[k], z_LD, ended_L, ended_L)
        rollout.num_observed = t

    def _choose_exploratory_actions(self, rollout: _Rollout, t: int) -> NDArray[np.int64]:
        """Return the action (L,) of each environment that explores, and `GREEDY` for the others."""
        starts_L = self._repeats.sample_starts(self.epsilon)
        if starts_L.any():
            self._observe_until(rollout, t)
            z_LD = self._actor.z_TLD[t]
            self._repeats.start(starts_L, self._components.explorer.act(z_LD[starts_L]))
        a_L = np.full(self._num_envs, GREEDY, np.int64)
        self._repeats.advance(a_L)
        return a_L

    def _act(self, t: int, a_L: NDArray[np.int64], group: int) -> NDArray[np.int64]:
        """Fill in a group's greedy actions in `a_L`, and return those to send to its emulators.

        The learner treats autofire as a part of the environment.
        """
        self._actor.evaluate(t, group)
        members = self._components.envs.groups[group]
        greedy = self._actor.q_TLA[t, members].argmax(axis=1)
        a_L[members] = chosen = np.where(a_L[members] == GREEDY, greedy, a_L[members])
        return chosen if self._autofire is None else self._autofire.apply(chosen, members)

    def _make_episode_record(self, ended: Any) -> EpisodeRecord:
        episode = EpisodeRecord(
            step=self.step,
            episode=self._num_episodes,
            episode_return=ended.episode_return,
            length=ended.length,
            success=None,
            epsilon=self.epsilon,
            loss=self._loss,
            novelty=self._components.explorer.novelty,
        )
        self._num_episodes += 1
        return episode

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the trainer's full checkpoint state as tensors and JSON-serializable values."""
        screens_tensors, screens = self._components.envs.state_dict()
        learner_tensors, learner = self._components.learner.state_dict()
        explorer_tensors, explorer = self._components.explorer.state_dict()
        return {**screens_tensors, **learner_tensors, **explorer_tensors}, {
            "step": self.step,
            "episodes": self._num_episodes,
            "loss": self._loss,
            "lr_phases": [phase._asdict() for phase in self._phases],
            "screens": screens,
            "learner": learner,
            "explorer": explorer,
            "held": self._repeats.state_dict(),
            "act_rng": self._act_rng.bit_generator.state,
            **({} if self._autofire is None else {"autofire": self._autofire.state_dict()}),
        }

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the trainer from the output of `state_dict`.

        Raises:
            WorkFailed: An emulator rejected its saved state.
        """
        self.step = int(state["step"])
        self._num_episodes = int(state["episodes"])
        self._loss = state["loss"]
        self._phases = [SchedulePhase(**phase) for phase in state.get("lr_phases", ())]
        self._components.envs.load_state_dict(tensors, state["screens"])
        self._components.learner.load_state_dict(tensors, state["learner"])
        self._components.explorer.load_state_dict(tensors, state["explorer"])
        self._repeats.load_state_dict(state["held"])
        self._act_rng.bit_generator.state = state["act_rng"]
        if self._autofire is not None:
            self._autofire.load_state_dict(state["autofire"])

    def close(self) -> None:
        """End the emulator processes."""
        self._components.envs.close()
