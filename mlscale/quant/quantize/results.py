"""The result of quantizing a model: sizes, metrics and tables."""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor, nn

from mlscale.core.runs.results import Metric, Result, add_metric_source
from mlscale.core.runs.run import Run
from mlscale.quant.analysis.rows import find_worst_output
from mlscale.quant.calibration.examples import CalibrationData
from mlscale.quant.evidence import predicts_per_token
from mlscale.quant.loading.checkpoint import Checkpoint, count_tensor_bytes
from mlscale.quant.loading.contents import locate_weights
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.evaluation import Comparison
from mlscale.quant.quantize.formats.base import QuantizationSummary
from mlscale.quant.quantize.onnx.support import is_worth_suggesting
from mlscale.quant.quantize.publish import UNUSED_TENSORS_DIR
from mlscale.quant.quantize.rows import SchemeChoiceTable, SpeedTable, TaskTable, VerificationTable
from mlscale.quant.quantize.speed import build_speed_metrics
from mlscale.quant.quantize.tasks.metrics import get_metric_name, list_styled_rows
from mlscale.quant.runtime.convert import get_half_precision_params
from mlscale.quant.schemes.declarations import W8, W8A8

METRIC_DEFINITIONS = {
    "weight_sqnr": "10 log10(sum w^2 / sum (w - w')^2), where w' is the dequantized weight",
    "bytes_before": "size of the whole model in float32",
    "bytes": "stored size: unquantized matrices in 16 bits, vectors in float32",
    "input_bytes": "size of the input's weight files",
    "original_bytes": "size of the model's own tensors in these files",
    "output_bytes": "size of the exported weight files; the same as bytes if none were written",
    "size_ratio": "output_bytes / original_bytes",
    "bits_per_weight": "8 * bytes / number of parameters, with output_bytes for GGUF",
}
ERROR_METRIC_UNITS = {
    "kl": "nats per position",
    "top1": "fraction of positions",
    "hidden_sqnr_db": "dB",
    "score_error": "root mean square, in units of the score",
    "box_error": "fraction of the image size",
    "variation_error": "fraction of the standard deviation between examples",
}
MAX_SQNR_DB = 144.5
"""The resolution of float32. Equal outputs get this value, because a metric must be finite."""
MIXED_PRECISION_SCHEME = "mixed precision"
"""Scheme name stored in results when a target selects the bit width of each layer."""


class InputSize(NamedTuple):
    """The number of parameters of a model, and its size in float32, in all files and as stored."""

    num_weights: int
    num_float32_bytes: int
    num_file_bytes: int
    num_stored_bytes: int


def measure_input_size(checkpoint: Checkpoint) -> InputSize:
    """Measure a checkpoint whose model is not yet quantized."""
    model = checkpoint.model
    assert model is not None  # noqa: S101 - checked by the caller
    num_weights = sum(param.numel() for param in model.parameters())
    num_file_bytes = measure_input_bytes(checkpoint)
    if checkpoint.module is not None:  # its `state` has been converted to float32
        num_stored_bytes = checkpoint.module.num_stored_bytes
    else:
        used = checkpoint.state.keys() - set(checkpoint.unused_tensors)
        num_stored_bytes = count_tensor_bytes(checkpoint.state[name] for name in used)
    # The tensors of a quantized input are larger than its files, once they are dequantized.
    num_stored_bytes = min(num_stored_bytes, num_file_bytes)
    return InputSize(num_weights, compute_model_bytes(model), num_file_bytes, num_stored_bytes)


