"""Description of a quality-diversity problem whose solutions the caller evaluates."""

from __future__ import annotations

import math
import numbers
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from mlscale.core.errors import UserError
from mlscale.rl.qd.space import GeneBounds
from mlscale.rl.qd.tasks.base import BaseProblem, BehaviorDescriptor


class QdProblem(BaseProblem):
    """The genome space and descriptor space of a problem for `QdSearch`.

    Args:
        num_genes: Genome length (solution dimension).
        descriptor_bounds: One (low, high) pair per behavior descriptor.
        gene_bounds: One (low, high) pair for all genes, or one pair per gene. A bound may be
            infinite or None. Default: unbounded.
        offset: Lower bound on fitness. It is subtracted from each elite's fitness in the QD-score,
            and is the default minimum threshold of CMA-MAE. An elite below it counts as zero. If
            it is omitted, the QD-score uses 0, and is None while an elite has a negative fitness.
        descriptor_names: Axis labels for the report.
        name: Title of the report.

    Raises:
        UserError: An argument is invalid.

    Example:
        >>> from mlscale.rl.qd import QdProblem, QdSearch
        >>> problem = QdProblem(10, descriptor_bounds=[(0, 1), (0, 1)], gene_bounds=(-1, 1))
        >>> QdSearch(problem, batch_size=64).ask().shape
        (64, 10)
    """

    def __init__(
        self,
        num_genes: int,
        descriptor_bounds: ArrayLike,
        *,
        gene_bounds: ArrayLike | None = None,
        offset: float | None = None,
        descriptor_names: Sequence[str] | None = None,
        name: str = "custom problem",
    ) -> None:
        if not isinstance(num_genes, numbers.Integral) or num_genes < 1:
            raise UserError(f"num_genes must be a positive integer, got {num_genes!r}")
        if offset is not None and not (hasattr(offset, "__float__") and math.isfinite(offset)):
            raise UserError(f"offset must be a finite number, got {offset!r}")
        self.name = name
        self.num_genes = int(num_genes)
        self.gene_bounds = _parse_gene_bounds(gene_bounds, self.num_genes)
        self.min_fitness = None if offset is None else float(offset)
        self.offset = self.min_fitness or 0.0
        self.is_offset_known = offset is not None

        bounds_K2 = _parse_pairs("descriptor_bounds", descriptor_bounds)
        if not np.isfinite(bounds_K2).all():
            raise UserError("descriptor_bounds must be finite")
        if descriptor_names is None:
            descriptor_names = [f"descriptor {k}" for k in range(len(bounds_K2))]
        if len(descriptor_names) != len(bounds_K2):
            raise UserError(
                f"descriptor_names has {len(descriptor_names)} names for {len(bounds_K2)} "
                "descriptors"
            )
        self.descriptors = tuple(
            BehaviorDescriptor(str(label), low, high)
            for label, (low, high) in zip(descriptor_names, bounds_K2.tolist(), strict=True)
        )


def _parse_gene_bounds(bounds: ArrayLike | None, num_genes: int) -> GeneBounds:
    if bounds is None:
        return None
    lows, highs = _parse_pairs("gene_bounds", bounds).T.tolist()
    if len(lows) == 1:
        return lows[0], highs[0]
    if len(lows) != num_genes:
        raise UserError(
            f"gene_bounds has {len(lows)} (low, high) pairs for {num_genes} genes",
            "give one pair for all genes, or one pair per gene",
        )
    return tuple(lows), tuple(highs)


def _parse_pairs(argument: str, bounds: Any) -> NDArray[np.float64]:
    """Convert one or more (low, high) pairs to an (N, 2) array, in which None is infinite."""
    try:
        items = np.array(bounds.tolist() if hasattr(bounds, "tolist") else bounds, dtype=object)
        if items.ndim not in (1, 2) or items.shape[-1] != 2 or not items.size:
            raise UserError(
                f"{argument} must consist of (low, high) pairs, got shape {items.shape}"
            )
        is_missing = np.vectorize(lambda item: item is None)(items)
        pairs_N2 = np.where(is_missing, (-np.inf, np.inf), items).astype(np.float64).reshape(-1, 2)
    except (TypeError, ValueError):
        raise UserError(f"{argument} must consist of (low, high) pairs of numbers") from None
    for low, high in pairs_N2.tolist():
        if not low < high:
            raise UserError(f"{argument} has the pair ({low:g}, {high:g}), but low must be < high")
    return pairs_N2
