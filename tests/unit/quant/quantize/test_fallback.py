"""The search for the layers that degrade an export, on errors that add up."""

from pathlib import Path

import pytest

from mlscale.core.runs.run import Run
from mlscale.quant.analysis.output_error import OUTPUT_METRIC_NAMES
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.fallback import select_fallback_layers


@pytest.mark.parametrize(
    ("base_kl", "outliers", "expected", "max_passes"),
    [
        (1e-4, {}, [], 32),
        (1e-4, {"70": 5.0}, ["70"], 32),
        (1e-4, {"3": 0.5, "70": 9.0, "71": 0.3}, ["70", "3", "71"], 32),
        (1e-4, {"3": 9, "40": 8, "70": 7, "99": 6}, ["3", "40", "70", "99"], 52),
        (1e-3, {"9": 0.3}, ["9"], 32),  # the rest is still large, but not severe
        (1e-2, {}, [], 32),
        (1.0, {}, [], 32),  # as in a deep network that amplifies the error of any layer
    ],
)
def test_fallback_keeps_the_few_layers_that_cause_the_error(
    base_kl, outliers, expected, max_passes
):
    errors = {str(index): base_kl for index in range(128)} | outliers
    passes = []

    def measure(names):
        passes.append(names)
        return dict.fromkeys(OUTPUT_METRIC_NAMES) | {"kl": sum(errors[name] for name in names)}

    kept = select_fallback_layers(
        [(name,) for name in errors],
        lambda kept: measure(errors.keys() - set(kept)),
        measure,
        Run("quant.quantize", QuantizeConfig(ckpt=Path("model.pt"))),
    )
    assert kept == expected
    assert len(passes) <= max_passes
