"""The findings of `mlscale interlock bench` in words: whether a strategy can replace 1F1B."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from mlscale.core.report.numbers import (
    format_fixed,
    format_magnitude,
    format_mean_with_ci,
    format_percentage_points,
)

if TYPE_CHECKING:
    from mlscale.interlock.bench.rows import StrategyRow


class StrategyAssessment(NamedTuple):
    """A strategy's predicted speedup over 1F1B and its non-inferiority verdict."""

    strategy: str
    speedup: float
    noninferiority: str | None


def recommend_strategy(
    assessments: list[StrategyAssessment],
    margin: float,
    *,
    has_accuracy: bool = True,
    accuracy: str = "accuracy",
) -> str:
    """Return a sentence on whether any faster strategy is non-inferior to 1F1B.

    `margin` is the largest acceptable accuracy loss, as a fraction. For a task without accuracy,
    it is the largest acceptable relative increase in test loss. `accuracy` names that metric.
    """
    faster = sorted(
        (entry for entry in assessments if entry.speedup > 1 and entry.noninferiority),
        key=lambda entry: -entry.speedup,
    )
    if not faster:
        return "no: no strategy compared is predicted to be faster than 1F1B in this configuration"
    limit = f"the {100 * margin:g}{'-point' if has_accuracy else '%'} margin"
    article = "an" if accuracy == "accuracy" else "a"
    cost = f"{article} {accuracy} loss" if has_accuracy else "a test loss increase"
    for entry in faster:
        if entry.noninferiority == "non-inferior":
            return (
                f"yes, for {entry.strategy}: {format_fixed(entry.speedup)} times as fast "
                "(predicted), "
                f"and {cost} beyond {limit} is ruled out"
            )
    undecided = [entry.strategy for entry in faster if entry.noninferiority == "inconclusive"]
    if undecided:
        return (
            f"inconclusive: {cost} beyond {limit} is neither shown nor ruled out for "
            f"{', '.join(undecided)}"
        )
    if not has_accuracy:
        return f"only at a higher test loss: every faster strategy exceeds {limit}"
    return f"only at a loss of {accuracy}: every faster strategy loses more than {limit}"


def describe_strategy(row: StrategyRow, accuracy: str) -> str:
    """Describe a strategy's speed and accuracy relative to 1F1B."""
    if row["difference"] is None:
        return "no completed seed in common with end-to-end training"
    if "accuracy" in row:
        change = format_mean_with_ci(row["difference"], format_percentage_points, " points")
        quality = f"{accuracy} {change}, {row['noninferiority']}"
    else:
        reduction = row["difference"]["mean"]
        ci95 = row["difference"]["ci95"]
        increase = {"mean": -reduction, "ci95": ci95 and (-ci95[1], -ci95[0])}
        change = format_mean_with_ci(increase, _format_signed)
        quality = f"test loss {change}, {row['noninferiority']}"
    if row["speedup"] <= 1:
        return f"no faster than 1F1B (predicted speedup {format_fixed(row['speedup'])}); {quality}"
    return f"{format_fixed(row['speedup'])} times as fast as 1F1B (predicted); {quality}"


def _format_signed(value: float) -> str:
    return f"{'+' if value > 0 else ''}{format_magnitude(value, 2)}"
