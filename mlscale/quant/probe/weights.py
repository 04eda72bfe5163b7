"""Weight-only quantization statistics, which need a state dict but no runnable model.

Shape letters: O, I output and input features.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.core.runs.results import Metric, Result
from mlscale.core.runs.run import Run
from mlscale.core.streaming.files import iter_chunks
from mlscale.core.streaming.tensor import LazyTensor, materialize, to_lazy
from mlscale.quant.analysis.rows import NormGainRow, WeightStatsRow
from mlscale.quant.custom.template import format_factory_template
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.loading.load import WEIGHTS_ONLY_REASON
from mlscale.quant.metrics.outputs import none_if_lossless, power_ratio_db, sum_of_squares
from mlscale.quant.metrics.spectral import spectral_norm
from mlscale.quant.metrics.values import gain_std
from mlscale.quant.schemes.declarations import FULL_SCHEMES, PRIMARY_WEIGHT_SCHEME, SCHEMES
from mlscale.quant.schemes.plain import fake_quantize_weight
from mlscale.quant.schemes.quantizers import absmax
from mlscale.quant.structure.linears import LayerCoverage

EMBEDDING_PATTERN = re.compile(r"emb|wte|wpe|position|tok_|shared\.weight$")
"""Matches the names of embedding tables."""
PROJECTION_PATTERN = re.compile(r"project|mapping")
"""Matches the names of linear projections inside an embedding module."""
NON_LINEAR_LAYER_PATTERN = re.compile(r"bias|norm|token$|A_log$|lm_head(\.decoder)?\.weight$")
"""Matches the names of biases, elementwise parameters and output heads."""
GPT2_CONV1D_SUFFIXES = ("c_attn.weight", "c_proj.weight", "c_fc.weight")
SPECTRAL_NORM_TOLERANCE = 1e-3
"""Relative increase below which the spectral norm iteration stops."""
WEIGHT_ONLY_SCHEMES = tuple(name for name in FULL_SCHEMES if SCHEMES[name].is_weight_only)


def probe_weights(checkpoint: Checkpoint, run: Run, device: str = "cpu") -> Result:
    """Analyze the quantization error of a checkpoint's weights without running the model.

    Raises:
        UserError: The checkpoint has no quantizable weight.
    """
    tables = build_weight_tables(
        checkpoint, lambda status: run.reporter.progress(0, None, status), device
    )
    rows = tables["weights"]
    if not rows:
        raise UserError(
            "no layer of this checkpoint can be quantized: 0% of its weights are covered",
            "expected weights with two or more dimensions, other than embeddings",
        )
    template = None
    if checkpoint.why_no_model != WEIGHTS_ONLY_REASON:
        template = format_factory_template(checkpoint.likely_architecture)
    return build_weights_result(run, tables, checkpoint, checkpoint.why_no_model, template)


def build_weights_result(
    run: Run,
    tables: Mapping[str, Any],
    checkpoint: Checkpoint,
    reason: str,
    template: str | None = None,
) -> Result:
    """Build the result that has only the weight tables, given why the model did not run."""
    rows = tables["weights"]
    worst = min(row["weight_sqnr_db"][PRIMARY_WEIGHT_SCHEME] for row in rows)
    return Result(
        study=run.study,
        metrics={"worst_weight_sqnr": Metric(none_if_lossless(worst), "dB", len(rows))},
        protocol={
            "checkpoint": checkpoint.kind,
            "family": checkpoint.family,
            "weights_only": reason,
            "factory_template": template,
            "sqnr": "10 log10(sum w^2 / sum (w - w')^2) of the weights",
        },
        tables=tables,
    )


def build_weight_tables(
    checkpoint: Checkpoint,
    on_layer: Callable[[str], None] = lambda name: None,
    device: torch.device | str = "cpu",
) -> dict[str, Any]:
    """Return the tables of weight statistics, which every probe result contains."""
    return {
        "weights": build_weight_rows(checkpoint.state, on_layer, device),
        "gains": build_gain_rows(checkpoint.state),
    }


def compute_weight_metrics(
    coverage: LayerCoverage, state: Mapping[str, Tensor], rows: Sequence[WeightStatsRow]
) -> dict[str, Metric]:
    """Return the lowest int8 SQNR among a model's weights, ignoring tensors it does not use.

    A weight that `rows`, the `weights` table of `state`, covers is not read again.
    """
    # The list keeps any copies alive, so that no other weight can get their address.
    matrices = [w_OI for _, w_OI in _iter_weight_matrices(state)]
    known = {
        _identify(w_OI): row["weight_sqnr_db"] for w_OI, row in zip(matrices, rows, strict=True)
    }
    ratios = []
    for linear in coverage.linears:
        sqnr = known.get(_identify(linear.weight))
        sqnr = sqnr or _compute_weight_sqnr(linear.weight, [PRIMARY_WEIGHT_SCHEME])
        ratios.append(sqnr[PRIMARY_WEIGHT_SCHEME])
    return {"worst_weight_sqnr": Metric(none_if_lossless(min(ratios)), "dB", len(ratios))}


def _identify(w_OI: Tensor) -> Hashable:
    """Return a key that only weights with the same values share."""
    if not isinstance(w_OI, LazyTensor):
        return w_OI.device, w_OI.data_ptr(), w_OI.dtype, w_OI.shape, w_OI.stride()
    return to_lazy(w_OI.float()).identify_values()


def build_weight_rows(
    state: Mapping[str, Tensor],
    on_layer: Callable[[str], None] = lambda name: None,
    device: torch.device | str = "cpu",
) -> list[WeightStatsRow]:
    """Build the `weights` table: the SQNR and norms of each weight matrix in a state dict.

    Args:
        state: State dict. GPT-2 weights may be stored as (I, O); all others are (O, I).
        on_layer: Progress callback, called with a status after each weight.
        device: Device to compute on.
    """
    rows: list[WeightStatsRow] = []
    for name, stored_OI in _iter_weight_matrices(state):
        rows.append(build_weight_row(name, materialize(stored_OI.to(device, torch.float32))))
        on_layer(f"analyzed {name}")
    return rows


def build_weight_row(name: str, w_OI: Tensor) -> WeightStatsRow:
    """Measure one float32 matrix."""
    return {
        "name": name,
        "features_out": w_OI.shape[0],
        "features_in": w_OI.shape[1],
        "weight_sqnr_db": _compute_weight_sqnr(w_OI),
        "spectral_norm": spectral_norm(w_OI, tolerance=SPECTRAL_NORM_TOLERANCE),
        "max_abs": float(absmax(w_OI, dim=1).max()),
    }


def build_gain_rows(state: Mapping[str, Tensor]) -> list[NormGainRow]:
    """Build the `gains` table: the standard deviation of each normalization layer's weight."""
    return [
        {"name": name, "gain_std": gain_std(materialize(tensor)), "features": len(tensor)}
        for name, tensor in state.items()
        if tensor.dim() == 1 and name.endswith("weight") and tensor.is_floating_point()
    ]


