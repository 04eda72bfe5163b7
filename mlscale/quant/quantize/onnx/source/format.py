"""The ONNX format for a model that is an ONNX file already."""

from __future__ import annotations

import math
from collections.abc import Collection
from pathlib import Path

from mlscale.core.runs.run import Run
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.formatting import format_name_list
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.formats.base import ExportedModel, ExportFormat, QuantizationSummary
from mlscale.quant.quantize.keep import resolve_kept_layers
from mlscale.quant.quantize.onnx.convert import QuantizedGraph, quantize_graph
from mlscale.quant.quantize.onnx.fallback import quantize_with_fallback
from mlscale.quant.quantize.onnx.format import OnnxFormat
from mlscale.quant.quantize.onnx.session import Session
from mlscale.quant.quantize.onnx.source.examples import list_feeds, load_examples
from mlscale.quant.quantize.onnx.source.read import OnnxFile
from mlscale.quant.quantize.onnx.source.reference import (
    OnnxGraph,
    Reference,
    check_conversion,
    wrap_as_checkpoint,
)
from mlscale.quant.quantize.resources import DiskSpace


class OnnxFileFormat(OnnxFormat):
    """Quantizes the graph of a file, and writes only `model.onnx`.

    Args:
        config: Quantization config.
        file: The original.
        run: Receives notes.
        num_extra: The number of held-out batches to load in addition to those of the config.

    Attributes:
        examples: The calibration data and the held-out data, both of which may be empty.
        reference: Measures the error of a graph.

    Raises:
        UserError: `--keep` or the data does not fit the file, or its conversion is incorrect.
    """

    verification_hint = "exclude layers with --keep"

    def __init__(
        self, config: QuantizeConfig, file: OnnxFile, run: Run, num_extra: int = 0
    ) -> None:
        checkpoint = wrap_as_checkpoint(file)
        ExportFormat.__init__(self, config, checkpoint, run)
        self.file = file
        # ONNX Runtime's `nodes_to_exclude` may also list nodes without weights.
        aliases = [name for name, layers in file.aliases.items() if layers]
        names = resolve_kept_layers(config.keep, aliases, file.aliases)
        self._kept = {layer for name in names for layer in file.aliases[name]}
        if unused := [name for name in config.keep if file.aliases.get(name) == []]:
            run.note(
                f"--keep has no effect on {format_name_list(unused)}: only layers are quantized"
            )
        self.examples = load_examples(config, checkpoint, file, run, num_extra)
        calibration, _ = self.examples
        self._batches = list_feeds(calibration)
        self._traced = check_conversion(file, self._batches, run)
        self.reference = Reference(file, calibration, config.model_output, run)
        self._files = {}

    def estimate_disk_space(self) -> DiskSpace:
        """Return one byte for each weight of a layer to quantize, and the size of the others."""
        layers = [x for x in self.file.graph.find_layers() if self._kept.isdisjoint(x.names)]
        num_quantized = sum({layer.names: math.prod(layer.shape) for layer in layers}.values())
        size = self.file.size
        return DiskSpace(0, max(size.num_weights, size.num_float32_bytes - 3 * num_quantized))

    def quantize_file(self, kept: Collection[str]) -> QuantizedGraph:
        """Quantize the graph, except for some layers in addition to those of `--keep`."""
        logits = [] if self.reference.obstacle else self._list_logits(self.reference.kind)
        quantized = quantize_graph(
            self.file.graph,
            self._batches,
            scheme=self.config.scheme,
            has_own_data=bool(self._batches),
            logits=logits,
            kept={*self._kept, *kept},
            on_progress=self.run.reporter.progress,
        )
        return quantized._replace(content=self.file.restore_types(quantized.content))

    def quantize_safely(self) -> QuantizedGraph:
        """Quantize the graph, except for a few layers if they would severely degrade it."""
        calibration, held_out = self.examples
        examples = held_out if held_out.inputs else calibration

        def compare(session: Session, count: int) -> ModelComparison:
            return self.reference.compare(session, examples.select(range(count)))

        batches = [] if self.reference.obstacle else list(examples.batches(1))
        return quantize_with_fallback(self, self.file.graph, self.quantize_file, compare, batches)

    def select(self, quantized: QuantizedGraph) -> tuple[QuantizationSummary, Session]:
        """Make a quantized graph the one that is evaluated and written."""
        self._quantized = quantized
        self._session = session = Session(quantized.content)
        self.exported = ExportedModel(OnnxGraph(session), self.reference.bind(session))
        return self._summarize(self.examples.calibration if self._batches else None), session

    def write(self, directory: Path, summary: QuantizationSummary) -> None:
        """Write the model alone, since its users have the code that runs the original."""
        self._write_files(directory)
