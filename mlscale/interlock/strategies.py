"""Names of the gradient routing strategies. Standard library only: `--help` imports this."""

from __future__ import annotations

import math
import re
from typing import NamedTuple

from mlscale.core.errors import UserError

REACH_BY_STRATEGY = {"local": 1, "pairwise": 2}
BASELINE_STRATEGIES = ("gpipe", "1f1b")
"""Strategies that train end to end with PyTorch's built-in pipeline schedules."""
DEFAULT_STRATEGIES = ("local", "pairwise", "pairwise@1", "3-wise", "end-to-end", "local+end-to-end")
TWO_STAGE_STRATEGIES = ("local", "end-to-end", "local+end-to-end")
"""The default for two stages, where pairwise training is end to end."""


def parse_strategy_reach(strategy: str, num_stages: int) -> int:
    """Return a strategy's n: the number of stages from a stage to its loss, both included.

    Raises:
        UserError: The strategy is unknown or needs more stages.
    """
    match = re.fullmatch(r"(\d+)-wise", strategy)
    reach = (
        num_stages
        if strategy in ("end-to-end", *BASELINE_STRATEGIES)
        else REACH_BY_STRATEGY.get(strategy)
    )
    reach = int(match[1]) if match else reach
    if reach is None or reach < 1:
        raise UserError(
            f"unknown strategy {strategy!r}",
            "strategies: local, pairwise, 3-wise, ..., end-to-end, gpipe, 1f1b",
        )
    if reach > num_stages:
        raise UserError(
            f"{strategy} training requires at least {reach} stages, got {num_stages}",
            "increase --stages, or use end-to-end to train every stage on the final loss",
        )
    return reach


def get_strategy_name(reach: int, num_stages: int) -> str:
    """Return the name of the n-wise strategy, e.g. "local", "3-wise" or "end-to-end"."""
    if reach == num_stages:
        return "end-to-end"
    return {number: name for name, number in REACH_BY_STRATEGY.items()}.get(reach, f"{reach}-wise")


class Method(NamedTuple):
    """An entry of `--strategies`, such as "pairwise", "local+end-to-end" or "pairwise@1".

    Attributes:
        strategies: The strategy, followed by the one for the second half of training, if any.
        local_loss_weight: The weight after "@", or None if the name has none.
    """

    strategies: tuple[str, ...]
    local_loss_weight: float | None


def parse_method(name: str) -> Method:
    """Parse an entry of `--strategies`.

    Raises:
        UserError: The name has more than two strategies, or an invalid local loss weight.
    """
    strategies, separator, suffix = name.partition("@")
    try:
        weight = float(suffix) if separator else None
    except ValueError:
        weight = math.nan
    if strategies.count("+") > 1 or not 0 <= (weight or 0) < math.inf:
        raise UserError(
            f"invalid strategy {name!r}",
            "use NAME or NAME+NAME, optionally with a local loss weight, e.g. pairwise@1",
        )
    return Method(tuple(strategies.split("+")), weight)
