"""The predicted time that each strategy of `mlscale interlock bench` takes to reach a test loss."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING

from mlscale.interlock.plan.simulation import compute_1f1b_period, simulate_pipeline
from mlscale.interlock.strategies import parse_method, parse_strategy_reach

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.interlock.config import BenchConfig


def predict_time(strategy: str, config: BenchConfig, epochs: float) -> float:
    """Predict the time of a strategy's first epochs, relative to all epochs of 1F1B training."""
    first, *final = (
        simulate_pipeline(
            config.stages,
            parse_strategy_reach(name, config.stages),
            num_parts=config.micro_batches,
            head=config.head,
        ).period
        for name in parse_method(strategy).strategies
    )
    first_epochs = min(epochs, (config.epochs + 1) // 2) if final else epochs
    time = first * first_epochs + sum(final) * (epochs - first_epochs)
    return time / (compute_1f1b_period(config.stages, config.micro_batches) * config.epochs)


def find_epochs_to_loss(curve: Sequence[tuple[float, float]], target: float) -> float | None:
    """Return when a curve of (epochs, test loss) first reaches a target, or None if it never does.

    The loss is interpolated linearly between evaluations. A target that the first evaluation
    already meets counts as reached at that evaluation.
    """
    if curve[0][1] <= target:
        return curve[0][0]
    for (start, start_loss), (end, end_loss) in itertools.pairwise(curve):
        if end_loss <= target:
            return start + (end - start) * (start_loss - target) / (start_loss - end_loss)
    return None
