"""The noise scale from the norms of parts, against gradients whose noise is known."""

import copy
import functools

import numpy as np
import pytest
import torch
from torch import nn

from mlscale.batching.noise import GradientNoise, NoiseEstimate
from mlscale.core.errors import UserError


class Direction(nn.Module):
    """Its loss, the mean of x_i w, has the gradient that the samples x_i have as their mean."""

    def __init__(self, dimensions: int) -> None:
        super().__init__()
        self.w = nn.Parameter(torch.zeros(dimensions))

    def forward(self, x_BD: torch.Tensor) -> torch.Tensor:
        return (x_BD @ self.w).mean()


@functools.cache
def measured(noise_scale: float, parts: tuple[int, ...], repeats: int = 20) -> NoiseEstimate:
    """Return the mean of repeated measurements, the gradient having length 1.

    A part of n samples has a gradient drawn around it with a variance of noise_scale / n in all,
    which one sample of that variance gives as well.
    """
    dimensions, rng = 20_000, torch.Generator().manual_seed(len(parts))
    model = Direction(dimensions)
    noise = GradientNoise(model)
    gradient_D = torch.zeros(dimensions)
    gradient_D[0] = 1
    found = []
    for _ in range(repeats):
        for samples in parts:
            draw_D = torch.randn(dimensions, generator=rng)
            x_D = gradient_D + draw_D * (noise_scale / dimensions / samples) ** 0.5
            share = samples / sum(parts)
            (share * model(x_D[None])).backward()
            noise.add_part(samples, weight=share)
        found.append(noise.measure())
        model.zero_grad()
    squared, trace, batch = np.mean(found, axis=0)
    return NoiseEstimate(squared, trace, batch)


@pytest.mark.parametrize("parts", [(32, 32), (21, 21, 22), (8,) * 8, (4, 8, 16, 36)])
def test_noise_of_known_gradients(parts: tuple[int, ...]) -> None:
    found = measured(200.0, parts)
    assert found.samples == 64
    assert found.trace == pytest.approx(200, rel=0.02)
    assert found.squared_gradient == pytest.approx(1, abs=0.06)
    # 1 / (1 + 2 * 200 / 64)
    assert found.cosine == pytest.approx(0.138, abs=0.01)


@pytest.mark.parametrize(
    ("noise_scale", "batch", "cosine"), [(200, 256, 0.390), (50, 256, 0.719), (1000, 1024, 0.339)]
)
def test_cosine_between_halves(noise_scale: float, batch: int, cosine: float) -> None:
    assert measured(noise_scale, (batch // 2, batch // 2)).cosine == pytest.approx(cosine, abs=0.01)


class Tied(nn.Module):
    """Uses one matrix twice."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(6, 6)
        self.second = nn.Linear(6, 6)
        self.second.weight = self.first.weight

    def forward(self, x_BD: torch.Tensor) -> torch.Tensor:
        return self.second(self.first(x_BD).tanh()).square().mean()


def slow_estimate(model: nn.Module, parts: list[torch.Tensor]) -> tuple[float, float]:
    """Return |G|^2 and the trace from whole gradients, kept part by part, equally large."""
    gradients = []
    for part in parts:
        own = copy.deepcopy(model)
        own(part).backward()
        gradients.append(torch.cat([one.grad.flatten() for one in own.parameters()]).double())
    stacked = torch.stack(gradients)
    size, num = len(parts[0]), len(parts)
    trace = float(stacked.var(dim=0, unbiased=True).sum()) * size
    return float(stacked.mean(dim=0).square().sum()) - trace / (size * num), trace


@pytest.mark.parametrize("num_parts", [2, 3, 5])
def test_equals_whole_gradients_with_shared_weights(num_parts: int) -> None:
    torch.manual_seed(0)
    model, parts = Tied(), [torch.randn(4, 6) for _ in range(num_parts)]
    noise = GradientNoise(model)
    for part in parts:
        model(part).backward()
        noise.add_part(4)
    found = noise.measure()
    squared, trace = slow_estimate(model, parts)
    assert found is not None
    assert found.squared_gradient == pytest.approx(squared, rel=1e-4)
    assert found.trace == pytest.approx(trace, rel=1e-4)


def test_scaled_losses_measure_the_same() -> None:
    torch.manual_seed(0)
    found = []
    for scale in (1.0, 1024.0):
        model, rng = Direction(50), torch.Generator().manual_seed(1)
        noise = GradientNoise(model)
        for _ in range(4):
            (scale * model(torch.randn(8, 50, generator=rng))).backward()
            noise.add_part(8, weight=scale)
        found.append(noise.measure())
    assert found[0] == pytest.approx(found[1], rel=1e-5)


def test_a_single_part_and_infinite_gradients_say_nothing() -> None:
    model = Direction(3)
    noise = GradientNoise(model)
    model(torch.ones(2, 3)).backward()
    noise.add_part(2)
    assert noise.measure() is None
    for value in (1.0, float("inf")):
        model(torch.full((2, 3), value)).backward()
        noise.add_part(2)
    assert noise.measure() is None


def test_what_cannot_be_measured_is_refused() -> None:
    with pytest.raises(UserError, match="no trainable parameter"):
        GradientNoise(nn.Linear(2, 2).requires_grad_(False))
    model = Direction(3)
    noise = GradientNoise(model)
    for _ in range(2):
        model(torch.ones(2, 3)).backward()
    with pytest.raises(UserError, match="called several times"):
        noise.add_part(2)
