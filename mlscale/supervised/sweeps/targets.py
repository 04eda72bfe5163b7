"""The cost at which a training run first reaches a target loss.

A run that is already at the target at its first evaluation has passed it at an unknown time. Its
cost is then only an upper bound, which must not be compared with the cost of another run.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence


def find_cost_to_loss(curve: Sequence[tuple[float, float]], target: float) -> float | None:
    """Return when a curve of (cost, test loss) first reaches a target, or None if it never does.

    The cost may be in epochs, steps or bytes. The loss is interpolated linearly between
    evaluations. If the first evaluation already meets the target, its cost is the upper bound.
    """
    if curve[0][1] <= target:
        return curve[0][0]
    for (start, start_loss), (end, end_loss) in itertools.pairwise(curve):
        if end_loss <= target:
            return start + (end - start) * (start_loss - target) / (start_loss - end_loss)
    return None


def choose_target_loss(candidates: Iterable[float], curves: Sequence[Sequence[float]]) -> float:
    """Return the highest of the candidates that leave the fewest runs with only an upper bound.

    A candidate counts only if some run crosses it between two evaluations. If there is no such
    candidate, as with one evaluation per run, the highest one is returned.

    Args:
        candidates: The possible targets, at least one.
        curves: The test losses of each run, in the order of its evaluations.
    """
    targets = sorted(candidates, reverse=True)
    measurable = [
        target for target in targets if any(min(losses) <= target < losses[0] for losses in curves)
    ]
    return min(
        measurable,
        key=lambda target: sum(losses[0] <= target for losses in curves),
        default=targets[0],
    )