def build_result(
    run: Run,
    config: QuantizeConfig,
    checkpoint: Checkpoint,
    summary: QuantizationSummary,
    *,
    input_size: InputSize,
    eval_examples: CalibrationData,
    comparison: Comparison,
    weak_evidence: str,
    verification: VerificationTable | None,
    speed: SpeedTable | None,
) -> Result:
    """Build the `Result` of `quant quantize`, to which `add_task_result` adds the task.

    Args:
        run: The current run.
        config: Quantization config.
        checkpoint: Holds the quantized model.
        summary: Summary of the quantization.
        input_size: Size of the unquantized model.
        eval_examples: Held-out examples on which both models were evaluated.
        comparison: The metrics of both models.
        weak_evidence: Why a small error on these examples says little, or "".
        verification: Result of reloading the export, or None if nothing was written.
        speed: The latencies, if they were measured.
    """
    model_row, degradation, _ = comparison
    num_weights, num_bytes_before, num_input_bytes, num_original_bytes = input_size
    size = summary.export_format.measure(summary, num_weights)
    worst_first = sorted(summary.replaced, key=lambda layer: layer.weight_sqnr_db)
    metrics = _build_metrics(
        num_bytes_before, size.num_bytes, model_row, eval_examples.num_examples
    )
    num_output_bytes = size.num_output_bytes
    metrics |= {
        "input_bytes": Metric(num_input_bytes, "bytes", 1),
        "output_bytes": Metric(num_output_bytes, "bytes", 1),
        "original_bytes": Metric(num_original_bytes, "bytes", 1),
        "size_ratio": Metric(
            num_output_bytes / num_original_bytes, "fraction of the input size", 1
        ),
    }
    if speed is not None:
        metrics |= build_speed_metrics(speed)
    if size.bytes_per_token is not None:
        metrics["bytes_per_token"] = Metric(size.bytes_per_token, "bytes", 1)
    if summary.experts and "borrowed" in summary.experts:
        num_borrowed = len(summary.experts["borrowed"])
        num_experts = summary.experts["num_experts"]
        metrics["borrowing_experts"] = Metric(num_borrowed, "experts", num_experts)
    metrics["bits_per_weight"] = Metric(size.bits_per_weight, "bits", 1)
    if summary.experts and (unreached := summary.experts["unreached"]) is not None:
        metrics["unreached_experts"] = Metric(
            len(unreached), "experts", summary.experts["num_experts"]
        )
    return Result(
        study=run.study,
        metrics=metrics,
        protocol={
            "model": type(checkpoint.model).__name__,
            "scheme": get_scheme_name(config, summary),
            "format": summary.export_format.name,
            "checkpoint": checkpoint.kind,
            "module": _describe_module(checkpoint),
            "weights": checkpoint.weights_note or "as they are in the file",
            "identification": dataclasses.asdict(checkpoint.identification),
            "ignores_custom_code": checkpoint.ignores_custom_code,
            "calibration": summary.describe_calibration(),
            "compared_on": describe_compared_data(eval_examples, comparison, weak_evidence),
            **METRIC_DEFINITIONS,
            **({"bytes": "size of the initializers of the graph"} if summary.onnx else {}),
        },
        tables={
            "layers": [
                dataclasses.asdict(layer) | {"scheme": summary.schemes.get(layer.name)}
                for layer in worst_first
            ],
            "model": model_row,
            "nearest": summary.rtn_baseline,
            "kept": list(summary.kept),
            "heads": list(summary.heads),
            "experts": summary.experts,
            "task": None,
            "skipped": [dataclasses.asdict(layer) for layer in summary.skipped],
            "severe_degradation": list(degradation),
            "verification": verification,
            "unused_tensors": summary.export_format.describe_unused_tensors(),
            "gguf": summary.gguf,
            "float_compute": list(summary.float_compute),
            "speed": speed,
            "onnx": summary.onnx,
            "scheme_choice": _list_quantized_choice(summary),
            "suggests_onnx": summary.onnx is None and is_worth_suggesting(checkpoint, num_weights),
        },
    )


def describe_compared_data(
    examples: CalibrationData, comparison: Comparison, weak_evidence: str
) -> dict[str, Any]:
    """Return `protocol.compared_on`."""
    variation = comparison.variation
    return {
        "text": examples.source.to_json(),
        "kind": examples.kind,
        "num_tokens": examples.num_positions,
        "examples": examples.num_examples,
        "is_per_example": bool(variation and not predicts_per_token(examples, variation)),
        "weak_evidence": weak_evidence or None,
    }


def add_task_result(result: Result, table: TaskTable, degradation: list[str]) -> Result:
    """Return the result with a task's table and metrics, and these findings of degradation."""
    errors = build_error_metrics(table["output_error"], table["texts"] or 1)
    metrics = {f"task_{key}": metric for key, metric in errors.items()}
    for row, style in list_styled_rows(table):
        name = get_metric_name(row["measured"])
        count = row["texts"] or 1
        unit = "relative" if style.change == "relative" else style.unit
        metrics[name] = Metric(row["after"], style.unit, count)
        metrics[f"{name}_change"] = Metric(row["change"], unit, count, row["ci95"])
    tables = {**result.tables, "task": table, "severe_degradation": degradation}
    return dataclasses.replace(result, metrics={**result.metrics, **metrics}, tables=tables)


def build_error_metrics(row: Mapping[str, Any] | None, num_examples: int) -> dict[str, Metric]:
    """Convert the values of an `OutputMetrics` row that apply to the model to result metrics."""
    metrics = {}
    for name, unit in ERROR_METRIC_UNITS.items():
        if row is not None and (value := row[name]) is not None:
            value = MAX_SQNR_DB if name == "hidden_sqnr_db" and value == math.inf else value
            metrics[name] = Metric(value, name_worst_output(unit, row, name), num_examples)
    return metrics


