"""Tests for the latent dynamics model: learning, normalization and checkpoints."""

import math

import numpy as np
import pytest
import torch

from mlscale.core.errors import WorkFailed
from mlscale.rl.dqn.atari.mbe import LatentDynamics

D, A, B = 6, 5, 64


def make_rng(seed: int = 0) -> np.random.Generator:
    return np.random.default_rng(seed)


def make_model(seed: int = 0) -> LatentDynamics:
    return LatentDynamics(D, A, hidden=32, lr=3e-3, rng=make_rng(seed))


TRANSITION_MATRIX = 0.1 * make_rng(1).normal(size=(D, D)).astype(np.float32)
ACTION_SHIFTS = 0.5 * make_rng(2).normal(size=(A, D)).astype(np.float32)


def step_linear_system(z: np.ndarray, a: np.ndarray) -> np.ndarray:
    """A linear system with a shift per action."""
    return z + z @ TRANSITION_MATRIX + ACTION_SHIFTS[a]


def sample_transitions(seed: int) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    z = make_rng(seed).normal(size=(B, D)).astype(np.float32)
    a = make_rng(seed).integers(0, A, B)
    return torch.from_numpy(z), torch.from_numpy(a), torch.from_numpy(step_linear_system(z, a))


def make_fitted_model(num_fits: int, seed: int = 0) -> LatentDynamics:
    model = make_model(seed)
    for number in range(num_fits):
        model.fit(*sample_transitions(number))
    return model


def test_latent_dynamics_predict_identity_before_first_update() -> None:
    z = make_rng().normal(size=(3, D)).astype(np.float32)
    next_ = make_model().predict(z)
    assert next_.shape == (3, A, D)
    np.testing.assert_array_equal(next_, np.repeat(z[:, None], A, axis=1))


def test_latent_dynamics_learn_effect_of_each_action() -> None:
    model = make_fitted_model(500)
    z = make_rng(9_999).normal(size=(50, D)).astype(np.float32)
    truth = np.stack([step_linear_system(z, np.full(50, a)) for a in range(A)], axis=1)
    predicted = model.predict(z)
    copying = np.square(z[:, None] - truth).mean()
    assert np.square(predicted - truth).mean() < 0.05 * copying
    # Check the differences between actions too, because only those affect the choice.
    differences = (truth - truth.mean(1, keepdims=True), predicted - predicted.mean(1, keepdims=1))
    error = np.square(differences[0] - differences[1]).mean()
    assert error < 0.05 * np.square(differences[0]).mean()


@pytest.mark.nightly
def test_latent_dynamics_learn_low_variance_features_with_large_offset() -> None:
    # An untrained encoder has such features, and action effects must be learned in few updates.
    offset, unit = 3.0, 0.05 * (1 + torch.arange(D))
    model = make_model()
    for number in range(500):
        z, a, next_ = sample_transitions(number)
        model.fit(offset + unit * z, a, offset + unit * next_)
    z = make_rng(9_999).normal(size=(50, D)).astype(np.float32)
    truth = np.stack([step_linear_system(z, np.full(50, a)) for a in range(A)], axis=1)
    unit = unit.numpy()
    error = np.square((model.predict(offset + unit * z) - offset) / unit - truth).mean()
    assert error < 0.05 * np.square(z[:, None] - truth).mean()


def test_latent_dynamics_loss_matches_prediction_error() -> None:
    z, a, next_ = sample_transitions(0)
    model, other = make_model(), make_model()
    loss = model.fit(z, a, next_)
    for weights, same in zip(model._weights.values(), other._weights.values(), strict=True):
        weights[:] = same  # as before the update, with the statistics after it
    error = model.predict(z.numpy())[np.arange(B), a] - next_.numpy()
    changes = (next_ - z).numpy() / z.numpy().std(0)
    expected = np.square(error / z.numpy().std(0)).mean() / np.square(changes).mean()
    assert loss == pytest.approx(expected, rel=1e-4)


def test_latent_dynamics_initial_loss_is_scale_invariant() -> None:
    losses = []
    for unit in (1e-3, 1.0, 1e3):
        model = make_model()
        z, a, next_ = sample_transitions(0)
        losses.append(model.fit(z, a, z + unit * (next_ - z)))
    assert losses == pytest.approx([losses[0]] * 3, rel=1e-2)
    assert 0.9 < losses[0] < 3


def test_latent_dynamics_fit_handles_batch_without_motion() -> None:
    model = make_model()
    z, a, _ = sample_transitions(0)
    assert math.isfinite(model.fit(z, a, z))
    np.testing.assert_array_equal(model.predict(z.numpy())[:, 0], z.numpy())


def test_latent_dynamics_fit_does_not_backpropagate_into_latents() -> None:
    z, a, next_ = sample_transitions(0)
    before, after = z.clone().requires_grad_(), next_.clone().requires_grad_()
    make_model().fit(2 * before, a, 3 * after)
    assert before.grad is None
    assert after.grad is None


@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_latent_dynamics_non_finite_loss_raises_and_keeps_state(bad: float) -> None:
    model = make_fitted_model(3)
    tensors = {name: tensor.clone() for name, tensor in model.state_dict()[0].items()}
    state = dict(model.state_dict()[1])
    z, a, next_ = sample_transitions(5)
    with pytest.raises(WorkFailed, match="diverged"):
        model.fit(z, a, next_ + bad)
    assert all(tensors[name].equal(tensor) for name, tensor in model.state_dict()[0].items())
    assert model.state_dict()[1] == state


def test_latent_dynamics_continue_identically_after_load_state_dict() -> None:
    model, other = make_fitted_model(5), make_model(seed=1)
    tensors, state = model.state_dict()
    other.load_state_dict({name: tensor.clone() for name, tensor in tensors.items()}, state)
    z = sample_transitions(7)[0].numpy()
    for number in range(5, 8):
        np.testing.assert_array_equal(model.predict(z), other.predict(z))
        assert model.fit(*sample_transitions(number)) == other.fit(*sample_transitions(number))
    assert other.num_fits == 8


def test_latent_dynamics_initialization_is_deterministic_given_rng() -> None:
    z = sample_transitions(0)[0].numpy()
    np.testing.assert_array_equal(make_fitted_model(2).predict(z), make_fitted_model(2).predict(z))
    assert (make_fitted_model(2).predict(z) != make_fitted_model(2, seed=1).predict(z)).any()
