"""Random numbers for the robots that a mask selects, e.g. those that start an episode.

Each method returns a row for every robot, of which only the selected ones are meaningful.
"""

from __future__ import annotations

from typing import Protocol

import numpy as np
import torch
from torch import Tensor


class MaskedSampler(Protocol):
    """Interface of the samplers.

    Attributes:
        generators: The generators that a CUDA graph must know about.
    """

    generators: tuple[torch.Generator, ...]

    def sample_uniform(self, mask_N: Tensor, low: float, high: float, *shape: int) -> Tensor:
        """Sample (N, *shape) float64 values from [low, high)."""

    def sample_integers(self, mask_N: Tensor, num_values: int) -> Tensor:
        """Sample (N,) integers from [0, num_values)."""

    def reseed(self) -> None:
        """Make the following samples depend only on the state of the NumPy generator."""


class HostSampler:
    """Samples only for the selected robots, with NumPy."""

    def __init__(self, rng: np.random.Generator) -> None:
        self._rng = rng
        self.generators: tuple[torch.Generator, ...] = ()

    def sample_uniform(self, mask_N: Tensor, low: float, high: float, *shape: int) -> Tensor:
        """Sample (N, *shape) float64 values from [low, high)."""
        ids_K = np.flatnonzero(mask_N.numpy())
        values = np.zeros((len(mask_N), *shape))
        values[ids_K] = self._rng.uniform(low, high, (len(ids_K), *shape))
        return torch.from_numpy(values)

    def sample_integers(self, mask_N: Tensor, num_values: int) -> Tensor:
        """Sample (N,) integers from [0, num_values)."""
        ids_K = np.flatnonzero(mask_N.numpy())
        values_N = np.zeros(len(mask_N), np.int64)
        values_N[ids_K] = self._rng.integers(0, num_values, len(ids_K))
        return torch.from_numpy(values_N)

    def reseed(self) -> None:
        """Do nothing, since there is no other generator."""


class DeviceSampler:
    """Samples for all robots, since counting the selected ones would wait for the device."""

    def __init__(self, rng: np.random.Generator, device: str) -> None:
        self._rng = rng
        self._generator = torch.Generator(device)
        self.generators: tuple[torch.Generator, ...] = (self._generator,)
        self.reseed()

    def sample_uniform(self, mask_N: Tensor, low: float, high: float, *shape: int) -> Tensor:
        """Sample (N, *shape) float64 values from [low, high)."""
        values = mask_N.new_empty((len(mask_N), *shape), dtype=torch.float64)
        return values.uniform_(low, high, generator=self._generator)

    def sample_integers(self, mask_N: Tensor, num_values: int) -> Tensor:
        """Sample (N,) integers from [0, num_values)."""
        values_N = torch.empty_like(mask_N, dtype=torch.long)
        return values_N.random_(0, num_values, generator=self._generator)

    def reseed(self) -> None:
        """Seed the device's generator from NumPy's, which is all that a checkpoint then needs."""
        self._generator.manual_seed(int(self._rng.integers(2**63)))


def make_sampler(rng: np.random.Generator, device: str) -> MaskedSampler:
    """Return the sampler for the masks on a device."""
    return HostSampler(rng) if device == "cpu" else DeviceSampler(rng, device)


def may_select_any(mask_N: Tensor) -> bool:
    """Return False if a mask is known to be empty, which only the CPU can find out for free."""
    return not mask_N.is_cpu or bool(mask_N.any())
