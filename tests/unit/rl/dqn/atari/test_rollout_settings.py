"""The PQN settings for lost lives and background subtraction, and its check for divergence."""

import dataclasses
from contextlib import nullcontext

import numpy as np
import pytest

from mlscale.core.errors import WorkFailed
from mlscale.rl.dqn.atari.components import make_pqn_components
from mlscale.rl.dqn.atari.presets import make_parallel_preset
from mlscale.rl.dqn.hyperparameters import RolloutConfig
from mlscale.rl.dqn.training.pqn_trainer import PqnTrainer

pytestmark = pytest.mark.slow


def make_config(**rollout):
    return dataclasses.replace(
        make_parallel_preset(), game="breakout", num_envs=1, rollout=RolloutConfig(**rollout)
    )


@pytest.mark.parametrize(("settings", "expected"), [({}, 5), ({"terminal_on_life_loss": False}, 1)])
def test_returns_end_once_per_life_or_once_per_game(settings, expected):
    envs = make_pqn_components(make_config(**settings), "cpu").envs
    fire = np.array([1])
    results = [envs.step(fire)]
    while not results[-1].ended:
        results.append(envs.step(fire))
    assert sum(result.ended_L[0] for result in results) == expected


@pytest.mark.parametrize(
    ("settings", "expected"), [({}, True), ({"subtract_background": False}, False)]
)
def test_background_is_estimated_unless_disabled(settings, expected):
    config = make_config(**settings)
    components = make_pqn_components(config, "cpu")
    PqnTrainer(config, components).advance()
    assert components.network.background.any() == expected


@pytest.mark.parametrize("bias", [300.0, 2_000.0, -2_000.0])
def test_training_stops_if_no_rewards_allow_the_q_values(bias):
    config = make_config(steps=2, gamma=0.997)  # Clipped rewards sum to at most 333.
    components = make_pqn_components(config, "cpu")
    *_, last_bias = components.network.parameters()
    last_bias.data.fill_(bias)
    stops = pytest.raises(WorkFailed, match="diverged") if abs(bias) > 333 else nullcontext()
    with stops:
        PqnTrainer(config, components).advance()
