"""Terminal summaries of `mlscale quant quantize` and `mlscale quant diff`."""

from __future__ import annotations

import textwrap
from collections import Counter
from typing import TYPE_CHECKING, Any

from mlscale.core.report.numbers import format_count
from mlscale.core.summary import (
    Document,
    StyledText,
    SummaryBlock,
    named_table,
)
from mlscale.quant.experts import ExpertsTable, describe_unreached_experts
from mlscale.quant.loading.formatting import format_bytes, format_name_list
from mlscale.quant.probe.report.identification import describe_identification

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from mlscale.quant.diff.rows import TensorDiffRow
    from mlscale.quant.quantize.rows import TaskMetricRow, VerificationTable

NUM_WORST_LAYERS = 10
MAX_LISTED_NAMES = 3
MODEL_METRIC_TITLES = {
    "kl": "KL, nats",
    "score_error": "score RMSE",
    "hidden_sqnr_db": "hidden SQNR, dB",
}
"""Column title of each whole-model error metric. A model has one, depending on its output type."""


TOKEN_KIND_PREFIXES = {"text": "", "ids": "", "random": "RANDOM ", "sampled": "sampled "}
"""Adjective for each kind of token input, which flags tokens that are not real text."""
SCHEME_LABELS = {"bits by matrix": "mixed precision"}
"""Display labels for stored scheme names."""


def _wrap(text: str) -> str:
    """Wrap a line at the terminal width, indenting its continuation lines."""
    return textwrap.fill(text, TERMINAL_WIDTH, subsequent_indent="  ", break_on_hyphens=False)


def describe_examples(kind: str, num_tokens: int, num_examples: int) -> str:
    """Describe the amount of evaluation data, e.g. "2,048 tokens". Synthetic data is flagged."""
    if kind in TOKEN_KIND_PREFIXES:
        return f"{num_tokens:,} {TOKEN_KIND_PREFIXES[kind]}tokens"
    noun = kind.removesuffix("s")
    return (
        format_count(num_examples, "TONE", "TONES")
        if kind == "tones"
        else format_count(num_examples, noun)
    )


def summarize_identification(protocol: Mapping[str, Any]) -> Iterator[SummaryBlock]:
    """Yield what was inferred about the checkpoint, and how."""
    for line in describe_identification(protocol.get("identification") or {}):
        yield _wrap(line)


def summarize_quantize(document: Document) -> Iterator[SummaryBlock]:
    """Summarize a quantized model: size, output error, lowest-SQNR layers and export status."""
    tables, metrics, protocol = document["tables"], document["metrics"], document["protocol"]
    if "layers" not in tables:
        return
    scheme = SCHEME_LABELS.get(protocol["scheme"], protocol["scheme"])
    yield _wrap(f"{protocol['model']}, {scheme}: {_describe_size(metrics)}")
    yield from summarize_identification(protocol)
    unquantized = [*tables["kept"], *tables["heads"]]
    if gguf := tables.get("gguf"):
        counts = Counter(row["type"] for row in gguf["tensors"]).most_common()
        yield _wrap(
            f"{metrics['bits_per_weight']['value']:.2f} bits per weight; matrices by type: "
            + ", ".join(f"{count} {name}" for name, count in counts)
        )
    else:
        yield f"{format_count(len(tables['layers']), 'linear layer')} quantized"
    if unquantized and tables["layers"]:
        yield _wrap(f"kept in 16 bits: {format_name_list(unquantized, MAX_LISTED_NAMES)}")
    yield from summarize_experts(tables.get("experts"))
    yield from _summarize_output_error(document)
    if tables.get("task"):
        yield _wrap(_describe_task(tables["task"]))
    titles = ["lowest-SQNR layers", "inputs", "outputs", "weight SQNR, dB"]
    rows = [
        [
            row["name"],
            f"{row['features_in']:,}",
            f"{row['features_out']:,}",
            "exact" if row["weight_sqnr_db"] is None else f"{row['weight_sqnr_db']:.1f}",
        ]
        for row in tables["layers"][:NUM_WORST_LAYERS]
    ]
    if rows:
        yield ""
        yield named_table(titles, rows)
    if document["artifacts"]:
        yield ""
        yield from _summarize_export(protocol.get("format", "mlscale"), tables.get("verification"))
    if findings := tables.get("severe_degradation"):
        yield from _summarize_degradation(findings)


