"""Estimate the spectral norm of a weight in few passes over it.

The estimate is that of subspace iteration. After m passes, the iteration's vectors span a block
Krylov space, which also nearly contains its later vectors. For a large weight, the iteration is
therefore finished within that space, which takes about 11 passes instead of 19 for random weights.

Shape letters: I input and O output features; B vectors of the subspace; M vectors of the Krylov
space.

Source: Halko, Martinsson and Tropp 2011 (subspace iteration).
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from mlscale.core.streaming.chunked import split_rows

NUM_SUBSPACE_VECTORS = 8
MAX_POWER_ITERATIONS = 100
POWER_ITERATION_TOLERANCE = 1e-5
MIN_KRYLOV_NUMEL = 1 << 23
"""For a smaller weight, orthogonalizing the Krylov space takes longer than the saved passes."""
KRYLOV_CONVERGENCE_RATE = 0.1
"""The remaining error as a fraction of the last pass's change, as measured on random weights."""
KRYLOV_TOLERANCE_FRACTION = 0.02
"""The error that the Krylov space may add, as a fraction of the tolerance."""


def spectral_norm(
    w_OI: Tensor,
    *,
    tolerance: float = POWER_ITERATION_TOLERANCE,
    max_iterations: int = MAX_POWER_ITERATIONS,
    seed: int = 0,
) -> float:
    """Estimate a matrix's largest singular value by subspace iteration.

    The estimate converges from below. Iterating on several vectors converges faster than on one
    when the top singular values are close.

    Args:
        w_OI: (O, I) weight.
        tolerance: Relative increase of the estimate below which the iteration stops.
        max_iterations: Maximum number of iterations.
        seed: Seed of the initial vectors.

    Returns:
        The spectral norm, or NaN if any weight is not finite.
    """
    if w_OI.numel() and not (w_OI.amax().isfinite() and w_OI.amin().isfinite()):
        return float("nan")
    num_columns = min(NUM_SUBSPACE_VECTORS, *w_OI.shape)
    if num_columns == 0:
        return 0.0
    rng = torch.Generator().manual_seed(seed)
    v_IB = torch.randn(w_OI.shape[1], num_columns, generator=rng)
    # The basis grows with each pass, and cannot have more vectors than the weight has columns.
    has_room = w_OI.shape[1] >= num_columns * (max_iterations + 1)
    if w_OI.is_cpu and w_OI.numel() >= MIN_KRYLOV_NUMEL and has_room:
        return _iterate_in_krylov_space(w_OI, v_IB, tolerance, max_iterations)
    return _iterate(w_OI, v_IB, tolerance, max_iterations)[0]


def _iterate(
    w_OI: Tensor, v_IB: Tensor, tolerance: float, max_iterations: int
) -> tuple[float, float]:
    """Run subspace iteration until the estimate's relative increase is at most `tolerance`.

    Returns:
        The estimate, and the margin: how close any of its increases came to that threshold. If the
        increases were off by less than the margin, the iteration would stop after the same step.
    """
    largest = 0.0
    margin = math.inf
    for _ in range(max_iterations):
        v_IB = torch.linalg.qr(v_IB.cpu()).Q.to(w_OI.device)  # MPS has no QR or SVD
        u_OB, next_IB = _multiply_twice(w_OI, v_IB)
        previous, largest = largest, float(torch.linalg.matrix_norm(u_OB.cpu(), ord=2))
        margin = min(margin, abs(largest - previous - tolerance * largest))
        if largest - previous <= tolerance * largest:
            break
        v_IB = next_IB
    return largest, margin


def _iterate_in_krylov_space(
    w_OI: Tensor, v_IB: Tensor, tolerance: float, max_iterations: int
) -> float:
    """Return the estimate of `_iterate` on the weight, with fewer passes over it.

    Each pass adds B vectors to an orthonormal basis, and `_iterate` then runs to its end on a small
    matrix that stands for the weight within that basis. The goal is the estimate at which plain
    iteration stops, and not the exact norm, so that the result does not depend on whether a weight
    takes this path. One step more or fewer would change it by about the tolerance.
    """
    num_vectors = v_IB.shape[1]
    basis_IM = v_IB[:, :0]
    image_OM = w_OI.new_empty(len(w_OI), 0)
    largest = 0.0
    for _ in range(max_iterations):
        v_IB = torch.linalg.qr(torch.cat((basis_IM, v_IB), dim=1)).Q[:, -num_vectors:]
        basis_IM = torch.cat((basis_IM, v_IB), dim=1)
        u_OB, v_IB = _multiply_twice(w_OI, v_IB)
        image_OM = torch.cat((image_OM, u_OB), dim=1)
        # A square matrix that stretches each vector of the space as much as the weight does
        squares_M, directions_MM = torch.linalg.eigh((image_OM.T @ image_OM).double())
        projected_MM = (directions_MM * squares_M.clamp_min(0).sqrt()).T
        # The initial vectors are the first vectors of the basis.
        start_MB = torch.eye(len(projected_MM), num_vectors, dtype=torch.float64)
        previous = largest
        largest, margin = _iterate(projected_MM, start_MB, tolerance, max_iterations)
        # An error above the margin could change the number of iterations.
        error = KRYLOV_CONVERGENCE_RATE * abs(largest - previous)
        if error <= min(margin, KRYLOV_TOLERANCE_FRACTION * tolerance * largest):
            break
    return largest


def _multiply_twice(w_OI: Tensor, v_IB: Tensor) -> tuple[Tensor, Tensor]:
    """Return u = W v and W^T u. Each chunk of W is in the cache for its second product."""
    v_BI = v_IB.T.contiguous()
    next_BI = torch.zeros_like(v_BI)
    parts = []
    for chunk_OI in split_rows(w_OI) if w_OI.is_contiguous() else (w_OI,):
        parts.append(v_BI @ chunk_OI.T)  # with the thin factor first: up to ten times as fast
        next_BI.addmm_(parts[-1], chunk_OI)
    return torch.cat(parts, dim=1).T, next_BI.T
