"""Batches that follow no measurement: what measured ones have to beat."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.batching.controllers.base import Controller
from mlscale.batching.validation import check_positive

if TYPE_CHECKING:
    from mlscale.batching.controllers.base import Seen

MAX_DOUBLINGS = 64
"""Exceeds any batch size limit, and keeps long runs from overflowing a float."""


class Fixed(Controller):
    """The same batch from the first step to the last.

    Args:
        multiple: Of the batch that the learning rate is right for.
        measures: Whether gradients are measured all the same.
    """

    def __init__(self, multiple: float = 1.0, *, measures: bool = False) -> None:
        check_positive("the multiple of the first batch", multiple)
        self.multiple, self.measures = multiple, measures

    def next_batch(self, seen: Seen) -> float:
        """Return the multiple of the first batch."""
        return self.multiple * seen.first_batch


class Doubling(Controller):
    """Doubles the batch after every so many samples, as AdaBatch does by epochs.

    Source: Devarakonda et al. 2017 (arXiv 1712.02029).

    Args:
        every: Samples between two doublings.
    """

    measures = False

    def __init__(self, every: float) -> None:
        check_positive("the doubling interval", every)
        self.every = every

    def next_batch(self, seen: Seen) -> float:
        """Return the first batch, doubled as often as it is time to."""
        return float(seen.first_batch * 2 ** min(int(seen.samples / self.every), MAX_DOUBLINGS))


class Seesaw(Controller):
    """Grows the batch as the schedule lowers the learning rate, which then falls half as fast.

    Where a schedule halves the rate, the batch doubles and the rate is divided by the root of 2.
    Source: Meterez et al. 2025 (arXiv 2510.14717).
    """

    measures = False

    def next_batch(self, seen: Seen) -> float:
        """Return the first batch over the share that is left of the learning rate."""
        return seen.first_batch / max(seen.lr_share, 1e-9)