def _iter_weight_matrices(state: Mapping[str, Tensor]) -> Iterator[tuple[str, Tensor]]:
    """Yield the linear and convolution weights as (O, I) matrices, one per expert if stacked."""
    transposed = _has_transposed_gpt2_weights(state)
    embedding_shape = _get_embedding_shape(state)
    for name, tensor in state.items():
        if not tensor.is_floating_point() or tensor.dim() < 2 or not tensor.numel():
            continue
        if (
            _is_embedding(name, tensor)
            or NON_LINEAR_LAYER_PATTERN.search(name)
            or tensor.shape == embedding_shape
        ):
            continue
        if tensor.dim() > 3 and tensor.shape[1] == 1 and "patch" not in name:
            continue  # depthwise convolution
        if tensor.dim() == 3 and "expert" in name:
            yield from ((f"{name}.{index}", expert) for index, expert in enumerate(tensor))
        else:
            matrix = tensor.flatten(1)
            yield name, matrix.T if transposed and name.endswith(GPT2_CONV1D_SUFFIXES) else matrix


def _is_embedding(name: str, tensor: Tensor) -> bool:
    if tensor.dim() > 2 and len(tensor) == 1:  # broadcast over the batch
        return True
    # A patch "embedding" is a 4-D convolution weight, not a lookup table.
    return bool(
        tensor.dim() < 4 and EMBEDDING_PATTERN.search(name) and not PROJECTION_PATTERN.search(name)
    )


def _get_embedding_shape(state: Mapping[str, Tensor]) -> torch.Size | None:
    """Return the shape of the largest embedding table, which also identifies the output head."""
    tables = [
        tensor
        for name, tensor in state.items()
        if tensor.dim() == 2 and _is_embedding(name, tensor)
    ]
    return max(tables, key=len).shape if tables else None


def _has_transposed_gpt2_weights(state: Mapping[str, Tensor]) -> bool:
    """Return whether GPT-2 weights are stored as (I, O), which makes the QKV weight wide."""
    projections = [tensor for name, tensor in state.items() if name.endswith("c_attn.weight")]
    return bool(projections) and projections[0].shape[0] < projections[0].shape[1]


def _compute_weight_sqnr(
    w_OI: Tensor, schemes: Iterable[str] = WEIGHT_ONLY_SCHEMES
) -> dict[str, float]:
    """Compute a weight's SQNR in dB under weight-only schemes, a few rows at a time."""
    signal = 0.0
    noise = dict.fromkeys(schemes, 0.0)
    for rows_OI in iter_chunks(w_OI.float()):
        chunk_OI = rows_OI.contiguous()  # GPT-2 stores its weights transposed
        signal += sum_of_squares(chunk_OI)
        for scheme in noise:
            rounded_OI = fake_quantize_weight(SCHEMES[scheme], chunk_OI)
            noise[scheme] += sum_of_squares(rounded_OI.sub_(chunk_OI))
    return {scheme: power_ratio_db(signal, value) for scheme, value in noise.items()}
