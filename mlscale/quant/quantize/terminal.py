"""Terminal summary of `mlscale quant quantize`."""

from __future__ import annotations

import fnmatch
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, Literal

from mlscale.core.report.numbers import format_count, format_significant
from mlscale.core.report.summary import Document, StyledText, SummaryBlock, to_plain_text
from mlscale.core.resources.allocations import format_bytes
from mlscale.quant.formatting import format_name_list
from mlscale.quant.quantize.choice_wording import summarize_scheme_choice
from mlscale.quant.quantize.output_table import summarize_outputs
from mlscale.quant.quantize.rows import OnnxTable, SpeedTable, TaskTable, VerificationTable
from mlscale.quant.quantize.tasks import wording
from mlscale.quant.quantize.tasks.metrics import list_styled_rows
from mlscale.quant.schemes.declarations import INT8_MATMUL_SCHEMES
from mlscale.quant.terminal import (
    MAX_LISTED_NAMES,
    describe_compared_examples,
    summarize_experts,
    summarize_identification,
)

FROM_PRETRAINED_CALLS = {
    "mlscale": "from_pretrained(..., trust_remote_code=True)",
    "compressed-tensors": "from_pretrained() (requires compressed-tensors)",
}


def summarize_quantize(document: Document) -> Iterator[SummaryBlock]:
    """Summarize a quantized model and its export, without the results that the answer states."""
    tables = document["tables"]
    metrics = document["metrics"]
    protocol = document["protocol"]
    if "layers" not in tables:
        return
    has_answer = bool(document.get("answer"))  # a run whose task has failed has none
    title = f"{protocol['model']}, {protocol['scheme']}"
    yield title if has_answer else f"{title}: {_describe_size(metrics)}"
    if "bytes_per_token" in metrics:
        yield f"{format_bytes(metrics['bytes_per_token']['value'])} read per generated token"
    yield from summarize_identification(protocol)
    yield from _summarize_layers(tables, metrics)
    for line in summarize_experts(tables.get("experts")):
        if not any(note.startswith(str(line)) for note in document.get("notes", ())):
            yield line
    yield from summarize_evaluation(document)
    if document["artifacts"]:
        yield ""
        yield from summarize_export(protocol, tables)
        yield from _summarize_vllm(tables)
        links = fnmatch.filter(document["artifacts"], "model/*-*.gguf")
        yield from (f"also linked as {name}" for name in links)
    if protocol.get("ignores_custom_code"):
        yield StyledText(
            f"WARNING: NOT verified against the checkpoint's custom code (auto_map). The export "
            f"and all figures are those of {protocol['model']} from Transformers, which may "
            "compute a different function.",
            "bold red",
        )
    if findings := tables.get("severe_degradation"):
        yield from summarize_degradation(findings)
        remedy = (
            "other calibration data" if protocol["format"] == "onnx" else "more bits, --target-kl"
        )
        yield f"Try {remedy}, or --keep with the advice of `mlscale quant probe`."


def summarize_evaluation(document: Document) -> Iterator[SummaryBlock]:
    """Yield the error, the task's metrics and the latencies, except for what the answer states."""
    tables = document["tables"]
    has_answer = bool(document.get("answer"))
    yield from _summarize_output_error(document, is_answered=has_answer and not tables.get("task"))
    yield from _summarize_task(tables.get("task"), is_answered=has_answer)
    yield from summarize_speed(tables.get("speed"), is_answered=has_answer)


def _summarize_layers(
    tables: Mapping[str, Any], metrics: Mapping[str, Any]
) -> Iterator[SummaryBlock]:
    unquantized = [*tables["kept"], *tables["heads"]]
    if onnx := tables.get("onnx"):
        yield f"{format_count(len(tables['layers']), 'layer')} quantized"
        yield from summarize_float_layers(onnx)
        unquantized = []
    elif gguf := tables.get("gguf"):
        counts = Counter(row["type"] for row in gguf["tensors"]).most_common()
        yield (
            f"{metrics['bits_per_weight']['value']:.2f} bits per weight; matrices by type: "
            + ", ".join(f"{count} {name}" for name, count in counts)
        )
    else:
        yield (
            f"{format_count(len(tables['layers']), 'linear layer')} quantized; nominal size "
            f"{format_bytes(metrics['bytes']['value'])}"
        )
    if unquantized and tables["layers"]:
        yield f"kept in 16 bits: {format_name_list(unquantized, MAX_LISTED_NAMES)}"
    explained: set[str] = set()
    if choice := tables.get("scheme_choice"):
        yield from summarize_scheme_choice(choice)
        explained.update(*choice["weight_only"].values())
    if names := [name for name in tables.get("float_compute", ()) if name not in explained]:
        yield (
            "quantized layers that still compute in floating point: "
            f"{format_name_list(names, MAX_LISTED_NAMES)}"
        )


def summarize_float_layers(table: OnnxTable) -> Iterator[str]:
    """Yield the layers of an ONNX model that have float32 weights, by the reason."""
    for reason, names in table["float_layers"].items():
        yield f"in float32 ({reason}): {format_name_list(names, MAX_LISTED_NAMES)}"


