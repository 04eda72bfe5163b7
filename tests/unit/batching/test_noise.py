"""`GradientNoise` estimates, checked against gradients with known noise."""

import copy
import functools

import numpy as np
import pytest
import torch
from torch import nn

from mlscale.batching.noise import GradientNoise, NoiseEstimate
from mlscale.core.errors import UserError


class LinearLoss(nn.Module):
    """The loss mean(x_i . w), whose gradient is the mean of the samples x_i."""

    def __init__(self, dimensions: int) -> None:
        super().__init__()
        self.w = nn.Parameter(torch.zeros(dimensions))

    def forward(self, x_BD: torch.Tensor) -> torch.Tensor:
        return (x_BD @ self.w).mean()


@functools.cache
def measure_mean_noise(
    noise_scale: float, parts: tuple[int, ...], repeats: int = 20
) -> NoiseEstimate:
    """Average repeated noise estimates of a true gradient of norm 1.

    A micro-batch of n samples has a gradient with total variance noise_scale / n, which is
    simulated by a single sample with that variance.
    """
    dimensions, rng = 20_000, torch.Generator().manual_seed(len(parts))
    model = LinearLoss(dimensions)
    noise = GradientNoise(model)
    gradient_D = torch.zeros(dimensions)
    gradient_D[0] = 1
    estimates = []
    for _ in range(repeats):
        for samples in parts:
            noise_D = torch.randn(dimensions, generator=rng)
            x_D = gradient_D + noise_D * (noise_scale / dimensions / samples) ** 0.5
            weight = samples / sum(parts)
            (weight * model(x_D[None])).backward()
            noise.add_part(samples, weight=weight)
        estimates.append(noise.measure())
        model.zero_grad()
    squared, trace, batch = np.mean(estimates, axis=0)
    return NoiseEstimate(squared, trace, batch)


@pytest.mark.parametrize("parts", [(32, 32), (21, 21, 22), (8,) * 8, (4, 8, 16, 36)])
def test_gradient_noise_recovers_known_trace_and_norm(parts: tuple[int, ...]) -> None:
    estimate = measure_mean_noise(200.0, parts)
    assert estimate.samples == 64
    assert estimate.trace == pytest.approx(200, rel=0.02)
    assert estimate.squared_gradient == pytest.approx(1, abs=0.06)
    # 1 / (1 + 2 * 200 / 64)
    assert estimate.cosine == pytest.approx(0.138, abs=0.01)


@pytest.mark.parametrize(
    ("noise_scale", "batch", "cosine"), [(200, 256, 0.390), (50, 256, 0.719), (1000, 1024, 0.339)]
)
def test_noise_estimate_cosine_matches_half_batch_formula(
    noise_scale: float, batch: int, cosine: float
) -> None:
    assert measure_mean_noise(noise_scale, (batch // 2, batch // 2)).cosine == pytest.approx(
        cosine, abs=0.01
    )


class TiedWeightsModel(nn.Module):
    """A model with two layers that share one weight matrix."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(6, 6)
        self.second = nn.Linear(6, 6)
        self.second.weight = self.first.weight

    def forward(self, x_BD: torch.Tensor) -> torch.Tensor:
        return self.second(self.first(x_BD).tanh()).square().mean()


def estimate_from_full_gradients(
    model: nn.Module, parts: list[torch.Tensor]
) -> tuple[float, float]:
    """Estimate |G|^2 and the covariance trace from the stored gradients of equal micro-batches."""
    gradients = []
    for part in parts:
        replica = copy.deepcopy(model)
        replica(part).backward()
        gradients.append(
            torch.cat([param.grad.flatten() for param in replica.parameters()]).double()
        )
    stacked = torch.stack(gradients)
    size, num = len(parts[0]), len(parts)
    trace = float(stacked.var(dim=0, unbiased=True).sum()) * size
    return float(stacked.mean(dim=0).square().sum()) - trace / (size * num), trace


@pytest.mark.parametrize("num_parts", [2, 3, 5])
def test_gradient_noise_matches_full_gradient_estimate_with_tied_weights(num_parts: int) -> None:
    torch.manual_seed(0)
    model, parts = TiedWeightsModel(), [torch.randn(4, 6) for _ in range(num_parts)]
    noise = GradientNoise(model)
    for part in parts:
        model(part).backward()
        noise.add_part(4)
    estimate = noise.measure()
    squared, trace = estimate_from_full_gradients(model, parts)
    assert estimate is not None
    assert estimate.squared_gradient == pytest.approx(squared, rel=1e-4)
    assert estimate.trace == pytest.approx(trace, rel=1e-4)


def test_gradient_noise_is_invariant_to_loss_scale() -> None:
    torch.manual_seed(0)
    estimates = []
    for scale in (1.0, 1024.0):
        model, rng = LinearLoss(50), torch.Generator().manual_seed(1)
        noise = GradientNoise(model)
        for _ in range(4):
            (scale * model(torch.randn(8, 50, generator=rng))).backward()
            noise.add_part(8, weight=scale)
        estimates.append(noise.measure())
    assert estimates[0] == pytest.approx(estimates[1], rel=1e-5)


def test_gradient_noise_is_none_for_single_micro_batch_or_infinite_gradient() -> None:
    model = LinearLoss(3)
    noise = GradientNoise(model)
    model(torch.ones(2, 3)).backward()
    noise.add_part(2)
    assert noise.measure() is None
    for value in (1.0, float("inf")):
        model(torch.full((2, 3), value)).backward()
        noise.add_part(2)
    assert noise.measure() is None


def test_gradient_noise_rejects_frozen_model_and_repeated_backward() -> None:
    with pytest.raises(UserError, match="no trainable parameter"):
        GradientNoise(nn.Linear(2, 2).requires_grad_(False))
    model = LinearLoss(3)
    noise = GradientNoise(model)
    for _ in range(2):
        model(torch.ones(2, 3)).backward()
    with pytest.raises(UserError, match="called several times"):
        noise.add_part(2)
