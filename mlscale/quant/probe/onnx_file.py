"""`mlscale quant probe --ckpt model.onnx`: rank the layers by their error in the real export.

The graph is calibrated once, as `quant quantize` does by default. Each layer is then measured in a
copy of the float32 graph that has only this layer of the export. Calibration, the ranking and the
error of the whole model each have their own examples.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import fields
from pathlib import Path
from typing import Any

from torch import Tensor

from mlscale.core.resources.devices import describe_device
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.system.files import to_json
from mlscale.core.system.shell import format_shell_command
from mlscale.quant.analysis.forward import OutputShapeError
from mlscale.quant.calibration.examples import BATCH_INDEX_KEY
from mlscale.quant.custom.batches import UserBatches
from mlscale.quant.probe.advice import KEEP_FILE
from mlscale.quant.probe.budget import Int8Layout
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.probe.recommendation import list_quantize_arguments
from mlscale.quant.probe.results import build_output_metrics, rank_layers
from mlscale.quant.probe.weights import build_weight_row, build_weights_result
from mlscale.quant.quantize.config import DEFAULT_NUM_SEQUENCES, QuantizeConfig
from mlscale.quant.quantize.degradation import measure_severity
from mlscale.quant.quantize.fallback import MAX_SEVERITY
from mlscale.quant.quantize.onnx.convert import QuantizedGraph
from mlscale.quant.quantize.onnx.graph import FloatGraph, read_weight
from mlscale.quant.quantize.onnx.parts import SplitGraph
from mlscale.quant.quantize.onnx.session import Session
from mlscale.quant.quantize.onnx.source.format import OnnxFileFormat
from mlscale.quant.quantize.onnx.source.options import ONNX_CHECKPOINT_KIND
from mlscale.quant.quantize.onnx.source.read import read_onnx_file
from mlscale.quant.terminal import MIN_PREDICTIONS

NUM_MEASURED_PREDICTIONS = 64
RANKING_DESCRIPTION = "the output error with only that layer of the export quantized"


class _GraphLayout(Int8Layout):
    """The cost of keeping each layer of a quantized graph in float32."""

    def __init__(self, quantized: QuantizedGraph) -> None:
        self.module_plan = None
        self.plain_bytes = len(quantized.content)
        self._groups = self._task_heads = ()
        self._extra_bytes = Counter[str]()
        for record in quantized.records:
            self._extra_bytes[record.name] += record.num_bytes_before - record.num_bytes


def probe_onnx_file(config: ProbeConfig, path: Path, run: Run) -> Result:
    """Analyze the layers of an ONNX file, or only their weights if no error can be measured.

    Raises:
        UserError: The file or its examples are invalid.
        WorkFailed: The model's values are not finite.
    """
    run.reporter.note(describe_device("float32", "cpu"))
    file = read_onnx_file(path, run)
    weights = [build_weight_row(name, w_OI) for name, w_OI in _iter_matrices(file.graph)]
    tables = {"weights": weights, "gains": []}
    num_ranking = config.num_sequences
    # Each layer takes a pass over these examples, which is slow for images.
    if file.is_per_example and all(len(value.shape or ()) < 4 for value in file.inputs):
        num_ranking = max(num_ranking, MIN_PREDICTIONS)
    num_measured = NUM_MEASURED_PREDICTIONS if file.is_per_example else None
    source = OnnxFileFormat(_make_quantize_config(config, num_measured), file, run, num_ranking)
    reason = "--weights-only was given" if config.weights_only else source.reference.obstacle
    if not reason and not source.examples.held_out.inputs:
        reason = "calibration uses all of the data"
    if not reason:
        try:
            return _probe_export(config, source, num_ranking, tables)
        except OutputShapeError as error:
            reason = error.message
    run.note(f"weights only: {reason}")
    return build_weights_result(run, tables, source.checkpoint, reason)


def _make_quantize_config(config: ProbeConfig, num_held_out: int | None) -> QuantizeConfig:
    shared = {x.name for x in fields(config)} & {x.name for x in fields(QuantizeConfig)}
    values = {name: getattr(config, name) for name in shared - {"num_sequences"}}
    return QuantizeConfig(format="onnx", num_eval_sequences=num_held_out, **values)


def _iter_matrices(graph: FloatGraph) -> Iterator[tuple[str, Tensor]]:
    """Yield each layer's weight with one row per scale."""
    for layer in graph.find_layers():
        weight = read_weight(layer)
        if layer.op_type == "ConvTranspose":
            weight = weight.transpose(0, 1)
        elif layer.op_type == "MatMul":
            weight = weight.mT
        is_convolution = layer.op_type.startswith("Conv")
        yield layer.names[0], weight.flatten(1) if is_convolution else weight.flatten(0, -2)


