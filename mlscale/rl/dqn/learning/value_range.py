"""The range of Q-values that the observed rewards allow, and a check of the learned values.

Shape suffixes: B batch size; A actions.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from mlscale.rl.dqn.replay.buffer import TransitionBatch


@dataclass(slots=True)
class ValueRange:
    """Bounds on the fixed point of Q = r + discount * max Q' over the transitions seen so far.

    A value is a weighted mean of terms r / (1 - discount), so it lies between their extremes.

    Attributes:
        low: The lower bound, which is at most 0.
        high: The upper bound, which is at least 0.
        worst: The greedy Q-value that was farthest outside the bounds; None if there was none.
    """

    low: float = 0.0
    high: float = 0.0
    worst: float | None = None

    def add(self, batch: TransitionBatch) -> None:
        """Widen the range for a batch of transitions."""
        terms_B = batch.r_t_B.numpy() / np.maximum(1 - batch.discount_t_B.numpy(), 1e-9)
        self.low = min(self.low, float(terms_B.min()))
        self.high = max(self.high, float(terms_B.max()))

    def check(self, q_BA: NDArray[np.float32]) -> None:
        """Record the mean greedy Q-value of some states if it is the farthest outside the range."""
        value = float(q_BA.max(axis=1).mean())
        if self._compute_excess(value) > self._compute_excess(self.worst or 0.0):
            self.worst = value

    def describe_divergence(self) -> str | None:
        """Describe a Q-value that left the range by more than its width and more than 1, if any."""
        if self.worst is None or self._compute_excess(self.worst) <= max(self.high - self.low, 1):
            return None
        return (
            f"the Q-values diverged: they reached {self.worst:.3g}, but the rewards allow "
            f"only {self.low:.3g} to {self.high:.3g}"
        )

    def _compute_excess(self, value: float) -> float:
        return max(value - self.high, self.low - value, 0.0)
