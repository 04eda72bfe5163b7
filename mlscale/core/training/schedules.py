"""Learning rate schedules, as a fraction of the peak learning rate. Standard library only."""

from __future__ import annotations

import math
from typing import Literal

DecayShape = Literal["linear", "cosine", "constant"]


def compute_warmup_decay_factor(
    progress: float, *, warmup: float, decay: DecayShape, final_factor: float = 0.0
) -> float:
    """Compute the learning rate multiplier for linear warmup from 0 to 1 followed by decay.

    Args:
        progress: Fraction of training completed, in [0, 1].
        warmup: Fraction of training spent in warmup.
        decay: Shape of the decay.
        final_factor: Multiplier at the end of training.
    """
    if progress < warmup:
        return progress / warmup
    return compute_decay_factor((progress - warmup) / max(1e-12, 1 - warmup), decay, final_factor)


def compute_decay_factor(progress: float, decay: DecayShape, final_factor: float = 0.0) -> float:
    """Compute the learning rate multiplier partway through a decay from 1 to `final_factor`."""
    remaining = {
        "linear": 1 - progress,
        "cosine": 0.5 * (1 + math.cos(math.pi * progress)),
        "constant": 1.0,
    }[decay]
    return final_factor + (1 - final_factor) * remaining
