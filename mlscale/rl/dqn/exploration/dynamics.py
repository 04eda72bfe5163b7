"""Dynamics models that predict each action's next state: two learned, one exact (MountainCar).

Shape suffixes: L environments; A actions; B batch size; D observation dimensions; I network inputs.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.errors import UserError, WorkFailed
from mlscale.rl.dqn.exploration.moments import RunningMeanStd
from mlscale.rl.dqn.learning.gradients import FusedAdam, make_differentiable
from mlscale.rl.dqn.learning.networks import (
    NumpyNetwork,
    get_prefixed_state_dict,
    load_prefixed_state_dict,
    make_mlp,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray
    from torch import Tensor

    from mlscale.rl.dqn.config import MbeConfig
    from mlscale.rl.dqn.replay.buffer import TransitionBatch

    FloatArray = NDArray[np.float32]

CAR_FORCE, CAR_GRAVITY, CAR_MAX_SPEED = 0.001, 0.0025, 0.07
CAR_MIN_POSITION, CAR_MAX_POSITION = -1.2, 0.6
ORACLE_ENV_ID = "MountainCar-v0"


class DynamicsModel:
    """Base class of models that predict the next state of every action."""

    @property
    def is_fitted(self) -> bool:
        """Whether the model is ready to predict; always true for a model with nothing to learn."""
        return True

    def predict(self, s_LD: FloatArray) -> NDArray[np.floating[Any]]:
        """Predict the next state (L, A, D) of every action in the given states (L, D)."""
        raise NotImplementedError

    def observe(self, s_tm1_LD: FloatArray, s_t_LD: FloatArray) -> None:
        """Update the model's statistics with the states (L, D) before and after a step."""

    def fit(self, batch: TransitionBatch) -> None:
        """Take one gradient step on a batch of one-step transitions."""

    def compute_mse(self, batch: TransitionBatch) -> float:
        """Compute the MSE of the predicted next states of a batch, in squared state units."""
        predicted_BAD = self.predict(batch.s_tm1_BD.numpy())
        a_B = batch.a_tm1_B.numpy()
        predicted_BD = predicted_BAD[np.arange(len(a_B)), a_B]
        return float(np.square(predicted_BD - batch.s_t_BD.numpy()).mean())

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the checkpoint state as tensors and JSON-serializable values."""
        return {}, {}

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the checkpoint state returned by `state_dict`."""


class LearnedDynamics(DynamicsModel):
    """Base class of MLP dynamics models; `sizes` includes the input and output layers."""

    def __init__(self, sizes: Sequence[int], config: MbeConfig, rng: np.random.Generator) -> None:
        self._model = MlpRegressor(sizes, config.lr, rng)

    @property
    def is_fitted(self) -> bool:
        """Whether the model has been updated at least once."""
        return self._model.num_fits > 0

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the dynamics model's weights, optimizer state and update count."""
        return self._model.state_dict(), {"num_fits": self._model.num_fits}

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the dynamics model's weights, optimizer state and update count."""
        self._model.load_state_dict(tensors, int(state["num_fits"]))


class DirectDynamics(LearnedDynamics):
    """Dynamics model that maps the raw state and the action index to the raw next state.

    Source: Gou and Liu 2019's code.
    """

    def __init__(
        self, obs_dim: int, num_actions: int, config: MbeConfig, rng: np.random.Generator
    ) -> None:
        super().__init__((obs_dim + 1, *config.hidden, obs_dim), config, rng)
        self._actions_A = np.arange(num_actions, dtype=np.float32)

    def predict(self, s_LD: FloatArray) -> NDArray[np.floating[Any]]:
        """Predict the next state (L, A, D) of every action in the given states (L, D)."""
        num_envs, num_actions = len(s_LD), len(self._actions_A)
        s_ND = np.repeat(s_LD, num_actions, axis=0)
        a_N = np.tile(self._actions_A, num_envs)
        next_ND = self._model.predict(np.column_stack([s_ND, a_N]))
        return next_ND.reshape(num_envs, num_actions, -1)

    def fit(self, batch: TransitionBatch) -> None:
        """Take one gradient step on a batch of one-step transitions."""
        import torch

        a_B1 = batch.a_tm1_B.unsqueeze(1)
        self._model.fit(torch.cat([batch.s_tm1_BD, a_B1.float()], dim=1), batch.s_t_BD)


