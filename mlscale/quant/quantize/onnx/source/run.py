"""`mlscale quant quantize --ckpt model.onnx`."""

from __future__ import annotations

import functools
from dataclasses import replace
from pathlib import Path

import torch

from mlscale.core.resources.devices import describe_compute_setup, describe_device
from mlscale.core.runs.ownership import check_replaceable
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.quant.analysis.forward import ForwardOutput, OutputShapeError
from mlscale.quant.calibration.examples import ModelInputs
from mlscale.quant.custom.batches import UserBatches
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.degradation import find_severe_degradation
from mlscale.quant.quantize.evaluation import Comparison
from mlscale.quant.quantize.export import export_model
from mlscale.quant.quantize.held_out import note_weak_evidence
from mlscale.quant.quantize.onnx.session import Session
from mlscale.quant.quantize.onnx.source.format import OnnxFileFormat
from mlscale.quant.quantize.onnx.source.read import OnnxFile, read_onnx_file
from mlscale.quant.quantize.onnx.source.reference import Reference
from mlscale.quant.quantize.onnx.support import ONNX_FILE
from mlscale.quant.quantize.publish import list_export_files
from mlscale.quant.quantize.resources import check_disk_space
from mlscale.quant.quantize.results import build_result
from mlscale.quant.quantize.rows import SpeedTable
from mlscale.quant.quantize.speed import measure_latency
from mlscale.quant.quantize.task_run import TaskRun
from mlscale.quant.quantize.tasks.load import load_task
from mlscale.quant.runtime.restore import MODEL_SUBDIR


def quantize_onnx_file(config: QuantizeConfig, path: Path, run: Run) -> Result:
    """Quantize an ONNX file, compare it with the original, then save and verify it.

    Raises:
        UserError: The file, its examples or a layer name is invalid.
        WorkFailed: The model's values are not finite, the disk is full, or verification fails.
    """
    config = replace(config, format="onnx")  # this checks the scheme
    run.reporter.note(describe_device("float32", "cpu"))
    file = read_onnx_file(path, run)
    _check_destination(file, run)
    export_format = OnnxFileFormat(config, file, run)
    reference = export_format.reference
    calibration, held_out = export_format.examples
    check_disk_space(export_format.estimate_disk_space, run)
    task = load_task(config, export_format.checkpoint, run)
    task_run = task and TaskRun(task, export_format, reference.bind(file.session))

    summary, session = export_format.select(export_format.quantize_safely())
    comparison = compare_with_original(reference, session, held_out, run)
    speed = None
    if config.measure_speed and calibration.inputs:
        speed = measure_speed(file.session, session, calibration)
    result = build_result(
        run,
        config,
        export_format.checkpoint,
        summary,
        input_size=file.size,
        eval_examples=held_out,
        comparison=comparison,
        weak_evidence=note_weak_evidence(config, held_out, comparison, run),
        verification=export_model(summary, {}),
        speed=speed,
    )
    result = replace(result, protocol={**result.protocol, "model": path.name})
    return task_run.finish(result, has_default_data=False) if task_run else result


def _check_destination(file: OnnxFile, run: Run) -> None:
    if run.path is not None and run.directory is not None:
        earlier = list_export_files(run.path)
        check_replaceable(earlier, owned=earlier, inputs=file.files, destination=run.path)
        run.directory.check_writable([f"{MODEL_SUBDIR}/{ONNX_FILE}"])


def compare_with_original(
    reference: Reference, session: Session, held_out: UserBatches, run: Run
) -> Comparison:
    """Measure the error of a graph, or note why that is not possible."""
    if reference.obstacle:
        run.note(f"the error is not measured, because {reference.obstacle}")
    if reference.obstacle or not held_out.inputs:
        return Comparison(None, [])
    run.reporter.progress(0, None, "comparing the quantized model with the original")
    try:
        comparison = reference.compare(session, held_out)
    except OutputShapeError as error:
        run.note(f"{error.message}; --task FILE.py:FUNCTION can score them")
        return Comparison(None, [])
    row = comparison.row()
    return Comparison(row, find_severe_degradation(row, None), comparison.variation.summarize())


def measure_speed(original: Session, quantized: Session, examples: UserBatches) -> SpeedTable:
    """Time two graphs on the first batch."""
    batch = next(examples.batches(1))
    feeds = examples.get_call(batch.inputs).kwargs
    unread = ForwardOutput("scores", torch.zeros(1))  # reading the outputs is not the model's time

    def run_graph(session: Session, _: ModelInputs) -> ForwardOutput:
        session.run(feeds)
        return unread

    return {
        "original": measure_latency(functools.partial(run_graph, original), batch),
        "quantized": measure_latency(functools.partial(run_graph, quantized), batch),
        "examples": len(batch.numbers),
        "setup": describe_compute_setup("float32", "cpu"),
        "runtime": "ONNX Runtime",
    }
