"""`mlscale quant diff ORIGINAL.onnx QUANTIZED.onnx`: run two files on the same examples."""

from __future__ import annotations

from pathlib import Path

from mlscale.core.errors import UserError
from mlscale.core.resources.devices import describe_device
from mlscale.core.runs.results import Metric, Result
from mlscale.core.runs.run import Run
from mlscale.quant.formatting import format_name_list
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.held_out import note_weak_evidence
from mlscale.quant.quantize.onnx.source.arrays import describe_input
from mlscale.quant.quantize.onnx.source.examples import load_evaluation_examples
from mlscale.quant.quantize.onnx.source.read import OnnxModel, open_onnx_file
from mlscale.quant.quantize.onnx.source.reference import (
    OnnxGraph,
    Reference,
    note_unstable_outputs,
    wrap_as_checkpoint,
)
from mlscale.quant.quantize.onnx.source.run import compare_with_original, measure_speed
from mlscale.quant.quantize.results import (
    add_task_result,
    build_error_metrics,
    describe_compared_data,
)
from mlscale.quant.quantize.speed import build_speed_metrics
from mlscale.quant.quantize.tasks.base import TaskModel
from mlscale.quant.quantize.tasks.load import load_task


def diff_onnx_files(config: QuantizeConfig, first: Path, second: Path, run: Run) -> Result:
    """Compare the outputs, the sizes and optionally the speeds of two ONNX files.

    Raises:
        UserError: A file or the examples are invalid, or the files have different interfaces.
        WorkFailed: The outputs of the first file are not finite.
    """
    run.reporter.note(describe_device("float32", "cpu"))
    original, quantized = (open_onnx_file(path, run) for path in (first, second))
    _check_interfaces(original, quantized, run)
    checkpoint = wrap_as_checkpoint(original)
    task = load_task(config, checkpoint, run)
    examples = load_evaluation_examples(config, checkpoint, original, run)
    reference = Reference(original, examples, config.model_output, run)
    if examples.inputs:
        note_unstable_outputs(original, run)
    comparison = compare_with_original(reference, quantized.session, examples, run)
    weak_evidence = note_weak_evidence(config, examples, comparison, run)

    before, after = original.size.num_file_bytes, quantized.size.num_file_bytes
    metrics = {
        "original_bytes": Metric(before, "bytes", 1),
        "output_bytes": Metric(after, "bytes", 1),
        "size_ratio": Metric(after / before, "fraction of the input size", 1),
        **build_error_metrics(comparison.model_row, examples.num_examples),
    }
    speed = None
    if config.measure_speed and examples.inputs:
        speed = measure_speed(original.session, quantized.session, examples)
        metrics |= build_speed_metrics(speed)
    result = Result(
        study=run.study,
        metrics=metrics,
        protocol={
            "compared": "outputs",
            "first": first.name,
            "second": second.name,
            "compared_on": describe_compared_data(examples, comparison, weak_evidence),
        },
        tables={
            "model": comparison.model_row,
            "severe_degradation": comparison.degradation,
            "speed": speed,
            "task": None,
        },
    )
    if task is None:
        return result
    models = [
        TaskModel(module=OnnxGraph(file.session), forward=reference.bind(file.session))
        for file in (original, quantized)
    ]
    table = task.compare(task.measure(models[0]), models[1])
    return add_task_result(result, table, comparison.degradation)


def _check_interfaces(original: OnnxModel, quantized: OnnxModel, run: Run) -> None:
    """Require the same inputs, and at least the outputs of the original."""
    hint = "pass two exports of the same model, the original first"
    if {x.name: x.dtype for x in original.inputs} != {x.name: x.dtype for x in quantized.inputs}:
        first, second = ("; ".join(map(describe_input, x.inputs)) for x in (original, quantized))
        raise UserError(f"{original.path} takes {first}, but {quantized.path} takes {second}", hint)
    expected, actual = original.session.output_names, quantized.session.output_names
    if missing := [name for name in expected if name not in actual]:
        raise UserError(f"{quantized.path} lacks the output {format_name_list(missing)}", hint)
    if added := [name for name in actual if name not in expected]:
        run.note(f"not compared, because only {quantized.path} has it: {format_name_list(added)}")
