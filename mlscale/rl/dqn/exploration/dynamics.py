"""Models of the next state of every action: two that are learned, and the truth about MountainCar.

Shape letters: L lanes; A actions; B transitions; D observation values; I inputs of the network.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.errors import UserError, WorkFailed
from mlscale.rl.dqn.exploration.moments import Moments
from mlscale.rl.dqn.learning.gradients import FusedAdam, differentiable
from mlscale.rl.dqn.learning.networks import NumpyNetwork, load_weights, make_mlp, tensors_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray
    from torch import Tensor

    from mlscale.rl.dqn.config import MbeConfig
    from mlscale.rl.dqn.replay.memory import Batch

    FloatArray = NDArray[np.float32]

FORCE, GRAVITY, MAX_SPEED = 0.001, 0.0025, 0.07
MIN_POSITION, MAX_POSITION = -1.2, 0.6
ENVIRONMENT = "MountainCar-v0"


class Dynamics:
    """Predicts the next state of every action; here, with nothing to learn."""

    @property
    def is_fitted(self) -> bool:
        """Whether predictions mean anything yet."""
        return True

    def predict(self, s_LD: FloatArray) -> NDArray[np.floating[Any]]:
        """Return the next states (L, A, D) of all actions in states (L, D)."""
        raise NotImplementedError

    def observe(self, s_tm1_LD: FloatArray, s_t_LD: FloatArray) -> None:
        """Take in states (L, D) before and after a step."""

    def fit(self, batch: Batch) -> None:
        """Take one step towards a batch of one-step transitions."""

    def error(self, batch: Batch) -> float:
        """Return the mean squared error of next states, in squared units of the states."""
        predicted_BAD = self.predict(batch.s_tm1_BD.numpy())
        a_B = batch.a_tm1_B.numpy()
        predicted_BD = predicted_BAD[np.arange(len(a_B)), a_B]
        return float(np.square(predicted_BD - batch.s_t_BD.numpy()).mean())

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return tensors and plain values that `load` needs, for a checkpoint."""
        return {}, {}

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put back what `saved` gave."""


class LearnedDynamics(Dynamics):
    """Predicts by a perceptron.

    Args:
        sizes: Units of every layer, input and output included.
        config: Has the learning rate.
        rng: Draws the first weights.
    """

    def __init__(self, sizes: Sequence[int], config: MbeConfig, rng: np.random.Generator) -> None:
        self._model = Regressor(sizes, config.lr, rng)

    @property
    def is_fitted(self) -> bool:
        """Whether there was any fit."""
        return self._model.num_fits > 0

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the model."""
        return self._model.saved(), {"num_fits": self._model.num_fits}

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put the model back."""
        self._model.load(tensors, int(state["num_fits"]))


class DirectDynamics(LearnedDynamics):
    """From raw values and the action's index straight to raw next values.

    Source: Gou and Liu 2019's code.
    """

    def __init__(
        self, num_values: int, num_actions: int, config: MbeConfig, rng: np.random.Generator
    ) -> None:
        super().__init__((num_values + 1, *config.hidden, num_values), config, rng)
        self._actions_A = np.arange(num_actions, dtype=np.float32)

    def predict(self, s_LD: FloatArray) -> NDArray[np.floating[Any]]:
        """Return the next states (L, A, D) of all actions in states (L, D)."""
        num_lanes, num_actions = len(s_LD), len(self._actions_A)
        s_ND = np.repeat(s_LD, num_actions, axis=0)
        a_N = np.tile(self._actions_A, num_lanes)
        next_ND = self._model.predict(np.column_stack([s_ND, a_N]))
        return next_ND.reshape(num_lanes, num_actions, -1)

    def fit(self, batch: Batch) -> None:
        """Take one step towards a batch of one-step transitions."""
        import torch

        a_B1 = batch.a_tm1_B.unsqueeze(1)
        self._model.fit(torch.cat([batch.s_tm1_BD, a_B1.float()], dim=1), batch.s_t_BD)


class DifferenceDynamics(LearnedDynamics):
    """From standardized values and a one-hot action to the standardized change of each value."""

    def __init__(
        self, num_values: int, num_actions: int, config: MbeConfig, rng: np.random.Generator
    ) -> None:
        super().__init__((num_values + num_actions, *config.hidden, num_values), config, rng)
        self._one_hot_AA = np.eye(num_actions, dtype=np.float32)
        self._moments = Moments(2 * num_values)  # of the states, then of their differences
        self._num_values = num_values

    def predict(self, s_LD: FloatArray) -> NDArray[np.floating[Any]]:
        """Return the next states (L, A, D) of all actions in states (L, D)."""
        num_lanes, num_actions = len(s_LD), len(self._one_hot_AA)
        mean, std, width = self._moments.mean_D, self._moments.std, self._num_values
        z_LD = (s_LD - mean[:width]) / std[:width]
        x_NI = np.empty((num_lanes * num_actions, width + num_actions), np.float32)
        x_NI[:, :width] = np.repeat(z_LD, num_actions, axis=0)
        x_NI[:, width:] = np.tile(self._one_hot_AA, (num_lanes, 1))
        change_LAD = self._model.predict(x_NI).reshape(num_lanes, num_actions, width)
        return s_LD[:, None] + change_LAD * std[width:] + mean[width:]

    def observe(self, s_tm1_LD: FloatArray, s_t_LD: FloatArray) -> None:
        """Bring the statistics of states and differences up to date."""
        self._moments.add(np.concatenate([s_tm1_LD, s_t_LD - s_tm1_LD], axis=1))

    def fit(self, batch: Batch) -> None:
        """Take one step towards a batch of one-step transitions."""
        import torch

        mean, std = self._moments.mean_D.astype(np.float32), self._moments.std.astype(np.float32)
        width = self._num_values
        s_BD, next_BD = batch.s_tm1_BD.numpy(), batch.s_t_BD.numpy()
        x_BI = np.empty((len(s_BD), width + len(self._one_hot_AA)), np.float32)
        x_BI[:, :width] = (s_BD - mean[:width]) / std[:width]
        x_BI[:, width:] = self._one_hot_AA[batch.a_tm1_B.numpy()]
        y_BD = (next_BD - s_BD - mean[width:]) / std[width:]
        self._model.fit(torch.from_numpy(x_BI), torch.from_numpy(y_BD))

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the model and the statistics."""
        tensors, state = super().saved()
        return tensors, {**state, "moments": self._moments.saved()}

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put the model and the statistics back."""
        super().load(tensors, state)
        self._moments.load(state["moments"])


def make_dynamics(
    num_values: int, num_actions: int, config: MbeConfig, rng: np.random.Generator
) -> Dynamics:
    """Return the model that the settings name."""
    kind = DirectDynamics if config.dynamics == "direct" else DifferenceDynamics
    return kind(num_values, num_actions, config, rng)


class Regressor:
    """A network, its optimizer, and how often it was fitted.

    Args:
        sizes: Units of every layer, input and output included.
        lr: Learning rate of Adam.
        rng: Draws the first weights.

    Attributes:
        predict: From inputs (B, I) to outputs (B, O), as NumPy arrays.
        num_fits: Updates so far.
    """

    def __init__(self, sizes: Sequence[int], lr: float, rng: np.random.Generator) -> None:
        self._network = make_mlp(sizes, rng)
        self._differentiable = differentiable(self._network)
        self._adam = FusedAdam(self._network, lr)
        self.predict = NumpyNetwork(self._network)
        self.num_fits = 0

    def fit(self, x_BI: Tensor, y_BO: Tensor) -> float:
        """Take one step of Adam and return the loss before it.

        Args:
            x_BI: (B, I) inputs.
            y_BO: (B, O) what the outputs ought to be.

        Raises:
            WorkFailed: The loss is NaN or infinite; the weights are as before the update.
        """
        predicted_BO, pull_back = self._differentiable.linearise(x_BI)
        error_BO = predicted_BO - y_BO
        num = error_BO.numel()
        value = error_BO.square().sum().item() / num
        if not math.isfinite(value):
            raise WorkFailed(f"the dynamics model diverged: its loss became {value}")
        self._adam.step(pull_back(error_BO.mul_(2 / num)))
        self.num_fits += 1
        return value

    def saved(self) -> dict[str, Tensor]:
        """Return weights and the optimizer's state, for a checkpoint."""
        return {
            **tensors_of(self._network, "model"),
            **self._adam.saved("model_adam"),
        }

    def load(self, tensors: dict[str, Tensor], num_fits: int) -> None:
        """Put back what `saved` gave."""
        load_weights(self._network, "model", tensors)
        self._adam.load("model_adam", tensors)
        self.num_fits = num_fits


