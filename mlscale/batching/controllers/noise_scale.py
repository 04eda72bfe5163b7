"""A batch that is a multiple of the gradient's noise scale."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.batching.controllers.base import Controller
from mlscale.batching.controllers.simigrad import check_cosine
from mlscale.batching.validation import check_positive
from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from mlscale.batching.controllers.base import Seen

MAX_CHANGE = 1.1


class NoiseScale(Controller):
    """Keeps the batch at a multiple of the noise scale, changing it by a tenth a step at most.

    At 1 a training takes twice the fewest steps possible and twice the fewest samples, if
    McCandlish et al. 2018 (arXiv 1812.06162) are right. Smoothing lies in the noise scale, not in
    the batch, which therefore does not swing.

    Args:
        multiple: Of the noise scale.
    """

    def __init__(self, multiple: float = 1.0) -> None:
        check_positive("the multiple of the noise scale", multiple)
        self.multiple = multiple

    @classmethod
    def for_cosine(cls, target: float) -> NoiseScale:
        """Return the controller whose batches have SimiGrad's cosine between their halves."""
        check_cosine(target)
        return cls(2 * target / (1 - target))

    @classmethod
    def for_norm_test(cls, eta: float) -> NoiseScale:
        """Return the controller that holds a norm test: noise at most `eta` times the gradient.

        Source: Bollapragada et al. 2018 (arXiv 1710.11258), whose batches only grow.
        """
        if not 0 < eta < 1:
            raise UserError(f"the norm test takes an eta between 0 and 1, not {eta:g}")
        return cls((1 - eta**2) / eta**2)

    def next_batch(self, seen: Seen) -> float:
        """Return the multiple, or as far towards it as one step goes."""
        if seen.noise_scale is None:
            return seen.batch
        wanted = self.multiple * seen.noise_scale
        return min(max(wanted, seen.batch / MAX_CHANGE), seen.batch * MAX_CHANGE)
