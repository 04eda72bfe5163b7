"""Tests for latent model-based exploration: action choice and dynamics model updates."""

from typing import Any

import numpy as np
import pytest
import torch

from mlscale.rl.dqn.atari.components import make_novelty_estimator
from mlscale.rl.dqn.atari.config import LatentMbeConfig
from mlscale.rl.dqn.atari.density import KnnNovelty, LowRankGaussian
from mlscale.rl.dqn.atari.frame_buffer import FrameReplayBuffer
from mlscale.rl.dqn.atari.mbe import LatentExplorer


class TwoPixelEncoder:
    """Uses two pixels of the newest frame as the latent."""

    def encode(self, frames_NFHW: torch.Tensor) -> torch.Tensor:
        return frames_NFHW[:, -1, 0, :2].float()

    def __call__(self, frames_NFHW: np.ndarray) -> np.ndarray:
        return self.encode(torch.from_numpy(frames_NFHW)).numpy()


class ShiftDynamics:
    """A fake dynamics model in which each action shifts one feature by a given amount."""

    def __init__(self, moves_A: list[float], features_A: list[int] | None = None) -> None:
        self.moves_A, self.num_fits = np.array(moves_A, np.float32), 1
        self.features_A = features_A or [0] * len(moves_A)
        self.batches: list[tuple[torch.Tensor, torch.Tensor, torch.Tensor]] = []

    def predict(self, z_LD: np.ndarray) -> np.ndarray:
        next_LAD = np.repeat(z_LD[:, None], len(self.moves_A), axis=1)
        next_LAD[:, np.arange(len(self.moves_A)), self.features_A] += self.moves_A
        return next_LAD

    def fit(self, z_BD: torch.Tensor, a_B: torch.Tensor, next_BD: torch.Tensor) -> None:
        self.batches.append((z_BD.clone(), a_B.clone(), next_BD.clone()))


def make_frames(*first: int) -> np.ndarray:
    stacks = np.zeros((len(first), 4, 84, 84), np.uint8)
    stacks[:, -1, 0, 0] = first
    stacks[:, -1, 0, 1] = 7
    return stacks


def make_explorer(dynamics: Any, seed: int = 0, hold_steps: int = 4) -> LatentExplorer:
    config = LatentMbeConfig(fit_from_steps=1, batch_size=16)
    rng = np.random.default_rng(seed)
    latents: Any = TwoPixelEncoder()
    density = KnnNovelty(50, 2, 3)
    return LatentExplorer(
        len(dynamics.moves_A), 2, latents, dynamics, density, config, hold_steps, rng
    )


def test_latent_explorer_chooses_action_farthest_from_recent_latents() -> None:
    mbe = make_explorer(ShiftDynamics([0, -20, 60, 5]))
    for value in (100, 101, 99, 100):
        mbe.observe(make_frames(value, value), make_frames(value, value + 1))
    assert mbe.act(make_frames(100, 100, 100)).tolist() == [2, 2, 2]
    assert mbe.novelty is not None
    assert mbe.novelty > 0


def test_latent_explorer_standardizes_low_variance_features() -> None:
    mbe = make_explorer(ShiftDynamics([20, 5, 0], [0, 1, 0]))
    for value in (40, 200, 80, 160, 120):  # the other feature stays near 7
        states = make_frames(value, value)
        states[0, -1, 0, 1] = 8
        mbe.observe(states, states)
    assert mbe.act(make_frames(120)).tolist() == [1]


def test_latent_explorer_breaks_ties_randomly() -> None:
    mbe = make_explorer(ShiftDynamics([0, 60, 60, 0]))
    for value in (100, 101, 99, 100):
        mbe.observe(make_frames(value), make_frames(value))
    chosen = {int(mbe.act(make_frames(100))[0]) for _ in range(60)}
    assert chosen == {1, 2}


def test_latent_explorer_acts_randomly_without_latents_or_fitted_model() -> None:
    dynamics = ShiftDynamics([0, 60, 0, 0])
    mbe = make_explorer(dynamics)
    assert {int(mbe.act(make_frames(100))[0]) for _ in range(60)} == {0, 1, 2, 3}
    dynamics.num_fits = 0
    for value in (100, 101, 99):
        mbe.observe(make_frames(value), make_frames(value))
    assert len({int(mbe.act(make_frames(100))[0]) for _ in range(60)}) == 4


def make_repeated_action_buffer() -> FrameReplayBuffer:
    """Fill a buffer in which each action is repeated four times and action a moves by a."""
    buffer = FrameReplayBuffer(200, 1, n_step=5)
    rng, none = np.random.default_rng(1), np.zeros(1, np.bool_)
    value = 10
    for row in range(120):
        if row % 4 == 0:
            a_L = rng.integers(0, 3, 1)
        before = make_frames(value)
        value += int(a_L[0])
        buffer.add(before, a_L, np.zeros(1, np.float32), make_frames(value), none, none)
    return buffer


def test_latent_explorer_fits_model_to_whole_action_repeats() -> None:
    dynamics = ShiftDynamics([0, 0, 0])
    mbe, buffer = make_explorer(dynamics), make_repeated_action_buffer()
    mbe.act(make_frames(100))
    mbe.learn(FrameReplayBuffer(200, 1, n_step=5), 1)  # nothing to sample yet, and no error
    for step in range(1, 21):
        mbe.act(make_frames(100))
        mbe.learn(buffer, step)
    assert len(dynamics.batches) == 20
    for z_BD, a_B, next_BD in dynamics.batches:
        assert torch.equal(next_BD[:, 0] - z_BD[:, 0], 4.0 * a_B)


def test_latent_explorer_fits_model_once_per_exploratory_action() -> None:
    dynamics = ShiftDynamics([0, 0, 0])
    mbe, buffer = make_explorer(dynamics), make_repeated_action_buffer()
    mbe.learn(buffer, 1)
    assert not dynamics.batches
    mbe.act(make_frames(100, 100, 100))
    mbe.act(make_frames(100))
    mbe.learn(buffer, 2)
    assert len(dynamics.batches) == 4
    mbe.learn(buffer, 3)
    assert len(dynamics.batches) == 4


def test_latent_explorer_skips_model_updates_during_warmup() -> None:
    dynamics = ShiftDynamics([0, 0, 0])
    mbe, buffer = make_explorer(dynamics), make_repeated_action_buffer()
    mbe.act(make_frames(100))
    mbe.learn(buffer, 0)  # fit_from_steps is 1
    mbe.learn(buffer, 1)
    assert not dynamics.batches


@pytest.mark.parametrize(
    ("name", "kind"), [("neighbors", KnnNovelty), ("low_rank", LowRankGaussian)]
)
def test_make_novelty_estimator_follows_config(name: Any, kind: type) -> None:
    assert isinstance(make_novelty_estimator(LatentMbeConfig(density=name), 8), kind)
