"""The result of quantizing a model: sizes, metrics and tables."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from mlscale.core.results import Metric, Result
from mlscale.quant.calibration.examples import Examples
from mlscale.quant.quantize.task import metrics_of
from mlscale.quant.quantize.transforms import Skipped
from mlscale.quant.runtime.convert import Replaced, stored_in_half

if TYPE_CHECKING:
    from torch import nn

    from mlscale.core.runs import Run
    from mlscale.quant.loading.checkpoint import Checkpoint
    from mlscale.quant.quantize.config import QuantizeConfig

CONVENTIONS = {
    "weight_sqnr": "10 log10(sum w^2 / sum (w - w')^2) of the weight itself",
    "bytes_before": "of the whole model in float32",
    "bytes": "as stored: what is no integer in 16 bit, vectors in float32",
}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Done:
    """What was done to a model.

    Args:
        form: The format it is written in.
        schemes: How each matrix is computed, by name.
        replaced: The matrices that were quantized.
        kept: Names of those that stay as they are.
        heads: Names of output heads, which do too.
        calibration: What was calibrated on, None without calibration.
        nearest: What changes where 4 bit are rounded to nearest instead; None without GPTQ.
        skipped: Layers that failed a numerical check of a transform.
    """

    form: str
    schemes: Mapping[str, str]
    replaced: Sequence[Replaced]
    kept: Sequence[str]
    heads: Sequence[str]
    calibration: Examples | None
    nearest: dict[str, Any] | None
    skipped: Sequence[Skipped]

    def calibrated_on(self) -> dict[str, Any] | None:
        """Return what results say of the calibration."""
        found = self.calibration
        if found is None:
            return None
        return {"text": found.source.to_json(), "num_tokens": found.num_positions}


def result_of(
    run: Run,
    config: QuantizeConfig,
    checkpoint: Checkpoint,
    done: Done,
    *,
    num_bytes_before: int,
    compared_on: Examples,
    row: dict[str, Any] | None,
    tried: dict[str, Any] | None,
    degradation: Sequence[str],
    verification: dict[str, Any] | None,
) -> Result:
    """Return the result.

    Args:
        run: The run.
        config: Its settings.
        checkpoint: Whose model was quantized.
        done: What was done.
        num_bytes_before: Of the model in float32.
        compared_on: What both models were run on.
        row: What that found, None where there was nothing to run.
        tried: What a task found, None without one.
        degradation: Findings of severe degradation; empty if there is none.
        verification: Result of reloading the export, None if nothing was written.
    """
    assert checkpoint.model is not None  # noqa: S101 - it was quantized
    num_bytes = _num_bytes_stored(checkpoint.model)
    if done.form == "gguf":
        num_bytes -= sum(one.num_bytes_before // 2 - one.num_bytes for one in done.replaced)
    worst_first = sorted(done.replaced, key=lambda one: one.weight_sqnr_db)
    metrics = _metrics(num_bytes_before, num_bytes, row, len(compared_on.inputs))
    return Result(
        study=run.study,
        metrics=metrics | (metrics_of(tried) if tried else {}),
        protocol={
            "model": type(checkpoint.model).__name__,
            "scheme": get_scheme_name(config),
            "format": done.form,
            "checkpoint": checkpoint.kind,
            "weights": checkpoint.weights_note or "as they are in the file",
            "identification": dataclasses.asdict(checkpoint.identification),
            "calibration": done.calibrated_on(),
            "compared_on": {
                "text": compared_on.source.to_json(),
                "kind": compared_on.kind,
                "num_tokens": compared_on.num_positions,
                "examples": len(compared_on.inputs),
            },
            **CONVENTIONS,
        },
        tables={
            "layers": [
                dataclasses.asdict(one) | {"scheme": done.schemes.get(one.name)}
                for one in worst_first
            ],
            "model": row,
            "nearest": done.nearest,
            "kept": list(done.kept),
            "heads": list(done.heads),
            "task": tried,
            "skipped": [dataclasses.asdict(layer) for layer in done.skipped],
            "severe_degradation": list(degradation),
            "verification": verification,
        },
    )


def get_scheme_name(config: QuantizeConfig) -> str:
    """Return the scheme as results and `mlscale_quant.json` record it."""
    return "bits by matrix" if config.has_target else config.scheme


def num_bytes_of(model: nn.Module) -> int:
    """Return the bytes of all tensors of a model, shared ones once."""
    tensors = {one.data_ptr(): one for one in model.state_dict().values()}
    return sum(one.numel() * one.element_size() for one in tensors.values())


def _num_bytes_stored(model: nn.Module) -> int:
    """Return the same as it is stored, where some of float32 are in 16 bit."""
    narrow = {one.data_ptr(): one for one in stored_in_half(model)}
    return num_bytes_of(model) - sum(2 * one.numel() for one in narrow.values())


def _metrics(
    before: int, after: int, row: dict[str, Any] | None, num_sequences: int
) -> dict[str, Metric]:
    """Return sizes, and what happened to the model's output where both were run."""
    metrics = {
        "bytes_before": Metric(before, "bytes", 1),
        "bytes": Metric(after, "bytes", 1),
    }
    units = {
        "kl": "nats a position",
        "top1": "share of positions",
        "hidden_sqnr_db": "dB",
        "score_error": "root mean square, in units of the score",
        "box_error": "of an image's sides",
    }
    for name, unit in units.items():
        if row is not None and row[name] is not None:
            metrics[name] = Metric(row[name], unit, num_sequences)
    change = row["perplexity_change"] if row else None
    if change is not None:
        metrics["perplexity_change"] = Metric(
            change["value"], "relative", num_sequences, change["ci95"]
        )
    return metrics