class MountainCarDynamics(Dynamics):
    """Knows what every push does to the car.

    Source: Sutton and Barto 2018, example 10.1; gymnasium's MountainCar-v0.
    """

    def predict(self, s_LD: NDArray[np.float32]) -> NDArray[np.floating[Any]]:
        """Return the next states (L, 3, 2) of all pushes in states (L, 2)."""
        position_L1, velocity_L1 = s_LD[:, :1].astype(np.float64), s_LD[:, 1:].astype(np.float64)
        push_A = FORCE * np.array([-1.0, 0.0, 1.0])
        velocity_LA = velocity_L1 + push_A - GRAVITY * np.cos(3 * position_L1)
        velocity_LA = velocity_LA.clip(-MAX_SPEED, MAX_SPEED)
        next_LA = (position_L1 + velocity_LA).clip(MIN_POSITION, MAX_POSITION)
        velocity_LA = np.where((next_LA == MIN_POSITION) & (velocity_LA < 0), 0.0, velocity_LA)
        return np.stack([next_LA, velocity_LA], axis=2)


def true_dynamics(env_id: str) -> MountainCarDynamics:
    """Return the true dynamics of an environment.

    Raises:
        UserError: They are known for MountainCar-v0 only.
    """
    if env_id != ENVIRONMENT:
        raise UserError(f"no oracle for {env_id}", f"the oracle knows {ENVIRONMENT} only")
    return MountainCarDynamics()
