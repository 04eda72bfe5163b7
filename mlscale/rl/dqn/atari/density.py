"""How unfamiliar latents are beside the last ones visited.

`Neighbours` takes the distance to the nearest ones. `LowRankGaussian` takes a regularized
Gaussian: with fewer latents than features the covariance has their rank at most, and everything is
done between the latents; else between the features. Either way in single precision: the ridge
bounds the condition of what is inverted by 1 + D / ridge.

Shape letters: N latents in question; F latents kept; L lanes; D features; S the smaller of F, D.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from torch import Tensor

    FloatArray = NDArray[np.float32]

SMALLEST_VARIANCE = 1e-12
"""Stands in for the mean variance of latents that do not vary at all."""


class Density(Protocol):
    """Knows the latents visited and says how unfamiliar others are.

    Novelties may be equal: whoever takes the largest should break ties at random.
    """

    @property
    def num_seen(self) -> int:
        """Latents taken in so far; `novelty` needs two."""

    def add(self, z_LD: FloatArray) -> None:
        """Take in visited latents (L, D)."""

    def novelty(self, x_ND: FloatArray) -> NDArray[np.float64]:
        """Return how unfamiliar latents (N, D) are, (N,): the higher, the less familiar."""

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return tensors and plain values that `load` needs, for a checkpoint."""

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put back what `saved` gave."""


class LatentWindow:
    """The last latents visited, across lanes and the ends of episodes.

    Args:
        capacity: F, the latents kept.
        num_features: D.

    Attributes:
        num_seen: Latents taken in so far, forgotten ones included.
    """

    def __init__(self, capacity: int, num_features: int) -> None:
        self._ring_FD = np.zeros((capacity, num_features), np.float32)
        self.num_seen = 0

    def add(self, z_LD: FloatArray) -> None:
        """Take in latents (L, D), no more than F at once."""
        slots_L = (self.num_seen + np.arange(len(z_LD))) % len(self._ring_FD)
        self._ring_FD[slots_L] = z_LD
        self.num_seen += len(z_LD)

    @property
    def latents(self) -> FloatArray:
        """The latents there are, in no particular order."""
        return self._ring_FD[: self.num_seen]

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the latents and their number, for a checkpoint."""
        import torch

        return {"recent": torch.from_numpy(self._ring_FD.copy())}, {"num_seen": self.num_seen}

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put back what `saved` gave."""
        self._ring_FD[:] = tensors["recent"].numpy()
        self.num_seen = int(state["num_seen"])


def mean_distance(
    recent_FD: FloatArray, x_ND: FloatArray, num_neighbours: int
) -> NDArray[np.float64]:
    """Return mean Euclidean distances to the nearest recent latents.

    Args:
        recent_FD: (F, D) recent latents, at least one.
        x_ND: (N, D) latents in question.
        num_neighbours: How many of the nearest are averaged; all there are when fewer.

    Returns:
        (N,) distances in units of the latents.
    """
    mean_D = recent_FD.mean(axis=0)  # taken out, so that fewer digits cancel below
    r_FD, y_ND = recent_FD - mean_D, x_ND - mean_D
    squares_NF = y_ND @ (-2.0 * r_FD).T
    squares_NF += np.einsum("fd,fd->f", r_FD, r_FD)
    squares_NF += np.einsum("nd,nd->n", y_ND, y_ND)[:, None]
    if num_neighbours < len(r_FD):
        squares_NF.partition(num_neighbours - 1, axis=1)
    nearest_NK = squares_NF[:, :num_neighbours]
    distances_N: NDArray[np.float64] = np.sqrt(nearest_NK.clip(0.0)).mean(axis=1, dtype=np.float64)
    return distances_N


class Neighbours(LatentWindow):
    """Novelty as the mean distance to the nearest of the last latents.

    Args:
        window: F, the latents kept.
        num_features: D.
        num_neighbours: How many of the nearest are averaged.
    """

    def __init__(self, window: int, num_features: int, num_neighbours: int) -> None:
        super().__init__(window, num_features)
        self._num_neighbours = num_neighbours

    def novelty(self, x_ND: FloatArray) -> NDArray[np.float64]:
        """Return mean distances (N,) of latents (N, D)."""
        return mean_distance(self.latents, x_ND, self._num_neighbours)


def ridged_mahalanobis(
    recent_FD: FloatArray, x_ND: FloatArray, ridge: float
) -> NDArray[np.float64]:
    """Return squared Mahalanobis distances under a covariance with a ridge.

    The covariance is XᵀX / (F - 1) + λI, with X the recent latents less their mean, and λ =
    `ridge` times the mean of their D variances. The order is that of negative log densities.

    Args:
        recent_FD: (F, D) recent latents, at least two.
        x_ND: (N, D) latents in question.
        ridge: Share of the mean variance added to every variance; from 0.001 up.

    Returns:
        (N,) squared distances, in squared standard deviations.

    Source: Gou and Liu 2019, section 3, with a ridge; the small form is Woodbury's identity.
    """
    mean_D = recent_FD.mean(axis=0)
    x_FD, y_ND = recent_FD - mean_D, x_ND - mean_D
    num, width = x_FD.shape
    variance = float(np.einsum("fd,fd->", x_FD, x_FD)) / ((num - 1) * width)
    added = ridge * max(variance, SMALLEST_VARIANCE)
    if num > width:
        covariance_DD = x_FD.T @ x_FD / (num - 1)
        return _squares_through(covariance_DD, added, y_ND.T)
    # With K = XXᵀ + (F-1)λI, the inverse covariance is (I - XᵀK⁻¹X) / λ.
    explained_N = _squares_through(x_FD @ x_FD.T, (num - 1) * added, x_FD @ y_ND.T)
    length_N = np.einsum("nd,nd->n", y_ND, y_ND, dtype=np.float64)
    return np.asarray((length_N - explained_N) / added)


def _squares_through(
    matrix_SS: FloatArray, ridge: float, columns_SN: FloatArray
) -> NDArray[np.float64]:
    """Return c' (M + ridge I)⁻¹ c (N,) of each column c."""
    import torch

    matrix_SS.flat[:: len(matrix_SS) + 1] += ridge
    factor_SS = torch.linalg.cholesky(torch.from_numpy(matrix_SS))
    columns = torch.from_numpy(np.ascontiguousarray(columns_SN))
    half_SN = torch.linalg.solve_triangular(factor_SS, columns, upper=False).numpy()
    return np.asarray(np.einsum("sn,sn->n", half_SN, half_SN, dtype=np.float64))


class LowRankGaussian(LatentWindow):
    """Novelty as the squared Mahalanobis distance from the last latents.

    Args:
        window: F, the latents kept.
        num_features: D.
        ridge: Share of the mean variance added to every variance.
    """

    def __init__(self, window: int, num_features: int, ridge: float) -> None:
        super().__init__(window, num_features)
        self._ridge = ridge

    def novelty(self, x_ND: FloatArray) -> NDArray[np.float64]:
        """Return squared distances (N,) of latents (N, D)."""
        return ridged_mahalanobis(self.latents, x_ND, self._ridge)
