"""Typed rows of the `mlscale batch study` result. The keys are those of `result.json`."""

from __future__ import annotations

from typing import NotRequired, TypedDict

from mlscale.core.statistics.comparison import MeanDifference, SeedSummary
from mlscale.core.sweeps.seed_sweep import LearningRateRow

BASELINE_VERDICT = "best fixed"


class TrainingCurve(TypedDict):
    """A seed-averaged training curve; `step` counts samples and `steps` optimizer steps."""

    step: list[float]
    steps: list[float]
    batch: list[float]
    test_loss: list[float]


class NearestFixedComparison(TypedDict):
    """A controller compared with the fixed batch size that takes the most similar number of steps.

    `difference` is the reduction in test loss, so it is positive if the controller is better.
    """

    method: str
    name: str
    steps_ratio: float
    difference: MeanDifference | None
    verdict: str


class MethodSummaryRow(LearningRateRow):
    """A row of the `methods` table: a fixed batch size or controller at its best learning rate.

    `name` is the method's name in tables and figures. `metrics` holds the user's metrics, if the
    task has any. `difference` and `verdict` are present if the reference method completed. The
    other optional fields are present if any fixed batch size did, and `nearest_fixed` only for
    controllers. A method that meets the target loss at its first evaluation has the upper bound
    `max_steps_to_quality` in place of its steps and samples.
    """

    method: str
    name: str
    steps: float
    mean_batch: float
    rounds: dict[str, float]
    each_s: float
    curve: TrainingCurve
    metrics: NotRequired[dict[str, SeedSummary | None]]
    difference: NotRequired[MeanDifference | None]
    verdict: NotRequired[str]
    nearest_fixed: NotRequired[NearestFixedComparison]
    samples_to_quality: NotRequired[float | None]
    steps_to_quality: NotRequired[float | None]
    max_steps_to_quality: NotRequired[float]
    projected_s: NotRequired[dict[str, float]]
