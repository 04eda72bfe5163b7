"""The answer of `mlscale quant diff`."""

from __future__ import annotations

from mlscale.core.report.answers import (
    format_names,
    format_signed,
    get_metric_values,
    join_sentences,
)
from mlscale.core.report.numbers import format_count, format_magnitude
from mlscale.core.report.summary import Document
from mlscale.quant.quantize.answer import describe_outputs, describe_size
from mlscale.quant.quantize.tasks.wording import describe_task


def answer_diff(document: Document) -> str:
    """Say how much two checkpoints, two ONNX files, or the layers of two probe runs differ."""
    if document["protocol"]["compared"] == "probes":
        return _answer_probes(document)
    if document["protocol"]["compared"] == "outputs":
        return _answer_onnx_files(document)
    values = get_metric_values(document)
    num_shared = values["same"] + values["changed"]
    if not num_shared:
        return (
            "The checkpoints cannot be compared, because their tensor names or shapes all differ."
        )
    shared = format_count(num_shared, "shared tensor")
    text = f"The checkpoints have the same values in their {shared}"
    if values["changed"]:
        text = f"The checkpoints differ in {values['changed']:,} of {shared}"
        if "relative_change" in values:
            change = format_magnitude(100 * values["relative_change"])
            text += f", by {change}% of the overall L2 norm"
    if (dtype := document["protocol"]["dtype"]) != "float32":
        text += f", after rounding to {dtype}"
    unmatched = [
        f"{verb} {format_count(values[status], 'tensor')}"
        for status, verb in (("added", "adds"), ("removed", "lacks"), ("reshaped", "reshapes"))
        if values[status]
    ]
    return join_sentences(text, f"The second one {format_names(unmatched)}" if unmatched else "")


def _answer_onnx_files(document: Document) -> str:
    size = describe_size(document, "The second file")
    task = document["tables"]["task"]
    return join_sentences(
        *((describe_task(task), size) if task else (size, describe_outputs(document)))
    )


def _answer_probes(document: Document) -> str:
    values = get_metric_values(document)
    scheme = document["protocol"]["headline_scheme"]
    if "mean_sqnr_change" not in values:
        return join_sentences(f"No layer has a finite {scheme} SQNR in both probe runs")
    layers = format_count(document["metrics"]["mean_sqnr_change"]["n"], "layer")
    drop_db = -values["least_sqnr_change"]
    return join_sentences(
        f"From the first probe run to the second, the {scheme} SQNR of {layers} changes by "
        f"{format_signed(values['mean_sqnr_change'])} dB on average, where higher is better",
        f"The largest drop is {format_magnitude(drop_db, 2)} dB"
        if drop_db > 0
        else "It drops in none of them",
    )
