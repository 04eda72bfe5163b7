"""Phrases for the one or two sentences with which a command states its result.

The inputs come from a result document, in which a non-finite number is None. The phrases have no
final period, so that a caller can append a caveat before `join_sentences`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from mlscale.core.errors import format_truncated_list
from mlscale.core.report.numbers import format_interval, format_magnitude, format_percent
from mlscale.core.report.summary import Document, to_plain_text
from mlscale.core.statistics.signs import get_interval_sign
from mlscale.core.system.safe_text import escape_control_chars

NEXT_TOKEN_ACCURACY = "next-token accuracy"  # noqa: S105
MAX_LISTED_NAMES = 4
VERBS_BY_SIGN = {
    1: "is significantly higher",
    -1: "is significantly lower",
    0: "does not differ significantly",
}


@dataclass(frozen=True, slots=True)
class Difference:
    """A method's metric minus that of a baseline.

    Attributes:
        name: Name of the method.
        mean: The mean difference, or None if it is not finite.
        ci95: Its 95% confidence interval, if there is one.
        num_seeds: The number of paired seeds, or None if the interval is not over seeds.
        fails_other_test: Whether another test rules out significance, whatever the interval.
        is_biased: Whether diverged seeds rule out a conclusion.
    """

    name: str
    mean: float | None
    ci95: Sequence[float] | None
    num_seeds: int | None = None
    fails_other_test: bool = False
    is_biased: bool = False

    @classmethod
    def from_summary(cls, name: str, summary: Mapping[str, Any]) -> Difference:
        """Convert a stored `MeanDifference`."""
        return cls(
            name,
            summary["mean"],
            summary["ci95"],
            len(summary["values"]),
            is_biased=summary.get("is_biased", False),
        )

    def negate(self) -> Difference:
        """Return the opposite difference, e.g. to turn a stored loss reduction into a change."""
        mean = None if self.mean is None else -self.mean
        ci95 = (-self.ci95[1], -self.ci95[0]) if self.ci95 and None not in self.ci95 else None
        return replace(self, mean=mean, ci95=ci95)

    @property
    def sign(self) -> int | None:
        """1 or -1 if the difference is significant, 0 if it is not, None without an interval."""
        if not self.ci95 or None in self.ci95:
            return None
        return 0 if self.fails_other_test else get_interval_sign(self.ci95)


def join_sentences(*sentences: str) -> str:
    """End each nonempty sentence with a period, and make the text safe to print on one line."""
    text = " ".join(f"{sentence}." for sentence in sentences if sentence)
    return escape_control_chars(to_plain_text(text))


def get_metric_values(document: Document) -> dict[str, Any]:
    """Return the value of each metric that has one."""
    metrics = document["metrics"].items()
    return {name: metric["value"] for name, metric in metrics if metric["value"] is not None}


def format_names(names: Sequence[str]) -> str:
    """Join names as "a, b and c", or as "a, b, c and 5 more"."""
    if len(names) > MAX_LISTED_NAMES:
        return format_truncated_list(names, MAX_LISTED_NAMES - 1)
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else "".join(names)


def format_signed(value: float) -> str:
    """Format a difference with its sign and two significant digits, so it never rounds to zero."""
    return ("+" if value > 0 else "") + format_magnitude(value, 2)


def format_points(ratio: float) -> str:
    """Format a difference of ratios in percentage points: 0.012 gives "+1.2"."""
    return format_signed(100 * ratio)


def format_signed_percent(ratio: float) -> str:
    """Format a relative change: 0.012 gives "+1.2%"."""
    return f"{format_points(ratio)}%"


def format_estimate(
    value: float,
    ci95: Sequence[float] | None,
    show: Callable[[float], str] = format_magnitude,
    unit: str = "",
) -> str:
    """Format a value as "0.23 (95% CI 0.12 to 0.34)", or as "0.23" without an interval."""
    if not ci95 or None in ci95:
        return f"{show(value)}{unit}"
    return f"{show(value)}{unit} (95% CI {show(ci95[0])} to {show(ci95[1])})"


def format_mean(summary: Mapping[str, Any], show: Callable[[float], str] = format_magnitude) -> str:
    """Format a mean over seeds with its interval, or say that it has none."""
    if summary["mean"] is None:
        return "not finite"
    if summary["ci95"]:
        return format_estimate(summary["mean"], summary["ci95"], show)
    return f"{show(summary['mean'])} ({_describe_missing_interval([len(summary['values'])])})"


def _describe_missing_interval(seed_counts: Iterable[int | None]) -> str:
    # Several seeds have no interval either if their values are identical.
    reason = "one seed, so " if set(seed_counts) == {1} else ""
    return f"{reason}no confidence interval"


def describe_means(
    metric: str,
    summaries: Mapping[str, Mapping[str, Any] | None],
    show: Callable[[float], str] = format_magnitude,
) -> str:
    """Give the mean of one method, or the range of several without ranking them."""
    finite = {name: item for name, item in summaries.items() if item and item["mean"] is not None}
    if not finite:
        return f"No run measured a finite {metric}"
    if len(finite) == 1:
        ((name, summary),) = finite.items()
        return f"The {metric} of {name} is {format_mean(summary, show)}"
    means = [summary["mean"] for summary in finite.values()]
    values = " to ".join(dict.fromkeys((show(min(means)), show(max(means)))))
    return (
        f"The mean {metric} is {values} for {format_names(list(finite))}, with no baseline to "
        "test the differences against"
    )


def describe_differences(
    metric: str,
    baseline: str,
    differences: Sequence[Difference],
    show: Callable[[float], str] = format_signed,
    unit: str = "",
) -> str:
    """Say for which methods a metric is significantly higher or lower than for a baseline.

    Args:
        metric: Name of the metric, in the singular.
        baseline: Name of the baseline.
        differences: Each method minus the baseline, also if lower is better.
        show: Formats a difference with its sign.
        unit: Follows a difference, e.g. " points".

    Returns:
        "" if there are no differences.
    """
    finite = [item for item in differences if item.mean is not None and not item.is_biased]
    clauses = [
        f"{verb} for {_describe_tested(group, show, unit)}"
        for sign, verb in VERBS_BY_SIGN.items()
        if (group := [item for item in finite if item.sign == sign])
    ]
    if untested := [item for item in finite if item.sign is None]:
        reason = _describe_missing_interval(item.num_seeds for item in untested)
        clauses.append(f"{_describe_untested(untested, show, unit)} ({reason})")
    if names := [item.name for item in differences if item.is_biased]:
        clauses.append(f"is inconclusive for {format_names(names)}")
    if names := [item.name for item in differences if item.mean is None]:
        clauses.append(f"has no finite difference for {format_names(names)}")
    if not clauses:
        return ""
    if len(clauses) > 1:
        clauses[-1] = f"and {clauses[-1]}"
    return f"Compared with {baseline}, the {metric} {', '.join(clauses)}"


def _describe_tested(group: Sequence[Difference], show: Callable[[float], str], unit: str) -> str:
    """Give the names and the size of finite differences that have the same `sign`."""
    names = format_names([item.name for item in group])
    first = group[0]
    largest = max((item.mean or 0.0 for item in group), key=abs)
    if len(group) > 1:
        size = show(abs(largest)).removeprefix("+")
        return f"{names} (by up to {size}{unit})" if first.sign else names
    if first.sign != get_interval_sign(first.ci95):  # The interval would contradict the verb.
        return f"{names} ({show(largest)}{unit})"
    return f"{names} ({show(largest)}{unit}, 95% CI {format_interval(first.ci95, show)})"


def _describe_untested(group: Sequence[Difference], show: Callable[[float], str], unit: str) -> str:
    """Give finite differences that have no interval, or only the extremes of many."""
    if not any(item.mean for item in group):
        return f"is the same on average for {format_names([item.name for item in group])}"
    ordered = sorted((item.mean or 0.0, item.name) for item in group)
    changes = [f"{show(mean)}{unit} for {name}" for mean, name in ordered]
    if len(changes) > MAX_LISTED_NAMES:
        return f"differs by between {changes[0]} and {changes[-1]}"
    return f"differs by {format_names(changes)}"


def describe_exclusions(names: Iterable[str]) -> str:
    """Return a clause on the methods whose means omit some seeds, or "" if there are none."""
    listed = format_names(list(dict.fromkeys(names)))
    return f"; diverged or incomplete runs of {listed} are excluded" if listed else ""


def name_accuracy(text: str, protocol: Mapping[str, Any]) -> str:
    """Replace "accuracy" in a label with "next-token accuracy" if a run has measured that."""
    if protocol.get("accuracy") != NEXT_TOKEN_ACCURACY:
        return text
    return text.replace("accuracy", NEXT_TOKEN_ACCURACY).replace("Accuracy", "Next-token accuracy")


def describe_references(document: Document) -> str:
    """Compare a trained model with the majority class and with its start, in one sentence."""
    values = get_metric_values(document)
    protocol = document["protocol"]
    sentences = []
    if not protocol.get("beats_majority_class", True):
        majority = format_percent(protocol["majority_class_accuracy"])
        sentences.append(
            f"Its accuracy is not clearly above that of predicting the majority class ({majority})"
        )
    if "initial_test_loss" in values and "test_loss" in values:
        before, after = values["initial_test_loss"], values["test_loss"]
        start, end = format_magnitude(before, 4), format_magnitude(after, 4)
        change = _describe_loss_change(before, after)
        verb = "lowered" if after < before else "raised"
        sentences.append(
            f"Training left the test loss at {end}"
            if start == end
            else f"Training {verb} the test loss from {start} to {end}{change}"
        )
    return join_clauses(*sentences)


def _describe_loss_change(before: float, after: float) -> str:
    """Return the relative change in parentheses, or "" unless both losses are positive."""
    if before <= 0 or after <= 0:
        return ""
    if after < before / 100:  # two digits could round this to -100%, which would be a loss of 0
        return " (by more than 99%)"
    return f" ({format_signed_percent((after - before) / before)})"


def join_clauses(*sentences: str) -> str:
    """Join the nonempty sentences with semicolons, since an answer has at most two."""
    first, *others = [text for text in sentences if text] or [""]
    return "; ".join([first, *(text[0].lower() + text[1:] for text in others)])


def describe_test_metrics(values: Mapping[str, float], protocol: Mapping[str, Any]) -> str:
    """Give a trained model's test accuracy and loss, e.g. "a test loss of 0.2500"."""
    parts = []
    # Next-token accuracy says little about a language model.
    if "accuracy" in values and not values.keys() & {"perplexity", "bits_per_byte"}:
        name = name_accuracy("test accuracy", protocol)
        parts.append(f"a {name} of {format_percent(values['accuracy'])}")
    if "test_loss" in values:
        parts.append(f"a test loss of {format_magnitude(values['test_loss'], 4)}")
    if "perplexity" in values:
        parts.append(f"a perplexity of {format_magnitude(values['perplexity'], 4)}")
    return format_names(parts) or "no test score"
