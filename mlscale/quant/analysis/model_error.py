"""The end-to-end error of a model over all of its outputs.

Each output, and each group of channels with its own scale, is compared separately. A metric of the
model is the worst value of any of them. Their scalar errors have different units, so each is taken
as a multiple of its negligible error, and the largest is converted to the unit of the main output.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterable
from dataclasses import replace
from typing import Any, cast

import torch

from mlscale.quant.analysis.channels import ChannelAccumulator
from mlscale.quant.analysis.detection import list_other_outputs
from mlscale.quant.analysis.forward import ForwardOutput, LazyLogitsOutput, OutputKind
from mlscale.quant.analysis.output_error import (
    COMPARISONS,
    NEGLIGIBLE_RELATIVE_ERROR,
    OUTPUT_METRIC_NAMES,
    ErrorAccumulator,
    ErrorEstimate,
    KLDivergenceAccumulator,
    LogitsComparison,
    OutputComparison,
    compare_in_tiles,
)
from mlscale.quant.analysis.rows import (
    MAX_CHANGED_DECISIONS,
    WORST_METRICS,
    OutputMetrics,
    OutputRow,
    find_worst_output,
)
from mlscale.quant.calibration.examples import CalibrationBatch
from mlscale.quant.metrics.outputs import power_ratio_db

UNNAMED_OUTPUT = "output"


class ModelComparison:
    """Compares every output of a quantized model with the original's.

    Attributes:
        main: The comparison of the main output.
        others: Those of the other outputs by name.
        variation: How the main output varies.
    """

    def __init__(self, kind: OutputKind) -> None:
        self.main = COMPARISONS[kind]()
        self.others: dict[str, OutputComparison] = {}
        self.variation = self.main.variation
        self._name = UNNAMED_OUTPUT
        self._kind = kind
        self._kinds: dict[str, OutputKind] = {}
        self._channels: dict[str, ChannelAccumulator] = {}
        self._reshaped: dict[str, None] = {}

    def add(
        self, batch: CalibrationBatch, reference: ForwardOutput, quantized: ForwardOutput
    ) -> None:
        """Accumulate one batch.

        Raises:
            OutputShapeError: The shape of the main output has changed.
        """
        self._name = reference.name or ("logits" if self._kind == "classes" else UNNAMED_OUTPUT)
        self.main.add(batch, reference, quantized)
        self._add_channels(self._name, reference, quantized)
        others = {output.name: output for output in list_other_outputs(reference, quantized)}
        for expected in list_other_outputs(reference, reference):
            name = expected.name
            actual = others.get(name)
            if actual is None or actual.values.shape != expected.values.shape:
                self._reshaped[name] = None
            elif expected.values.numel():
                if name not in self.others:
                    self.others[name] = COMPARISONS[expected.kind]()
                    self._kinds[name] = expected.kind
                pair = mask_nonfinite(expected, actual)
                self.others[name].add(batch, *pair)
                self._add_channels(name, *pair)

    def _add_channels(self, name: str, reference: ForwardOutput, quantized: ForwardOutput) -> None:
        if reference.shape is not None:
            accumulator = self._channels.setdefault(name, ChannelAccumulator())
            accumulator.add(reference.unflatten(), quantized.unflatten())

    @property
    def negligible_error(self) -> float:
        """The scalar error below which a model is good enough."""
        return self.main.negligible_error

    @property
    def quantization_error(self) -> float:
        """The scalar error of the worst output, in the unit of the main one."""
        return self._find_worst(ErrorEstimate(self.main.quantization_error), None).value

    def estimate_error(self, numbers: Container[int]) -> ErrorEstimate:
        """Return the scalar error on some examples. That of a group of channels is on all."""
        return self._find_worst(self.main.estimate_error(numbers), numbers)

    def _find_worst(self, main: ErrorEstimate, numbers: Container[int] | None) -> ErrorEstimate:
        multiples = [
            (part.quantization_error if numbers is None else part.estimate_error(numbers).value)
            / part.negligible_error
            for part in self.others.values()
        ]
        multiples += (multiple for multiple, _ in self._list_group_rows())
        if not multiples:
            return main
        # Constant scores have no negligible error, and so no unit to convert to.
        unit = self.negligible_error or NEGLIGIBLE_RELATIVE_ERROR
        estimates = [main, *(ErrorEstimate(unit * multiple) for multiple in multiples)]
        return max(estimates, key=lambda estimate: _rank_nan_first(estimate.value))

    def list_rows(self) -> list[OutputRow]:
        """Return a row for each output and each group of channels, starting with the worst."""
        parts = [(self._name, self._kind, self.main)]
        parts += ((name, self._kinds[name], part) for name, part in self.others.items())
        ranked = []
        for name, kind, part in parts:
            row = cast("OutputRow", {"name": name, "kind": kind, **part.row()})
            multiple = part.quantization_error / (
                part.negligible_error or NEGLIGIBLE_RELATIVE_ERROR
            )
            if kind != "labels" and row["top1"] is not None:  # small logits flip at a low KL
                multiple = max(multiple, ((1 - row["top1"]) / MAX_CHANGED_DECISIONS) ** 2)
            ranked.append((multiple, row))
        ranked += self._list_group_rows()
        ranked.sort(key=lambda item: -_rank_nan_first(item[0]))
        return [row for _, row in ranked]

    def _list_group_rows(self) -> list[tuple[float, OutputRow]]:
        ranked = []
        for name, channels in self._channels.items():
            for group in channels.find_groups():
                error = group.noise / group.signal
                row = dict.fromkeys(OUTPUT_METRIC_NAMES) | {
                    "name": name + group.format_index(),
                    "kind": "hidden states",
                    "hidden_sqnr_db": power_ratio_db(group.signal, group.noise),
                    "quantization_error": error,
                }
                ranked.append((error / NEGLIGIBLE_RELATIVE_ERROR, cast("OutputRow", row)))
        return ranked

    def row(self) -> OutputMetrics:
        """Return the worst value of each metric, and `outputs` unless there is only one float."""
        rows = self.list_rows()
        row: dict[str, Any] = {name: rows[0][name] for name in OUTPUT_METRIC_NAMES}  # type: ignore[literal-required]
        if len(rows) == 1 and self._kind != "labels" and not self._reshaped:
            return cast("OutputMetrics", row)
        for metric, names in WORST_METRICS.items():
            worst = find_worst_output(rows, metric)
            for name in (metric, *names):
                row[name] = None if worst is None else worst[name]
        row |= {"quantization_error": self.quantization_error, "outputs": rows}
        return cast("OutputMetrics", row | {"reshaped_outputs": list(self._reshaped)})


class UnknownOutputComparison(ModelComparison):
    """Compares the main output as hidden states, and also as the logits of `to_logits`."""

    def __init__(self, to_logits: Callable[[ForwardOutput], ForwardOutput]) -> None:
        super().__init__("hidden states")
        self._to_logits = to_logits
        self.as_logits = ModelComparison("classes")

    def add(
        self, batch: CalibrationBatch, reference: ForwardOutput, quantized: ForwardOutput
    ) -> None:
        """Accumulate the metrics of both readings of one batch."""
        super().add(batch, reference, quantized)
        self.as_logits.add(batch, self._to_logits(reference), self._to_logits(quantized))


def make_error_accumulator(kind: OutputKind) -> ErrorAccumulator:
    """Create an accumulator of the scalar error. That of a language model computes no other."""
    return KLDivergenceAccumulator() if kind == "words" else ModelComparison(kind)


@torch.inference_mode()
def add_to_comparisons(
    comparisons: list[ModelComparison],
    batch: CalibrationBatch,
    reference: ForwardOutput,
    outputs: Iterable[ForwardOutput],
    on_freed: Callable[[], None],
) -> None:
    """Add the output of each quantized model on one batch to its comparison.

    `on_freed` is called after each output that was held whole.
    """
    if comparisons and isinstance(reference, LazyLogitsOutput):
        outputs = list(outputs)
        if tiled := compare_in_tiles(batch, reference, outputs):
            for index, comparison in enumerate(comparisons, 1):
                cast("LogitsComparison", comparison.main).add_positions(batch, *tiled, index)
            return
    remaining = iter(outputs)
    for comparison in comparisons:  # each output is freed before the next one is computed
        comparison.add(batch, reference, next(remaining))
        on_freed()


def _rank_nan_first(error: float) -> float:
    return math.inf if math.isnan(error) else error


def mask_nonfinite(
    reference: ForwardOutput, quantized: ForwardOutput
) -> tuple[ForwardOutput, ForwardOutput]:
    """Zero the values that the original does not define. Logits keep their masked classes."""
    if reference.kind == "classes":
        return reference, quantized
    is_undefined = ~reference.values.isfinite()
    return (
        replace(reference, values=reference.values.masked_fill(is_undefined, 0)),
        replace(quantized, values=quantized.values.masked_fill(is_undefined, 0)),
    )