def _describe_size(metrics: Mapping[str, Any]) -> str:
    if "input_bytes" not in metrics:  # The files were not measured.
        before, after = metrics["bytes_before"]["value"], metrics["bytes"]["value"]
        return f"{format_bytes(after)} ({after / before:.0%} of {format_bytes(before)} in float32)"
    before = metrics.get("original_bytes", metrics["input_bytes"])["value"]
    after = metrics["output_bytes"]["value"]
    return f"{format_bytes(after)} ({after / before:.0%} of the {format_bytes(before)} input)"


def _summarize_task(task: TaskTable | None, *, is_answered: bool) -> Iterator[SummaryBlock]:
    if not task:
        return
    rows = list_styled_rows(task)
    for row, style in rows[1:] if is_answered else rows:
        sample = wording.describe_sample(task, row).replace(" task ", " ")
        before, after = (wording.format_value(row, style, key) for key in ("before", "after"))
        yield to_plain_text(
            f"task {wording.describe_metric(task, row)}{sample and f' on {sample}'}: {before} "
            f"before, {after} after, a change of {wording.format_change(row, style)}"
        )
    if error := task.get("output_error"):
        yield "compared with float32 on the task's examples:"
        yield f"  {describe_output_error(error)}"


def is_within_noise(
    table: SpeedTable, baseline: Literal["original", "onnx_float32"] = "original"
) -> bool:
    """Return whether the interquartile ranges of a baseline and the quantized model overlap."""
    quartiles = (table[baseline]["quartiles_ms"], table["quantized"]["quartiles_ms"])
    lows, highs = zip(*quartiles, strict=True)
    return bool(max(lows) <= min(highs))


def describe_runtime(table: SpeedTable) -> str:
    """Say what computed the quantized model."""
    is_onnx = "onnx_float32" in table or "runtime" in table
    return "in ONNX Runtime" if is_onnx else "with load_quantized"


def summarize_speed(table: SpeedTable | None, *, is_answered: bool = False) -> Iterator[str]:
    """Yield the latencies of `--measure-speed`, and the ratios that no answer states."""
    if table is None:
        return
    before, after = table["original"], table["quantized"]
    ratio = after["median_ms"] / before["median_ms"]
    yield f"latency of {format_count(table['examples'], 'example')}, {table['setup']}:"
    rows = {"original": before, "quantized": after}
    if float32 := table.get("onnx_float32"):
        rows = {
            "PyTorch, float32": before,
            "ONNX Runtime, float32": float32,
            "ONNX Runtime, int8": after,
        }
    for label, row in rows.items():
        median, low, high = (
            format_significant(x) for x in (row["median_ms"], *row["quartiles_ms"])
        )
        yield f"  {label}: {median} ms (quartiles {low} to {high})"
    caveat = ", which is within the noise" if is_within_noise(table) else ""
    if not is_answered and float32:
        yield f"  int8 takes {ratio:.2f} times as long as PyTorch{caveat}"
    elif not is_answered:
        runtime = describe_runtime(table)
        yield f"  {runtime}, the quantized model takes {ratio:.2f} times as long{caveat}"
    if not float32:
        return
    caveat = ", which is within the noise" if is_within_noise(table, "onnx_float32") else ""
    ratio = after["median_ms"] / float32["median_ms"]
    yield f"  int8 takes {ratio:.2f} times as long as ONNX Runtime in float32{caveat}"


def _describe_onnx_export(table: OnnxTable, *, is_from_file: bool) -> list[str]:
    inputs = (f"{name} ({', '.join(map(str, shape))})" for name, shape in table["inputs"].items())
    usage = "" if is_from_file else "; model/usage.py runs it"
    verified = (
        f"verified with onnxruntime {table['onnxruntime']} on "
        f"{format_count(table['checked_shapes'], 'batch', 'batches')}: before quantization, the "
        f"graph differs from {'the original' if is_from_file else 'PyTorch'} by at most "
        f"{table['float32_error']:.1g}"
    )
    if not table["checked_shapes"]:
        verified = f"onnxruntime {table['onnxruntime']} loads it, but it was NOT run on any input"
    return [
        f"saved to model/model.onnx in the run directory{usage}",
        f"  inputs: {', '.join(inputs)}",
        f"  outputs: {', '.join(table['outputs'])}",
        verified,
    ]


