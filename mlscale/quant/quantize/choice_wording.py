"""Say which layers got the scheme w8 without `--scheme`, and why."""

from __future__ import annotations

import math
from collections.abc import Iterator

from mlscale.core.report.numbers import format_count, format_magnitude
from mlscale.quant.formatting import format_name_list
from mlscale.quant.quantize.rows import SchemeChoiceTable, WeightOnlyReason
from mlscale.quant.terminal import MAX_LISTED_NAMES

REASONS: dict[WeightOnlyReason, str] = {
    "not faster": "not be faster",
    "too inaccurate": "be too inaccurate",
    "no integer kernel": "have no integer kernel",
    "needs own data": "need your own examples, so {flag} may make the model faster",
}


def describe_scheme_choice(
    table: SchemeChoiceTable, flag: str = "--images", num_layers: int = 0
) -> str:
    """Return a clause for the answer.

    Args:
        table: The choice.
        flag: The flag that supplies examples.
        num_layers: The number of quantized layers, if that includes embeddings.
    """
    groups = table["weight_only"]
    count = sum(map(len, groups.values()))
    total = count + table["num_integer_layers"]
    if not total:  # only embeddings are quantized
        return "it has only int8 weights (w8)"
    if not count:
        return "it has int8 activations (w8a8), because its layers are large enough to gain speed"
    layers = "it computes"
    if count < total:
        verb = "computes" if count == 1 else "compute"
        layers = f"{count:,} of its {max(total, num_layers):,} quantized layers {verb}"
    phrases = (phrase for reason, phrase in REASONS.items() if reason in groups)
    reasons = " or ".join(phrases).format(flag=flag)
    return f"{layers} in floating point (w8), because int8 activations would {reasons}"


def summarize_scheme_choice(table: SchemeChoiceTable) -> Iterator[str]:
    """Yield the layers with the scheme w8 by the reason, and the error that decided."""
    for reason, names in table["weight_only"].items():
        layers = format_count(len(names), "layer")
        yield f"w8 for {layers} ({reason}): {format_name_list(names, MAX_LISTED_NAMES)}"
    error = table["calibration_error"]
    if error and error["value"] in (None, math.inf):
        yield "with w8a8, the outputs were not finite or could not be compared"
    elif error and "too inaccurate" in table["weight_only"]:
        value, limit = (format_magnitude(x, 2) for x in (error["value"], error["limit"]))
        yield (
            f"with w8a8 for these layers, the {error['metric']} on the calibration data was "
            f"{value}; the limit is {limit}"
        )
