"""The rows of the `strategies` table of `mlscale interlock bench`."""

from __future__ import annotations

from typing import NotRequired

from mlscale.core.statistics.comparison import MeanDifference, SeedSummary
from mlscale.core.sweeps.seed_sweep import LearningRateRow


class StrategyRow(LearningRateRow):
    """A row of the `strategies` table: a training strategy at its best learning rate.

    `curve` is the mean test loss after each of `epochs`. The comparison fields are present if
    end-to-end training completed. `difference` is positive if the strategy is better: it is the
    gain in accuracy or, for a task without accuracy, the reduction in test loss. `metrics` has the
    task's custom metrics, and `activation_rms` is the largest final RMS of a stage's output.
    `time_to_target` is the predicted time to the target loss, relative to a complete 1F1B run. It
    is None unless every seed reaches the target. If a seed is there at its first evaluation, the
    row has only the upper bound `max_time_to_target`. `loss_vs_local` is the reduction in test loss
    relative to local training. With `--versus`, `difference` and `verdict` refer to that strategy.
    """

    strategy: str
    missing_seeds: list[int]
    curve: list[float]
    epochs: NotRequired[list[float]]
    time_to_target: NotRequired[SeedSummary | None]
    max_time_to_target: NotRequired[float]
    loss_vs_local: NotRequired[MeanDifference | None]
    metrics: NotRequired[dict[str, SeedSummary]]
    activation_rms: NotRequired[float]
    activation_blowup: NotRequired[bool]
    speedup: NotRequired[float]
    difference: NotRequired[MeanDifference | None]
    verdict: NotRequired[str]
    noninferiority: NotRequired[str | None]