def _describe_loaders(protocol: Mapping[str, Any], tables: Mapping[str, Any]) -> list[str]:
    """Say where the export is, and whether each of its loaders computes in int8."""
    if protocol["format"] == "gguf":
        return [
            "saved to model/model.gguf in the run directory, for llama.cpp and compatible runtimes"
        ]
    if onnx := tables.get("onnx"):
        return _describe_onnx_export(onnx, is_from_file=protocol["checkpoint"] == "onnx")
    module = protocol.get("module")
    arguments = "DIRECTORY, YourModule()" if module == "custom" else "DIRECTORY"
    floats = set(tables.get("float_compute", ()))
    num_int8 = sum(
        row.get("scheme") in INT8_MATMUL_SCHEMES and row["name"] not in floats
        for row in tables["layers"]
    )
    arithmetic = "computes in floating point"
    if num_int8 == len(tables["layers"]):
        arithmetic = "computes in int8"
    elif num_int8:
        arithmetic = f"computes {num_int8:,} of the {len(tables['layers']):,} layers in int8"
    lines = [
        "saved to model/ in the run directory; load it with:",
        f"  mlscale.quant.load_quantized({arguments}), which {arithmetic}",
    ]
    if module:
        lines.append("  model/dequantize.py, which expands the weights to float32 without mlscale")
    else:
        call = FROM_PRETRAINED_CALLS[protocol["format"]]
        lines.append(f"  {call}, which computes in floating point")
    has_float_matmuls = not module or num_int8 < len(tables["layers"])
    if has_float_matmuls and not tables.get("speed"):
        lines.append(
            "speed was not measured; floating-point layers do as much arithmetic as before"
        )
    if has_float_matmuls and tables.get("suggests_onnx"):
        lines.append("for int8 inference on a CPU with ONNX Runtime alone, use --format onnx")
    return lines


def summarize_export(protocol: Mapping[str, Any], tables: Mapping[str, Any]) -> Iterator[str]:
    """Yield the export's location and the loaders that reproduced the in-memory model."""
    lines = _describe_loaders(protocol, tables)
    verification: VerificationTable | None = tables.get("verification")
    if verification is not None:
        for row in verification["loaders"]:
            if row["status"] != "passed":
                lines.append(f"NOT verified with {row['loader']}: {row['reason']}")
            elif row["output_error"] is not None:
                error = f"relative output error {row['output_error']:.1g}"
                lines.append(f"verified with {row['loader']}: same weights, {error}")
        if checks := verification.get("gguf", {}).get("checks"):
            lines.append(f"verified: {', '.join(checks)}")
        if verification["status"] == "skipped":
            lines.append("NOT verified with any loader: none is installed")
    yield from lines


def _summarize_vllm(tables: Mapping[str, Any]) -> Iterator[SummaryBlock]:
    verification = tables.get("verification") or {}
    if not verification.get("vllm", {}).get("meets_requirements"):
        return
    yield "layer schemes meet the requirements for vLLM (vLLM was not run)"
    # vLLM 0.36 selects its CUTLASS int8 kernel on every GPU, but it fails from capability 10.0.
    if any(row["scheme"] in INT8_MATMUL_SCHEMES for row in tables["layers"]):
        yield "on Blackwell GPUs (B200, RTX 50), vLLM needs --scheme fp8 instead of int8"


def summarize_degradation(findings: list[str]) -> Iterator[SummaryBlock]:
    """Yield the warning about severe degradation."""
    yield ""
    yield StyledText("WARNING: severe degradation compared with the original model", "bold red")
    for finding in findings:
        yield StyledText(f"  {finding}", "red")


def _summarize_output_error(document: Document, *, is_answered: bool) -> Iterator[SummaryBlock]:
    row = document["tables"]["model"]
    protocol = document["protocol"]
    if row is None:
        return
    examples = describe_compared_examples(protocol["compared_on"])
    if error := describe_output_error(row, is_answered=is_answered):
        worst = ", worst of all outputs" if len(row.get("outputs", ())) > 1 else ""
        yield f"compared with float32 on {examples}{worst}:"
        yield f"  {error}"
    yield from summarize_outputs(row.get("outputs"))
    if baseline := document["tables"].get("nearest"):
        yield "round-to-nearest instead of GPTQ:"
        yield f"  {describe_output_error(baseline)}"


def describe_output_error(row: Mapping[str, Any], *, is_answered: bool = False) -> str:
    """Describe the error metrics that apply to the model, or only those that the answer lacks."""
    parts = []
    if row["kl"] is not None:
        parts.append(f"KL {row['kl']:.2g} nats")
    if not is_answered:
        parts += _list_answered_errors(row)
    if row.get("score_error") is not None and row["score_spread"] is not None:
        parts.append(f"score standard deviation {row['score_spread']:.2g}")
    if row.get("variation_error") is not None:
        parts.append(f"RMSE {row['variation_error']:.1%} of the variation between examples")
    return ", ".join(parts)


def _list_answered_errors(row: Mapping[str, Any]) -> list[str]:
    parts = []
    if row["top1"] is not None:
        parts.append(f"top-1 agreement {row['top1']:.1%}")
    if row.get("box_error") is not None:
        parts.append(f"box error {100 * row['box_error']:.2g}% of the image size")
    change = row["perplexity_change"]
    if change is not None and change["value"] is not None:
        parts.append(f"perplexity change {100 * change['value']:+.3g}%")
    if row["hidden_sqnr_db"] is not None:
        parts.append(f"hidden state SQNR {row['hidden_sqnr_db']:.1f} dB")
    if row.get("score_error") is not None:
        parts.append(f"score RMSE {row['score_error']:.2g}")
    return parts
