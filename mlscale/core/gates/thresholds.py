"""Threshold gates such as `accuracy>=0.9`: parsing, name checks and evaluation."""

from __future__ import annotations

import math
import operator
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from mlscale.core.errors import UserError, format_truncated_list, make_unknown_name_error
from mlscale.core.report.numbers import format_count, format_headline, format_magnitude
from mlscale.core.report.summary import to_plain_text
from mlscale.core.runs.results import GateOutcome, get_metric_source, is_finite_number
from mlscale.core.system.shell import quote_argument

OPERATORS = {">=": operator.ge, "<=": operator.le, ">": operator.gt, "<": operator.lt}
MAX_LISTED_METRICS = 60
MAX_LISTED_MISSING = 10
_SCALES = {"": Decimal(1), "%": Decimal("0.01"), "k": Decimal(1_000), "M": Decimal(1_000_000)}
# The last operator counts, because a metric's name may contain any character.
_EXPRESSION = re.compile(r"(.*)(>=|<=|>(?!=)|<(?!=))([^<>]*)", re.DOTALL)
_EXAMPLE = f"--require {quote_argument('accuracy>=0.9')}"
_SYNTAX_HINT = f"use METRIC>=VALUE, with >=, <=, > or <, e.g. {_EXAMPLE}"


@dataclass(frozen=True, slots=True)
class Gate:
    """A threshold on one metric.

    Args:
        metric: Name of the metric.
        operator: A key of `OPERATORS`.
        threshold: The value that the metric is compared with.
    """

    metric: str
    operator: str
    threshold: float

    def __str__(self) -> str:
        return f"{self.metric}{self.operator}{self.threshold!r}"


def parse_gates(expressions: object) -> tuple[Gate, ...]:
    """Parse one expression or a list of expressions, omitting duplicates.

    Raises:
        UserError: If an expression is invalid.
    """
    if expressions is None:
        return ()
    items = expressions if isinstance(expressions, list | tuple) else [expressions]
    return tuple(dict.fromkeys(map(_parse_gate, items)))


def _parse_gate(text: object) -> Gate:
    if not isinstance(text, str):
        raise UserError(
            f"require must be a string or a list of strings, got {text!r}", _SYNTAX_HINT
        )
    match = _EXPRESSION.fullmatch(text)
    if match is None and text.strip() and "=" not in text:
        raise UserError(
            f"--require {text!r} has no comparison",
            f"quote the expression, e.g. {_EXAMPLE}; otherwise the shell treats > "
            "as a redirection and writes the output to a file such as '=0.9'",
        )
    if match is None or not match[1].strip() or match[1].rstrip().endswith("="):
        raise UserError(f"invalid gate {text!r}", _SYNTAX_HINT)
    if re.search(r"[<>]=?\s*[-+]?[\d.]+%?\s*(,|;|&&|and |or )|^\s*[-+]?[\d.]+\s*[<>]", match[1]):
        raise UserError(f"{text!r} contains several comparisons", "repeat --require for each one")
    threshold = parse_number(match[3])
    if threshold is None:
        raise UserError(
            f"invalid gate {text!r}: expected a finite number, got {match[3].strip()!r}",
            "e.g. 0.9, 90%, 1e-3 or 400k",
        )
    return Gate(match[1].strip(), match[2], float(threshold))


def parse_number(text: str) -> Decimal | None:
    """Parse a finite number with an optional suffix (%, k or M), or return None."""
    text = text.strip()
    suffix = text[-1:] if text[-1:] in _SCALES else ""
    try:
        number = Decimal(text.removesuffix(suffix)) * _SCALES[suffix]
        return number if math.isfinite(number) else None
    except (ArithmeticError, ValueError):
        return None


def evaluate_gate(gate: Gate, metrics: Mapping[str, Any], status: str) -> GateOutcome:
    """Evaluate a gate on the "metrics" and "status" entries of a result document."""
    metric = metrics.get(gate.metric) or {}
    value: Any = metric.get("value")
    if status != "complete":
        reason = f"the run's status is {status}"
    elif gate.metric not in metrics:
        reason = "the metric is missing"
    elif not is_finite_number(value):
        reason = "the metric has no finite value"
    elif num_failed := metric.get("failed_seeds"):
        reason = f"{format_count(num_failed, 'seed')} diverged or gave no result"
    elif missing := metric.get("missing"):
        reason = f"the value omits {format_truncated_list(missing, MAX_LISTED_MISSING)}"
    elif not OPERATORS[gate.operator](value, gate.threshold):
        shown, required = format_distinct(value, gate.threshold)
        reason = f"{shown} is not {gate.operator} {required}"
        if source := get_metric_source(metric.get("unit", "")):
            reason += f" for {source}"
    else:
        reason = ""
    return {
        "kind": "threshold",
        "metric": gate.metric,
        "operator": gate.operator,
        "threshold": gate.threshold,
        "value": value if is_finite_number(value) else None,
        "ci95": metric.get("ci95"),
        "passed": not reason,
        "reason": reason,
    }


def format_value(value: float | None) -> str:
    """Format the value of a metric in ASCII."""
    return to_plain_text(format_headline(value))


def format_distinct(first: float, second: float) -> tuple[str, str]:
    """Format two numbers, with more digits than usual if they would otherwise look equal."""
    texts = format_value(first), format_value(second)
    for digits in range(5, 18):
        if first == second or len({float(text.replace(",", "")) for text in texts}) == 2:
            break
        texts = (
            to_plain_text(format_magnitude(first, digits)),
            to_plain_text(format_magnitude(second, digits)),
        )
    return texts


def get_stored_gates(document: Mapping[str, Any]) -> tuple[Gate, ...]:
    """Return the threshold gates that a result document records.

    Raises:
        UserError: If the record is malformed.
    """
    try:
        outcomes = [gate for gate in document.get("gates", ()) if gate["kind"] == "threshold"]
        return parse_gates(["{metric}{operator}{threshold}".format_map(gate) for gate in outcomes])
    except (LookupError, TypeError):
        raise UserError("the gates in the run's result.json are corrupt", _SYNTAX_HINT) from None


def make_unknown_metric_error(name: str, valid_names: Iterable[str]) -> UserError:
    """Create the error for an unknown metric, with the valid names in its hint."""
    names = list(dict.fromkeys(valid_names))
    listing = format_metric_names(names)
    prefix = name.rpartition("/")[0]
    if prefix:  # `dqn/hwr_mean` should be matched with `dqn/hwrns_mean`, not `{agent}/hwrns_mean`
        names = [re.sub(r"^\{\w+\}(?=/)", lambda _: prefix, valid) for valid in names]
    if completed := next((valid for valid in names if _abbreviates(name, valid)), None):
        return UserError(f"unknown metric {name!r}", f"did you mean {completed!r}? {listing}")
    return make_unknown_name_error("metric", name, names, listing=listing)


def _abbreviates(name: str, metric: str) -> bool:
    """Return whether each word of a name starts a word of a metric: `mean_hwr` and `hwrns_mean`."""
    words = re.findall(r"[^\W_]+", name.lower())
    metric_words = re.findall(r"[^\W_]+", metric.lower())
    return (
        len(name) > 2
        and bool(words)
        and all(any(metric_word.startswith(word) for metric_word in metric_words) for word in words)
    )


def format_metric_names(names: Sequence[str]) -> str:
    """List metric names in one line. Names that contain commas or spaces are quoted."""
    shown = [repr(name) if re.search(r"[,\s]", name) else name for name in names]
    return f"metrics: {format_truncated_list(shown, MAX_LISTED_METRICS) or 'none'}"
