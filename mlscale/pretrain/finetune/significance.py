"""The rule by which a score difference is significant. This module does not import PyTorch."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.statistics.signs import get_interval_sign

if TYPE_CHECKING:
    from mlscale.pretrain.finetune.comparison import ScoreDifference

SIGNIFICANCE_LEVEL = 0.05
"""Largest permutation test p-value at which a difference is significant."""


def get_significant_sign(difference: ScoreDifference) -> int | None:
    """Return 1 or -1 if a difference is significantly positive or negative, otherwise 0.

    Returns None for a single seed, unless the permutation test already rules out significance,
    and if diverged seeds bias the difference.
    """
    if difference.get("is_biased"):
        return None
    return (
        0
        if difference.get("p_texts", 0) > SIGNIFICANCE_LEVEL
        else get_interval_sign(difference["ci95"])
    )
