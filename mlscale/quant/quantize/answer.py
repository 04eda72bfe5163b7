"""The answer of `mlscale quant quantize`: the size of the model, and what it loses."""

from __future__ import annotations

from mlscale.core.report.answers import get_metric_values, join_sentences
from mlscale.core.report.numbers import format_magnitude
from mlscale.core.report.summary import Document
from mlscale.core.resources.allocations import format_bytes
from mlscale.quant.formatting import format_name_list
from mlscale.quant.quantize.choice_wording import describe_scheme_choice
from mlscale.quant.quantize.output_wording import describe_effects
from mlscale.quant.quantize.rows import SpeedTable, UnusedTensorsTable
from mlscale.quant.quantize.tasks.wording import describe_task
from mlscale.quant.quantize.terminal import describe_runtime, is_within_noise
from mlscale.quant.terminal import MIN_PREDICTIONS, describe_compared_examples


def answer_quantize(document: Document) -> str:
    """Give the change in the task's metric and the size, or the size and the outputs' change."""
    tables = document["tables"]
    size = describe_size(document, "The quantized model")
    if choice := tables.get("scheme_choice"):
        is_onnx_file = document["protocol"]["checkpoint"] == "onnx"
        flag = "--images or --inputs" if is_onnx_file else "--images"
        size += f"; {describe_scheme_choice(choice, flag, len(tables['layers']))}"
    task = tables["task"]
    first, second = (describe_task(task), size) if task else (size, describe_outputs(document))
    if document["protocol"]["ignores_custom_code"]:
        second += "; the checkpoint's custom code was not run"
    return join_sentences(first, second + _describe_unused_tensors(tables["unused_tensors"]))


def describe_size(document: Document, subject: str) -> str:
    """Return a sentence on the size and the speed of a model, and on any severe degradation."""
    values = get_metric_values(document)
    tables = document["tables"]
    original = values.get("original_bytes") or values["input_bytes"]
    size = (
        f"{subject} takes {format_bytes(values['output_bytes'])}, "
        f"{values['size_ratio']:.0%} of the original {format_bytes(original)}"
    )
    size += _describe_speed(tables.get("speed"))
    return f"{size}, but it is severely degraded" if tables["severe_degradation"] else size


def _describe_unused_tensors(table: UnusedTensorsTable | None) -> str:
    if table is None or not table["names"]:
        return ""
    names = format_name_list(table["names"])
    if table["kept_in"] is None:
        return f"; the export omits these tensors of the checkpoint: {names}"
    return f"; tensors that the model does not load are kept in {table['kept_in']}: {names}"


def _describe_speed(table: SpeedTable | None) -> str:
    if table is None:
        return ""
    runtime = describe_runtime(table)
    baseline = " as the original in PyTorch" if "onnx_float32" in table else ""
    if is_within_noise(table):
        return f", and {runtime} its speed does not differ measurably"
    speedup = table["original"]["median_ms"] / table["quantized"]["median_ms"]
    if speedup < 1:
        return f", and {runtime} it takes {format_magnitude(1 / speedup)} times as long{baseline}"
    return f", and {runtime} it is {format_magnitude(speedup)} times as fast{baseline}"


def describe_outputs(document: Document) -> str:
    """Return a sentence on how the outputs change, and how much that says."""
    row = document["tables"]["model"]
    if row is None:
        return "Its error was not measured"
    data = document["protocol"]["compared_on"]
    text = f"On {describe_compared_examples(data)}, {describe_effects(row)}"
    if not (reason := data["weak_evidence"]):
        return text
    count = data["examples"] if data["is_per_example"] else data["num_tokens"]
    if count < MIN_PREDICTIONS:
        return f"{text}, but these are too few to rely on"
    return f"{text}, but that says little, because {reason}"
