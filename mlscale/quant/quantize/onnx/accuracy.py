"""Measure on the calibration data which layers can have integer activations.

The limits apply to a network that computes in integers throughout. Layers that bring a fraction
of that benefit may use only that fraction of the limit. They are usually the last ones, whose small
maps give calibration few values, so their error on other examples can be twice the measured one.

If the graph with all candidates is accurate enough, one run decides. Otherwise the candidates are
split into consecutive parts, and each part is measured alone. Their errors add up, roughly, so the
parts with the most error per multiplication return to floating point until the rest is accurate.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Collection, Sequence
from typing import Literal, NamedTuple

import onnx_ir as ir

from mlscale.quant.analysis.model_error import ModelComparison, mask_nonfinite
from mlscale.quant.calibration.examples import CalibrationBatch
from mlscale.quant.custom.outputs import OutputReader, find_encoding
from mlscale.quant.quantize.onnx.calibration import Calibrator
from mlscale.quant.quantize.onnx.cost import LayerCosts
from mlscale.quant.quantize.onnx.graph import GraphLayer
from mlscale.quant.quantize.onnx.session import Session

MAX_KL = 0.008
"""Nats. It is below 0.01, because an estimate from 16 images can be too low."""
MAX_RELATIVE_ERROR = 0.1
MAX_TOKEN_MODEL_ERROR = 0.25
"""The outputs for single tokens deviate much more than the pooled ones that most users read."""
MAX_CHANGED = 0.05
"""The fraction of the values of an integer output, such as the actions of a policy."""
NUM_PARTS = 8

ErrorMetric = Literal["KL divergence", "relative error", "changed fraction"]


class OutputError(NamedTuple):
    """The error of the output that is closest to its limit, or furthest beyond it."""

    metric: ErrorMetric
    value: float
    limit: float

    @property
    def usage(self) -> float:
        """The fraction of the limit, in a form in which independent errors add up."""
        fraction = self.value / self.limit if math.isfinite(self.value) else math.inf
        return fraction if self.metric == "KL divergence" else fraction**2

    def scale_limit(self, usage: float) -> OutputError:
        """Return the error with the limit at which it would have this usage."""
        factor = usage if self.metric == "KL divergence" else math.sqrt(usage)
        return self._replace(limit=factor * self.limit)


class ErrorMeter:
    """Compares the outputs of quantized graphs with those of the float32 graph.

    Args:
        outputs: The names of the graph's outputs.
        calibrator: Runs the float32 graph.
        logits: The outputs whose last axis has the logits of mutually exclusive classes.
        takes_tokens: Whether the model looks up tokens in an embedding.
    """

    def __init__(
        self,
        outputs: Sequence[str],
        calibrator: Calibrator,
        logits: Collection[str],
        *,
        takes_tokens: bool,
    ) -> None:
        self._calibrator = calibrator
        self._limit = MAX_TOKEN_MODEL_ERROR if takes_tokens else MAX_RELATIVE_ERROR
        self._expected = [
            {name: x for name, x in values.items() if name in outputs}
            for values in calibrator.iter_values()
        ]
        encodings = {x: find_encoding(self._expected, x) for x in logits if not takes_tokens}
        self._reader = OutputReader(
            main="", kind="hidden states", encodings=encodings, takes_tokens=takes_tokens
        )

    def measure(self, model: ir.Model) -> OutputError:
        """Run a graph on the calibration batches, and return its largest error."""
        self._calibrator.on_progress("measuring the error of integer activations")
        session = Session.from_graph(model)
        comparisons: dict[str, ModelComparison] = {}
        for feeds, references in zip(self._calibrator.batches, self._expected, strict=True):
            outputs = session.run(feeds)
            for name, expected in references.items():
                # The number of detections may differ.
                if outputs[name].shape == expected.shape and expected.numel():
                    p, q = (self._reader.read_one(name, x) for x in (expected, outputs[name]))
                    comparison = comparisons.setdefault(name, ModelComparison(p.kind))
                    comparison.add(CalibrationBatch((0,), {}), *mask_nonfinite(p, q))
        # If the shapes always differ, as those of generated speech do, nothing shows the accuracy.
        errors = [OutputError("relative error", 0.0 if comparisons else math.inf, self._limit)]
        for row in (row for comparison in comparisons.values() for row in comparison.list_rows()):
            error = row["quantization_error"] or 0.0
            if row["kind"] == "classes":
                errors.append(OutputError("KL divergence", error, MAX_KL))
            elif row["kind"] == "labels":
                errors.append(OutputError("changed fraction", math.sqrt(error), MAX_CHANGED))
            else:
                errors.append(OutputError("relative error", math.sqrt(error), self._limit))
        return max(reversed(errors), key=lambda error: error.usage)


def select_accurate_layers(
    layers: Sequence[GraphLayer],
    costs: LayerCosts,
    measure: Callable[[Sequence[GraphLayer]], OutputError],
) -> list[GraphLayer]:
    """Return some of the layers, if together they cause more error than their gain is worth.

    Args:
        layers: The candidates for integer activations, in the order of the graph.
        costs: Predicts their gain.
        measure: Returns the error of the graph in which only the given layers are quantized.
    """
    size = math.ceil(len(layers) / NUM_PARTS)
    parts = [tuple(layers[start : start + size]) for start in range(0, len(layers), size)]
    usages = {part: measure(part).usage for part in parts}
    parts.sort(key=lambda part: usages[part] / max(1, sum(costs.multiplications[x] for x in part)))
    for count in reversed(range(1, len(parts))):
        remaining = set(itertools.chain(*parts[:count]))
        selected, benefit = costs.select_faster([layer for layer in layers if layer in remaining])
        predicted = sum(
            usages[part] for part in parts[:count] if not set(part).isdisjoint(selected)
        )
        if not selected or (predicted <= benefit and measure(selected).usage <= benefit):
            return selected
    return []
