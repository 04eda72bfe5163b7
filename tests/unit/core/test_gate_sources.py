"""A failed gate names the part that its metric's worst value comes from."""

import pytest

from mlscale.core.gates.thresholds import Gate, evaluate_gate
from mlscale.core.runs.results import add_metric_source


@pytest.mark.parametrize(
    ("unit", "ending"),
    [
        ("dB", ">= 30"),
        (add_metric_source("dB", "scores[:, 4:84]"), ">= 30 for scores[:, 4:84]"),
        (add_metric_source("", "action"), ">= 30 for action"),
    ],
)
def test_evaluate_gate_names_source_of_worst_value(unit, ending):
    metrics = {"sqnr": {"value": 12, "unit": unit}}
    assert evaluate_gate(Gate("sqnr", ">=", 30), metrics, "complete")["reason"].endswith(ending)
