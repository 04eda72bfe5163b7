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
import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.quant.quantize.onnx.calibration import Calibrator
from mlscale.quant.quantize.onnx.cost import LayerCosts
from mlscale.quant.quantize.onnx.graph import GraphLayer
from mlscale.quant.quantize.onnx.session import Session

MAX_KL = 0.008
"""Nats. It is below 0.01, because an estimate from 16 images can be too low."""
MAX_RELATIVE_ERROR = 0.1
MAX_TOKEN_MODEL_ERROR = 0.25
"""The outputs for single tokens deviate much more than the pooled ones that most users read."""
NUM_PARTS = 8

ErrorMetric = Literal["KL divergence", "relative error"]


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
        self._logits = () if takes_tokens else logits
        self._limit = MAX_TOKEN_MODEL_ERROR if takes_tokens else MAX_RELATIVE_ERROR
        self._expected = [
            {name: x for name, x in values.items() if name in outputs and x.is_floating_point()}
            for values in calibrator.iter_values()
        ]

    def measure(self, model: ir.Model) -> OutputError:
        """Run a graph on the calibration batches, and return its largest error."""
        self._calibrator.on_progress("measuring the error of integer activations")
        session = Session.from_graph(model)
        sums: dict[str, Tensor] = {}
        for feeds, references in zip(self._calibrator.batches, self._expected, strict=True):
            outputs = session.run(feeds)
            for name, expected in references.items():
                if outputs[name].shape == expected.shape:  # the number of detections may differ
                    sums[name] = sums.get(name, 0) + self._compare(name, outputs[name], expected)
        # If the shapes always differ, as those of generated speech do, nothing shows the accuracy.
        errors = [OutputError("relative error", 0.0 if sums else math.inf, self._limit)]
        for name, (error, total) in sums.items():
            mean = float(error / total) if total else 0.0
            if name in self._logits:
                errors.append(OutputError("KL divergence", max(mean, 0.0), MAX_KL))
            else:
                errors.append(OutputError("relative error", math.sqrt(mean), self._limit))
        return max(reversed(errors), key=lambda error: error.usage)

    def _compare(self, name: str, actual: Tensor, expected: Tensor) -> Tensor:
        """Return the summed error of an output, and the sum by which it is divided."""
        is_finite = expected.isfinite()  # e.g. not the logits of masked classes
        if name in self._logits:
            log_p, log_q = (x.double().log_softmax(dim=-1) for x in (expected, actual))
            terms = F.kl_div(log_q, log_p, reduction="none", log_target=True)
            return torch.stack([terms[is_finite].sum(), log_p.exp().sum()])
        expected = expected[is_finite].double()
        return torch.stack([(actual[is_finite] - expected).square().sum(), expected.square().sum()])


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
