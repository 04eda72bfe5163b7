"""The answer of `mlscale quant quantize`: the size of the model, and what it loses."""

from __future__ import annotations

from mlscale.core.report.answers import (
    format_estimate,
    format_names,
    format_signed_percent,
    get_metric_values,
    join_sentences,
)
from mlscale.core.report.numbers import format_fixed, format_magnitude, format_percent
from mlscale.core.report.summary import Document
from mlscale.core.resources.allocations import format_bytes
from mlscale.quant.formatting import format_name_list
from mlscale.quant.quantize.choice_wording import describe_scheme_choice
from mlscale.quant.quantize.rows import SpeedTable, UnusedTensorsTable
from mlscale.quant.quantize.tasks.wording import describe_task
from mlscale.quant.quantize.terminal import describe_runtime, is_within_noise
from mlscale.quant.terminal import MIN_PREDICTIONS, describe_compared_examples


def answer_quantize(document: Document) -> str:
    """Give the change in the task's metric and the size, or the size and the outputs' change."""
    values = get_metric_values(document)
    tables = document["tables"]
    original = values.get("original_bytes", values["input_bytes"])
    size = (
        f"The quantized model takes {format_bytes(values['output_bytes'])}, "
        f"{values['size_ratio']:.0%} of the original {format_bytes(original)}"
    )
    size += _describe_speed(tables.get("speed"))
    if tables["severe_degradation"]:
        size += ", but it is severely degraded"
    if choice := tables.get("scheme_choice"):
        is_onnx_file = document["protocol"]["checkpoint"] == "onnx"
        flag = "--images or --inputs" if is_onnx_file else "--images"
        size += f"; {describe_scheme_choice(choice, flag)}"
    task = tables["task"]
    first, second = (describe_task(task), size) if task else (size, _describe_outputs(document))
    if document["protocol"]["ignores_custom_code"]:
        second += "; the checkpoint's custom code was not run"
    return join_sentences(first, second + _describe_unused_tensors(tables["unused_tensors"]))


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


def _describe_outputs(document: Document) -> str:
    row = document["tables"]["model"]
    if row is None:
        return "Its error was not measured"
    data = document["protocol"]["compared_on"]
    effects = []
    if row["top1"] is not None:
        changed = "none" if row["top1"] == 1 else format_percent(1 - row["top1"], 2)
        effects.append(f"{changed} of the top predictions change")
    perplexity = row["perplexity_change"]
    if perplexity and perplexity["value"] is not None:
        change = format_estimate(perplexity["value"], perplexity["ci95"], format_signed_percent)
        effects.append(f"the perplexity changes by {change}")
    if row["box_error"] is not None:
        effects.append(f"the box error is {format_percent(row['box_error'], 2)} of the image size")
    if row["score_error"] is not None:
        effects.append(f"the scores have an RMSE of {format_magnitude(row['score_error'], 2)}")
    if row["hidden_sqnr_db"] is not None:
        sqnr = format_fixed(row["hidden_sqnr_db"], 1)
        effects.append(f"the outputs have a signal-to-noise ratio (SQNR) of {sqnr} dB")
    examples = describe_compared_examples(data)
    text = f"On {examples}, {format_names(effects) or 'the outputs have no finite SQNR'}"
    if not (reason := data["weak_evidence"]):
        return text
    count = data["examples"] if data["is_per_example"] else data["num_tokens"]
    if count < MIN_PREDICTIONS:
        return f"{text}, but these are too few to rely on"
    return f"{text}, but that says little, because {reason}"
