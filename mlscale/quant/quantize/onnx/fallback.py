"""Leave a few layers of a graph in float32 if that avoids severe degradation."""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Sequence

from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.analysis.rows import OutputMetrics
from mlscale.quant.calibration.examples import CalibrationBatch
from mlscale.quant.quantize.fallback import count_ranking_batches, select_fallback_layers
from mlscale.quant.quantize.formats.base import ExportFormat
from mlscale.quant.quantize.onnx.convert import QuantizedGraph
from mlscale.quant.quantize.onnx.graph import FloatGraph
from mlscale.quant.quantize.onnx.session import Session


def quantize_with_fallback(
    export_format: ExportFormat,
    graph: FloatGraph,
    quantize: Callable[[Collection[str]], QuantizedGraph],
    compare: Callable[[Session, int], ModelComparison],
    batches: Sequence[CalibrationBatch],
) -> QuantizedGraph:
    """Quantize the graph. Without `--scheme`, a few layers that degrade it stay in float32.

    Args:
        export_format: Holds the config and the run.
        graph: The float32 graph.
        quantize: Returns the export without some layers.
        compare: Measures a graph on some leading batches.
        batches: The batches that it takes them from.
    """
    plain = quantize(())
    if export_format.config.scheme or not batches:
        return plain
    quantized = {record.name for record in plain.records}
    units = [layer.names for layer in graph.find_layers() if ", ".join(layer.names) in quantized]
    # The search usually ends with the export that it chooses.
    requantize = functools.lru_cache(1)(lambda kept: quantize(kept) if kept else plain)

    def measure_without(kept: Collection[str]) -> OutputMetrics:
        return compare(Session(requantize(tuple(kept)).content), len(batches)).row()

    def measure_alone(names: Collection[str]) -> OutputMetrics:
        session = Session.from_graph(plain.isolate(set(names), graph))
        return compare(session, count_ranking_batches(batches)).row()

    units = list(dict.fromkeys(units))
    kept = select_fallback_layers(units, measure_without, measure_alone, export_format.run)
    return requantize(tuple(kept))