class DifferenceDynamics(LearnedDynamics):
    """Dynamics model from a standardized state and one-hot action to the standardized change."""

    def __init__(
        self, obs_dim: int, num_actions: int, config: MbeConfig, rng: np.random.Generator
    ) -> None:
        super().__init__((obs_dim + num_actions, *config.hidden, obs_dim), config, rng)
        self._one_hot_AA = np.eye(num_actions, dtype=np.float32)
        self._moments = RunningMeanStd(2 * obs_dim)  # states, then state differences
        self._obs_dim = obs_dim

    def predict(self, s_LD: FloatArray) -> NDArray[np.floating[Any]]:
        """Predict the next state (L, A, D) of every action in the given states (L, D)."""
        num_envs, num_actions = len(s_LD), len(self._one_hot_AA)
        mean, std, width = self._moments.mean_D, self._moments.std, self._obs_dim
        z_LD = (s_LD - mean[:width]) / std[:width]
        x_NI = np.empty((num_envs * num_actions, width + num_actions), np.float32)
        x_NI[:, :width] = np.repeat(z_LD, num_actions, axis=0)
        x_NI[:, width:] = np.tile(self._one_hot_AA, (num_envs, 1))
        change_LAD = self._model.predict(x_NI).reshape(num_envs, num_actions, width)
        return s_LD[:, None] + change_LAD * std[width:] + mean[width:]

    def observe(self, s_tm1_LD: FloatArray, s_t_LD: FloatArray) -> None:
        """Update the running statistics of states and state differences."""
        self._moments.add(np.concatenate([s_tm1_LD, s_t_LD - s_tm1_LD], axis=1))

    def fit(self, batch: TransitionBatch) -> None:
        """Take one gradient step on a batch of one-step transitions."""
        import torch

        mean, std = self._moments.mean_D.astype(np.float32), self._moments.std.astype(np.float32)
        width = self._obs_dim
        s_BD, next_BD = batch.s_tm1_BD.numpy(), batch.s_t_BD.numpy()
        x_BI = np.empty((len(s_BD), width + len(self._one_hot_AA)), np.float32)
        x_BI[:, :width] = (s_BD - mean[:width]) / std[:width]
        x_BI[:, width:] = self._one_hot_AA[batch.a_tm1_B.numpy()]
        y_BD = (next_BD - s_BD - mean[width:]) / std[width:]
        self._model.fit(torch.from_numpy(x_BI), torch.from_numpy(y_BD))

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the dynamics model's state and its normalization statistics."""
        tensors, state = super().state_dict()
        return tensors, {**state, "moments": self._moments.state_dict()}

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the dynamics model's state and its normalization statistics."""
        super().load_state_dict(tensors, state)
        self._moments.load_state_dict(state["moments"])


def make_dynamics(
    obs_dim: int, num_actions: int, config: MbeConfig, rng: np.random.Generator
) -> DynamicsModel:
    """Create the learned dynamics model that `config.dynamics` selects."""
    model_type = DirectDynamics if config.dynamics == "direct" else DifferenceDynamics
    return model_type(obs_dim, num_actions, config, rng)


class MlpRegressor:
    """An MLP trained with Adam on the MSE loss; `sizes` includes the input and output layers.

    Attributes:
        predict: Maps NumPy inputs (B, I) to outputs (B, O).
        num_fits: Number of gradient steps taken.
    """

    def __init__(self, sizes: Sequence[int], lr: float, rng: np.random.Generator) -> None:
        self._network = make_mlp(sizes, rng)
        self._differentiable = make_differentiable(self._network)
        self._adam = FusedAdam(self._network, lr)
        self.predict = NumpyNetwork(self._network)
        self.num_fits = 0

    def fit(self, x_BI: Tensor, y_BO: Tensor) -> float:
        """Take one Adam step on inputs (B, I) and targets (B, O); return the loss before it.

        Raises:
            WorkFailed: The loss is NaN or infinite. The weights are unchanged.
        """
        predicted_BO, backward = self._differentiable.forward_with_backward(x_BI)
        error_BO = predicted_BO - y_BO
        num_elements = error_BO.numel()
        loss = error_BO.square().sum().item() / num_elements
        if not math.isfinite(loss):
            raise WorkFailed(f"the dynamics model diverged: its loss became {loss}")
        self._adam.step(backward(error_BO.mul_(2 / num_elements)))
        self.num_fits += 1
        return loss

    def state_dict(self) -> dict[str, Tensor]:
        """Return the regressor's weights and optimizer state for a checkpoint."""
        return {
            **get_prefixed_state_dict(self._network, "model"),
            **self._adam.state_dict("model_adam"),
        }

    def load_state_dict(self, tensors: dict[str, Tensor], num_fits: int) -> None:
        """Restore the checkpoint state returned by `state_dict`."""
        load_prefixed_state_dict(self._network, "model", tensors)
        self._adam.load_state_dict("model_adam", tensors)
        self.num_fits = num_fits


class MountainCarDynamics(DynamicsModel):
    """The exact dynamics of MountainCar-v0, used as the oracle model.

    Source: Sutton and Barto 2018, example 10.1; gymnasium's MountainCar-v0.
    """

    def predict(self, s_LD: NDArray[np.float32]) -> NDArray[np.floating[Any]]:
        """Compute the next state (L, 3, 2) of all three actions in the given states (L, 2)."""
        position_L1, velocity_L1 = s_LD[:, :1].astype(np.float64), s_LD[:, 1:].astype(np.float64)
        push_A = CAR_FORCE * np.array([-1.0, 0.0, 1.0])
        velocity_LA = velocity_L1 + push_A - CAR_GRAVITY * np.cos(3 * position_L1)
        velocity_LA = velocity_LA.clip(-CAR_MAX_SPEED, CAR_MAX_SPEED)
        next_LA = (position_L1 + velocity_LA).clip(CAR_MIN_POSITION, CAR_MAX_POSITION)
        velocity_LA = np.where((next_LA == CAR_MIN_POSITION) & (velocity_LA < 0), 0.0, velocity_LA)
        return np.stack([next_LA, velocity_LA], axis=2)


def make_oracle_dynamics(env_id: str) -> MountainCarDynamics:
    """Create the exact dynamics model of an environment.

    Raises:
        UserError: The environment is not MountainCar-v0, the only one with an exact model.
    """
    if env_id != ORACLE_ENV_ID:
        raise UserError(
            f"the oracle policy has no exact dynamics model for {env_id}",
            f"use --env {ORACLE_ENV_ID}, or remove oracle from --policies",
        )
    return MountainCarDynamics()