def _probe_export(
    config: ProbeConfig, source: OnnxFileFormat, num_ranking: int, tables: Mapping[str, Any]
) -> Result:
    run = source.run
    held_out = source.examples.held_out
    indices = range(len(held_out.inputs))
    num_ranking = min(num_ranking, (len(indices) + 1) // 2)
    ranking = held_out.select(indices[:num_ranking])
    measured = held_out.select(indices[num_ranking:] or indices)

    def measure(quantized: QuantizedGraph, label: str) -> dict[str, Any]:
        run.reporter.progress(0, None, f"evaluating {label}")
        comparison = source.reference.compare(Session(quantized.content), measured)
        return {"scheme": label, "bytes": len(quantized.content), **comparison.row()}

    plain = source.quantize_file(set())
    models = [measure(plain, "int8")]
    schemes = {record.name: plain.schemes[record.name] for record in plain.records}
    split = SplitGraph(source.file.graph, source.file.session)
    errors = {}
    for index, name in enumerate(schemes):
        run.reporter.progress(index, len(schemes), f"measuring {name}")
        session = split.open_variant(name, plain.isolate)
        errors[name] = source.reference.compare(session, ranking).quantization_error
    layout = _GraphLayout(plain)
    budget = layout.compute_budget(errors, config.keep_budget)
    keep = layout.select_layers(errors, budget)
    run.write(KEEP_FILE, to_json({"keep": keep}) + "\n")
    if keep:
        models.append(measure(source.quantize_file(set(keep)), "int8 with keep.json"))
    is_keep_better = models[-1]["quantization_error"] < models[0]["quantization_error"]
    if min(map(measure_severity, models)) > MAX_SEVERITY:
        run.note("the error is large, so `quant quantize` may keep layers beyond --keep-budget")

    rows = [
        {
            "name": name,
            "scheme": schemes[name],
            "rank": rank,
            "rank_score": errors[name],
            "extra_bytes": layout.count_extra_bytes([name]),
            "keep": name in keep,
            "sqnr_db": {},
        }
        for rank, name in enumerate(rank_layers(errors), start=1)
    ]
    return Result(
        study=run.study,
        metrics={
            **build_output_metrics(models[0], measured.num_examples),
            **build_weights_result(run, tables, source.checkpoint, "").metrics,
        },
        protocol={
            "checkpoint": ONNX_CHECKPOINT_KIND,
            "model": source.file.path.name,
            "weights_only": None,
            "output": source.reference.kind,
            "text": measured.source.to_json(),
            "examples": {
                "calibration": source.examples.calibration.num_examples,
                "ranking": ranking.num_examples,
                "model": measured.num_examples,
            },
            "headline_scheme": "int8",
            "ranking": RANKING_DESCRIPTION,
            "quantize_command": _format_command(config, source, measured, has_keep=is_keep_better),
        },
        tables={
            "layers": rows,
            "model": models,
            "advice": {"keep": keep, "budget_bytes": budget},
            **tables,
        },
    )


def _format_command(
    config: ProbeConfig, source: OnnxFileFormat, measured: UserBatches, *, has_keep: bool
) -> str | None:
    """Return the command that writes the better model, and evaluates it on the same examples."""
    arguments = list_quantize_arguments(config)
    if has_keep:
        if source.run.path is None:
            return None
        arguments += ["--keep", str(source.run.path / KEEP_FILE)]
    if (count := len(source.examples.calibration.inputs)) != DEFAULT_NUM_SEQUENCES:
        arguments += ["--num-sequences", str(count)]
    first, last = (int(measured.inputs[index][BATCH_INDEX_KEY]) for index in (0, -1))
    arguments += ["--eval-offset", str(first), "--num-eval-sequences", str(last - first + 1)]
    return format_shell_command(arguments)