def name_worst_output(unit: str, row: Mapping[str, Any], metric: str) -> str:
    """Add the output from which a metric is taken to its unit, if the model has several."""
    worst = find_worst_output(row.get("outputs", ()), metric)
    return unit if worst is None else add_metric_source(unit, worst["name"])


def _list_quantized_choice(summary: QuantizationSummary) -> SchemeChoiceTable | None:
    """Return the choice of scheme with exactly the layers of the `layers` table that have w8."""
    if (choice := summary.scheme_choice) is None:
        return None
    quantized = {layer.name for layer in summary.replaced}
    groups = {
        reason: [name for name in names if name in quantized]
        for reason, names in choice["weight_only"].items()
    }
    if summary.onnx is None:  # a module's other weights are only stored in int8
        groups["no integer kernel"] = [x for x in summary.schemes if summary.schemes[x] == W8.name]
    return {**choice, "weight_only": {reason: names for reason, names in groups.items() if names}}


def _describe_module(checkpoint: Checkpoint) -> str | None:
    """Return "custom" or the torchvision or timm architecture; None for a Transformers model."""
    if checkpoint.module is None:
        return None
    return checkpoint.module.architecture.name if checkpoint.module.architecture else "custom"


def get_scheme_name(config: QuantizeConfig, summary: QuantizationSummary) -> str:
    """Return the scheme name that is stored in the result and in `mlscale_quant.json`."""
    if config.gguf_type:
        return f"gptq {config.gguf_type}" if config.uses_gptq else config.gguf_type
    if config.has_target:
        return MIXED_PRECISION_SCHEME
    if choice := summary.scheme_choice:  # the scheme of most layers
        num_weight_only = sum(map(len, choice["weight_only"].values()))
        return W8A8.name if choice["num_integer_layers"] > num_weight_only else W8.name
    return config.main_scheme


def measure_input_bytes(checkpoint: Checkpoint) -> int:
    """Return the size of a checkpoint's weight files, including those of an adapter's base."""
    num_bytes = _measure_weight_files(checkpoint.path)
    base = checkpoint.identification.base_model
    num_weights = sum(tensor.numel() for tensor in checkpoint.state.values())
    # An adapter file that includes its base model has at least one byte per weight
    if checkpoint.kind == "lora adapter" and base and num_bytes < num_weights:
        path = Path(base) if Path(base).is_file() else checkpoint.base_folder
        num_bytes += _measure_weight_files(path) if path else 0
    return num_bytes


def _measure_weight_files(path: Path) -> int:
    source = locate_weights(path)
    if source.format != "index":
        return source.file.stat().st_size
    shards = json.loads(source.file.read_text(encoding="utf-8-sig"))["weight_map"].values()
    return sum((source.file.parent / name).stat().st_size for name in set(shards))


def measure_output_bytes(run: Run, suffix: str) -> int:
    """Return the size of the exported weight files, or 0 if none were written."""
    if run.path is None:
        return 0
    names = {name for name in run.artifacts if name.endswith(suffix)}
    # Like `original_bytes`, this excludes the tensors that the model does not use.
    names = {name for name in names if not name.startswith(f"{UNUSED_TENSORS_DIR}/")}
    return sum((run.path / name).stat().st_size for name in names)


def compute_model_bytes(model: nn.Module) -> int:
    """Return the size of a model's state dict in bytes, counting shared tensors once."""
    values = model.state_dict().values()
    tensors = {tensor.data_ptr(): tensor for tensor in values if isinstance(tensor, Tensor)}
    return sum(tensor.numel() * tensor.element_size() for tensor in tensors.values())


def compute_stored_bytes(model: nn.Module) -> int:
    """Return the model's size on disk, where unquantized matrices are stored in 16 bits."""
    half_params = {param.data_ptr(): param for param in get_half_precision_params(model)}
    return compute_model_bytes(model) - sum(2 * param.numel() for param in half_params.values())


def _build_metrics(
    before: int, after: int, row: Mapping[str, Any] | None, num_sequences: int
) -> dict[str, Metric]:
    """Return the size metrics, plus the output error metrics if the model was evaluated."""
    metrics = {
        "bytes_before": Metric(before, "bytes", 1),
        "bytes": Metric(after, "bytes", 1),
    }
    metrics |= build_error_metrics(row, num_sequences)
    change = row["perplexity_change"] if row else None
    if change is not None:
        metrics["perplexity_change"] = Metric(
            change["value"], "relative", num_sequences, change["ci95"]
        )
    return metrics
