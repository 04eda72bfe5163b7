"""Say which layers got the scheme w8 without `--scheme`, and why."""

from __future__ import annotations

from collections.abc import Iterator

from mlscale.core.report.numbers import format_count, format_magnitude
from mlscale.quant.formatting import format_name_list
from mlscale.quant.quantize.rows import SchemeChoiceTable, WeightOnlyReason
from mlscale.quant.terminal import MAX_LISTED_NAMES

REASONS: dict[WeightOnlyReason, str] = {
    "too inaccurate": "integers were too inaccurate",
    "needs own data": "static scales need your own examples (--images may make the model faster)",
    "not faster": "integers would not be faster",
    "no integer kernel": "the runtime has no integer kernel",
}
"""In the order of their importance to the user."""


def describe_scheme_choice(table: SchemeChoiceTable) -> str:
    """Return a clause for the answer."""
    groups = table["weight_only"]
    if not groups:
        return "all layers have int8 activations (w8a8)"
    reasons = [reason for reason in REASONS if reason in groups]
    count = sum(map(len, groups.values()))
    total = count + table["num_integer_layers"]
    layers = f"{count:,} of the {total:,} quantized layers" if count < total else "all layers"
    verb = "computes" if count == 1 < total else "compute"
    because = " or ".join(REASONS[reason] for reason in reasons[:2])
    return f"{layers} {verb} in floating point (w8), because {because}"


def summarize_scheme_choice(table: SchemeChoiceTable) -> Iterator[str]:
    """Yield the layers with the scheme w8 by the reason, and the error that decided."""
    for reason, names in table["weight_only"].items():
        layers = format_count(len(names), "layer")
        yield f"w8 for {layers} ({reason}): {format_name_list(names, MAX_LISTED_NAMES)}"
    error = table["calibration_error"]
    if error and "too inaccurate" in table["weight_only"]:
        value, limit = (format_magnitude(x, 2) for x in (error["value"], error["limit"]))
        yield (
            f"with w8a8 for these layers, the {error['metric']} on the calibration data was "
            f"{value}; the limit is {limit}"
        )
