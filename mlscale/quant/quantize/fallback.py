"""Without `--scheme`, leave a few layers unquantized if that avoids severe degradation.

The first layer of a tabular model is the usual cause. If one feature is a thousand times larger
than the others, their weights or their inputs round to zero.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

from mlscale.core.runs.run import Run
from mlscale.quant.analysis.forward import ForwardOutput, OutputShapeError
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.calibration.examples import CalibrationBatch
from mlscale.quant.formatting import format_name_list
from mlscale.quant.quantize.degradation import measure_severity
from mlscale.quant.quantize.evaluation import ReferenceOutputs
from mlscale.quant.quantize.formats.base import ExportFormat, QuantizationJob
from mlscale.quant.terminal import MIN_PREDICTIONS

MAX_SEVERITY = 0.5
"""Half of a severe error, because other examples can give twice the error of a few."""
MAX_KEPT_UNITS = 4
MIN_ERROR_FRACTION = 0.3
"""A layer with a smaller part of the error's amplitude has under a tenth of its energy."""
NUM_RANKING_EXAMPLES = 2 * MIN_PREDICTIONS

type Unit = tuple[str, ...]
"""Layers that are quantized or kept together."""
type Evaluation = Callable[
    [Collection[str], Sequence[CalibrationBatch], Sequence[ForwardOutput], ModelComparison], None
]


def select_fallback_layers(
    units: Sequence[Unit],
    measure_without: Callable[[Collection[str]], Mapping[str, Any]],
    measure_alone: Callable[[Collection[str]], Mapping[str, Any]],
    run: Run,
) -> list[str]:
    """Return the layers to leave unquantized, and note them. Usually there are none.

    Args:
        units: The layers of the export.
        measure_without: Returns the `OutputMetrics` of the export without some layers.
        measure_alone: Returns those of the model in which only some layers are quantized.
        run: Receives the note.
    """
    if len(units) < 2:
        return []
    try:
        severity = measure_severity(measure_without(()))
        if severity <= MAX_SEVERITY:
            return []
        counter = itertools.count(1)

        def measure_group(group: Sequence[Unit]) -> float:
            text = f"the error is large, so its cause is searched: pass {next(counter)}"
            run.reporter.progress(0, None, text)
            return measure_severity(measure_alone(tuple(itertools.chain(*group))))

        ranked = _iter_worst_units(units, measure_group, severity)
        count = min(MAX_KEPT_UNITS, len(units) - 1)
        kept = _search(
            itertools.islice(ranked, count),
            severity,
            lambda names: measure_severity(measure_without(names)),
        )
    except OutputShapeError:  # the evaluation of the export reports it
        return []
    if kept:
        run.note(
            f"left unquantized, because the error would otherwise be "
            f"{'severe' if severity >= 1 else 'close to severe'}: {format_name_list(kept)} (chosen "
            "on the evaluation examples; --scheme turns this off)"
        )
    return kept


def _iter_worst_units(
    units: Sequence[Unit], measure: Callable[[Sequence[Unit]], float], severity: float
) -> Iterator[Unit]:
    """Yield the units that cause much of the error, starting with the worst.

    A group has at least the error of each member, so only the worst group is ever split. That
    takes about 2 log2(n) passes for one bad layer of n, and few if the error is spread evenly.
    If more groups are severe than units can be kept, one of them remains, so the search ends.
    """
    heap: list[tuple[float, Sequence[Unit]]] = []
    groups = _halve(units)
    while True:
        for group in groups:
            heapq.heappush(heap, (-measure(group), group))
        if not heap or -heap[0][0] < MIN_ERROR_FRACTION * min(severity, 2):
            return
        if sum(-key >= 1 for key, _ in heap) > MAX_KEPT_UNITS:
            return
        _, group = heapq.heappop(heap)
        groups = _halve(group) if len(group) > 1 else []
        if len(group) == 1:
            yield group[0]


def _halve(units: Sequence[Unit]) -> list[Sequence[Unit]]:
    return [units[: len(units) // 2], units[len(units) // 2 :]]


def _search(
    ranked: Iterable[Unit], severity: float, measure: Callable[[list[str]], float]
) -> list[str]:
    """Return the fewest of the worst units that remove most of the error, or at least enough."""
    sufficient: list[str] = []
    kept: list[str] = []
    for unit in ranked:
        kept = [*kept, *unit]
        remaining = measure(kept)
        if remaining <= min(MAX_SEVERITY, severity / 2):
            return kept
        if remaining < 1 <= severity and not sufficient:
            sufficient = kept
    return sufficient


def count_ranking_batches(batches: Sequence[CalibrationBatch]) -> int:
    """Return the number of leading batches that suffice to rank the layers."""
    total = 0
    for count, batch in enumerate(batches, 1):
        total += len(batch.numbers)
        if total >= NUM_RANKING_EXAMPLES:
            return count
    return len(batches)


def select_module_fallback(
    export_format: ExportFormat, job: QuantizationJob, units: Sequence[Unit], evaluate: Evaluation
) -> list[str]:
    """Run `select_fallback_layers` for a PyTorch model other than a language model.

    Args:
        export_format: Holds the config and the run.
        job: Holds the unquantized model, and its outputs on the examples of the result.
        units: The layers of the export.
        evaluate: Compares the model in which some layers are quantized with the given outputs.
    """
    prober = job.prober
    is_default = export_format.config.scheme is None
    if not is_default or prober.kind == "words" or not export_format.has_comparable_outputs:
        return []
    batches, references = job.compared
    if not batches:
        batches = prober.list_batches()[:1]
        references = ReferenceOutputs(prober, batches)

    def measure(names: Collection[str], count: int) -> Mapping[str, Any]:
        comparison = ModelComparison(prober.kind)
        evaluate(names, batches[:count], references, comparison)
        return comparison.row()

    names = {name for unit in units for name in unit}
    return select_fallback_layers(
        units,
        lambda kept: measure(names.difference(kept), len(batches)),
        lambda quantized: measure(quantized, count_ranking_batches(batches)),
        export_format.run,
    )
