"""The PQN trainer: collects rollouts from parallel Atari emulators, without a replay buffer.

Shape suffixes: T rollout steps; L environments; A actions; D features; S state dimensions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mlscale.core.errors import WorkFailed
from mlscale.core.seeding import make_rng
from mlscale.rl.dqn.atari.autofire import Autofire
from mlscale.rl.dqn.atari.config import FRAME_SKIP, AtariTrainConfig
from mlscale.rl.dqn.exploration.base import ExplorationStrategy
from mlscale.rl.dqn.exploration.schedule import RepeatedActions, compute_epsilon
from mlscale.rl.dqn.learning.rollouts import PqnLearner, compute_lambda_returns
from mlscale.rl.dqn.learning.value_range import ValueRange
from mlscale.rl.dqn.replay.buffer import ReplayBuffer
from mlscale.rl.dqn.training.episodes import EpisodeRecord
from mlscale.rl.dqn.training.lr_schedule import SchedulePhase, begin_phase

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.rl.dqn.atari.networks import AtariQNetwork
    from mlscale.rl.dqn.atari.screens import RolloutStep, SyncAtariVectorEnv

    FloatArray = NDArray[np.float32]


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
        num_steps = self._rollout.steps
        shape = (self._rollout.steps, self._num_envs)
        states_TLS = np.empty((num_steps, *self._components.envs.states.shape), np.uint8)
        a_TL = np.empty(shape, np.int64)
        r_TL = np.empty(shape, np.float32)
        ended_TL = np.empty(shape, np.bool_)
        value_TL = np.empty(shape, np.float32)
        buffer = self._make_feature_buffer()
        episodes = []
        q_LA, z_LD = self._run_network(self._components.envs.states)
        for t in range(num_steps):
            states_TLS[t] = self._components.envs.states
            a_TL[t] = self._act(q_LA, z_LD)
            result = self._step_envs(a_TL[t])
            r_TL[t] = result.r_L
            ended_TL[t] = result.ended_L
            for env_index, final_obs_S in result.truncated_obs.items():  # bootstrap at truncations
                r_TL[t, env_index] += (
                    self._rollout.gamma * self._run_network(final_obs_S[None])[0].max()
                )
                ended_TL[t, env_index] = True
            self.step += self._num_envs
            self._repeats.cancel([finished.env_index for finished in result.ended])
            episodes += [self._make_episode_record(finished) for finished in result.ended]
            z_tm1_LD = z_LD
            q_LA, z_LD = self._run_network(self._components.envs.states)
            value_TL[t] = q_LA.max(axis=1)
            self._components.explorer.observe(z_tm1_LD, z_LD)
            buffer.add(z_tm1_LD, a_TL[t], r_TL[t], z_LD, ended_TL[t], ended_TL[t])

        self._check_values(q_LA)

        # Update the Q-network and the explorer.
        target_TL = compute_lambda_returns(
            r_TL, ended_TL, value_TL, gamma=self._rollout.gamma, trace=self._rollout.trace
        )
        states_NS = torch.from_numpy(states_TLS).flatten(0, 1).permute(0, 3, 1, 2)
        phase = SchedulePhase(self.step - a_TL.size, self._last_step, self._rollout.cooldown_steps)
        self._phases = begin_phase(self._phases, phase, self._rollout, a_TL.size)
        progress, lr_scale = phase.get_position(self.step, a_TL.size)
        self._loss = self._components.learner.learn(
            states_NS, a_TL.reshape(-1), target_TL.reshape(-1), progress, lr_scale
        )
        self._components.explorer.learn(buffer, self.step)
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

    def _run_network(self, frames_LSSF: NDArray[np.uint8]) -> tuple[FloatArray, FloatArray]:
        """Compute the Q-values (L, A) and encoder features (L, D) of observations."""
        import torch

        frames = torch.from_numpy(frames_LSSF).to(self._components.device).permute(0, 3, 1, 2)
        with torch.inference_mode():
            z_LD = self._components.network.features(frames)
            q_LA = self._components.network.head(z_LD)
        return q_LA.cpu().numpy(), z_LD.cpu().numpy()

    def _act(self, q_LA: FloatArray, z_LD: FloatArray) -> NDArray[np.int64]:
        """Choose an epsilon-greedy action (L,) for every environment."""
        starts_L = self._repeats.sample_starts(self.epsilon)
        if starts_L.any():
            self._repeats.start(starts_L, self._components.explorer.act(z_LD[starts_L]))
        a_L: NDArray[np.int64] = q_LA.argmax(axis=1)
        self._repeats.advance(a_L)
        return a_L

    def _step_envs(self, a_L: NDArray[np.int64]) -> RolloutStep:
        """Step the environments. The learner treats autofire as a part of the environment."""
        if self._autofire is None:
            return self._components.envs.step(a_L)
        result = self._components.envs.step(self._autofire.apply(a_L))
        self._autofire.reset([finished.env_index for finished in result.ended])
        return result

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