def _describe_size(metrics: Mapping[str, Any]) -> str:
    if "input_bytes" not in metrics:  # older results
        before, after = metrics["bytes_before"]["value"], metrics["bytes"]["value"]
        return f"{format_bytes(after)} ({after / before:.0%} of {format_bytes(before)} in float32)"
    before, after = metrics["input_bytes"]["value"], metrics["output_bytes"]["value"]
    return f"{format_bytes(after)} ({after / before:.0%} of the {format_bytes(before)} input)"


def summarize_experts(table: ExpertsTable | None) -> Iterator[SummaryBlock]:
    """Yield the routers of a mixture-of-experts model, and the experts that calibration missed."""
    if table is None:
        return
    if table["routers"]:
        yield _wrap(f"routers kept in full precision: {format_name_list(table['routers'], 2)}")
    if description := describe_unreached_experts(table):
        yield _wrap(description)


LOAD_INSTRUCTIONS = {
    "mlscale": "saved to model/ in the run directory; load it with "
    "mlscale.quant.load_quantized() or from_pretrained(..., trust_remote_code=True)",
    "compressed-tensors": "saved to model/ in the run directory; load it with "
    "mlscale.quant.load_quantized() or from_pretrained() (requires compressed-tensors)",
    "gguf": "saved to model/model.gguf in the run directory, for llama.cpp and compatible runtimes",
}
TERMINAL_WIDTH = 80


def _summarize_export(
    export_format: str, verification: VerificationTable | None
) -> Iterator[SummaryBlock]:
    """Yield the export's location and the loaders that reproduced the in-memory model."""
    lines = [LOAD_INSTRUCTIONS[export_format]]
    if verification is not None:  # older results have none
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
        if "vllm" in verification and verification["vllm"]["meets_requirements"]:
            lines.append("layer schemes meet the requirements for vLLM (vLLM was not run)")
    yield from map(_wrap, lines)


def _summarize_degradation(findings: list[str]) -> Iterator[SummaryBlock]:
    yield ""
    yield StyledText("WARNING: severe degradation compared with the original model", "bold red")
    for finding in findings:
        yield StyledText(f"  {finding}", "red")
    yield "Try more bits, --target-kl, or --keep with the advice of `mlscale quant probe`."


def _describe_task(task: TaskMetricRow) -> str:
    """Describe the task metric before and after quantization, with the CI of the change."""
    is_accuracy = task["measured"] == "accuracy"
    units = {"perplexity": (100, "%"), "accuracy": (100, " points")}
    factor, unit = units.get(task["measured"], (1, ""))
    format_value = "{:.1%}".format if is_accuracy else "{:.4g}".format
    change = f"{factor * task['change']:+.2g}{unit}"
    if task["ci95"]:
        low, high = (f"{factor * bound:+.2g}" for bound in task["ci95"])
        change += f", 95% CI {low} to {high}"
    return (
        f"task {task['measured']} on {format_count(task['texts'], 'example')}: "
        f"{format_value(task['before'])} before, {format_value(task['after'])} after ({change})"
    )


def _summarize_output_error(document: Document) -> Iterator[SummaryBlock]:
    row, protocol = document["tables"]["model"], document["protocol"]
    if row is None:
        return
    compared = protocol["compared_on"]
    examples = describe_examples(
        compared["kind"], compared["num_tokens"], compared.get("examples", 0)
    )
    yield f"compared with float32 on {examples}:"
    yield _wrap(f"  {_describe_output_error(row)}")
    if baseline := document["tables"].get("nearest"):
        yield "round-to-nearest instead of GPTQ:"
        yield _wrap(f"  {_describe_output_error(baseline)}")


def _describe_output_error(row: Mapping[str, Any]) -> str:
    """Describe the error metrics that apply to the model's output type."""
    parts = []
    if row["kl"] is not None:
        parts.append(f"KL {row['kl']:.2g} nats, top-1 agreement {row['top1']:.1%}")
    if row.get("box_error") is not None:
        parts.append(f"box error {100 * row['box_error']:.2g}% of the image size")
    change = row["perplexity_change"]
    if change is not None and change["value"] is not None:
        parts.append(f"perplexity change {100 * change['value']:+.3g}%")
    if row.get("score_error") is not None:
        std = row["score_spread"]
        context = "" if std is None else f" (score standard deviation {std:.2g})"
        parts.append(f"score RMSE {row['score_error']:.2g}{context}")
    if row["hidden_sqnr_db"] is not None:
        parts.append(f"hidden state SQNR {row['hidden_sqnr_db']:.1f} dB")
    return ", ".join(parts)


def summarize_diff(document: Document) -> Iterator[SummaryBlock]:
    """Summarize a diff: the overall change and the tensors or layers that changed most."""
    if "tensors" in document["tables"]:
        yield from _summarize_tensor_diff(document)
    elif "layers" in document["tables"]:
        yield from _summarize_probe_diff(document)


def _summarize_tensor_diff(document: Document) -> Iterator[SummaryBlock]:
    metrics, rows = document["metrics"], document["tables"]["tensors"]
    counts = {
        name: int(metrics[name]["value"])
        for name in ("same", "changed", "reshaped", "removed", "added")
    }
    yield "tensors: " + ", ".join(f"{count:,} {name}" for name, count in counts.items() if count)
    total_change = metrics["relative_change"]["value"]
    if total_change is not None:
        yield f"relative L2 change of all shared tensors: {_format_percent(total_change)}"
    changed = [row for row in rows if row["status"] != "same"][: document["config"]["rows"]]
    if not changed:
        return
    yield ""
    titles = ["tensor", "change", "SQNR", "max abs", ""]
    cells = [[row["name"], *_format_tensor_cells(row)] for row in changed]
    yield named_table(titles, cells)
    yield "change: relative L2 norm; SQNR: in dB; max abs: largest element-wise change"


def _format_tensor_cells(row: TensorDiffRow) -> list[str]:
    if row["relative_change"] is None:
        return ["", "", "", _describe_unmatched_tensor(row)]
    return [
        _format_percent(row["relative_change"]),
        f"{row['sqnr_db']:.1f}" if row["sqnr_db"] is not None else "-",
        f"{row['max_change']:.2g}",
        _describe_dtype_change(row),
    ]


def _describe_unmatched_tensor(row: TensorDiffRow) -> str:
    if row["status"] == "reshaped":
        return f"{_format_shape(row['shape'])} to {_format_shape(row['second_shape'])}"
    return f"{row['status']} {_format_shape(row['shape'] or row['second_shape'])}"


def _describe_dtype_change(row: TensorDiffRow) -> str:
    before, after = row["dtype"], row["second_dtype"]
    return "" if before == after else f"{before} to {after}"


def _format_shape(shape: list[int] | None) -> str:
    return " x ".join(f"{size:,}" for size in shape or ()) or "scalar"


def _summarize_probe_diff(document: Document) -> Iterator[SummaryBlock]:
    tables, scheme = document["tables"], document["protocol"]["judged"]
    metric, title = next(
        (key, title)
        for key, title in MODEL_METRIC_TITLES.items()
        if key == "hidden_sqnr_db" or any(_has_value(row.get(key)) for row in tables["model"])
    )
    titles = ["scheme", title, "", "top-1", ""]
    rows = [
        [row["scheme"], *_format_pair(row[metric], ".3g"), *_format_pair(row["top1"], ".1%")]
        for row in tables["model"]
    ]
    yield named_table(titles, rows)
    yield ""
    titles = ["layer", f"{scheme}, dB", "", "change", "crest", "", "rank", ""]
    rows = []
    for row in tables["layers"][: document["config"]["rows"]]:
        sqnr = row["sqnr_db"].get(scheme, {})
        change = sqnr.get("change")
        rows.append(
            [
                row["name"],
                *_format_pair(sqnr, ".1f"),
                "-" if change is None else f"{change:+.1f}",
                *_format_pair(row["crest"], ".1f"),
                *_format_pair(row["rank"], "d"),
            ]
        )
    yield named_table(titles, rows)
    yield "column pairs: first run, second run; layers are sorted by SQNR change"


def _has_value(pair: Mapping[str, Any] | None) -> bool:
    return pair is not None and pair["first"] is not None


def _format_pair(pair: Mapping[str, Any], format_spec: str) -> tuple[str, str]:
    first, second = (
        "-" if pair.get(side) is None else format(pair[side], format_spec)
        for side in ("first", "second")
    )
    return first, second


def _format_percent(ratio: float) -> str:
    return f"{100 * ratio:.3g}%"
