"""What can be said of a checkpoint whose model is not known: its weights alone.

Shape letters: O, I output and input features.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError
from mlscale.core.results import Metric, Result
from mlscale.quant.metrics.outputs import sqnr_db, unless_exact
from mlscale.quant.metrics.values import gain_std, spectral_norm
from mlscale.quant.schemes.plain import group_of
from mlscale.quant.schemes.quantizers import quantise_groups, round_trip_rows

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    import torch
    from torch import Tensor

    from mlscale.core.runs import Run
    from mlscale.quant.linears import Coverage
    from mlscale.quant.loading.checkpoint import Checkpoint


TABLES = re.compile(r"emb|wte|wpe|position|tok_|shared\.weight$")
"""Found in the names of tables that are looked up."""
PROJECTIONS = re.compile(r"project|mapping")
"""Found in those of matrices beside such tables."""
NO_MATRICES = re.compile(r"bias|norm|token$|A_log$|lm_head(\.decoder)?\.weight$")
"""Found in the names of what is added, multiplied feature by feature, or an output head."""
OF_GPT2 = ("c_attn.weight", "c_proj.weight", "c_fc.weight")
SPECTRAL_TOLERANCE = 1e-3
"""The iteration for a spectral norm ends when it grows by no more than this share."""


def probe_weights(checkpoint: Checkpoint, run: Run) -> Result:
    """Return what can be said of a checkpoint by its weights alone.

    Raises:
        UserError: There is no matrix.
    """
    tables = weight_tables(checkpoint, lambda name: run.reporter.progress(0, None, name))
    rows = tables["weights"]
    if not rows:
        raise UserError(
            "no layer of this checkpoint can be quantized: 0 % of its weights are covered",
            "expected weights with two or more dimensions, other than embeddings",
        )
    worst = min(row["weight_sqnr_db"]["w8"] for row in rows)
    return Result(
        study=run.study,
        metrics={"worst_weight_sqnr": Metric(unless_exact(worst), "dB", len(rows))},
        protocol={
            "checkpoint": checkpoint.kind,
            "family": checkpoint.family,
            "weights_only": checkpoint.why_no_model,
            "sqnr": "of weights themselves: 10 log10(sum w^2 / sum (w - w')^2)",
        },
        tables=tables,
    )


def weight_tables(
    checkpoint: Checkpoint, on_layer: Callable[[str], None] = lambda name: None
) -> dict[str, Any]:
    """Return the tables of weight statistics, which every probe result contains."""
    return {
        "weights": weight_rows(checkpoint.state, on_layer),
        "gains": gain_rows(checkpoint.state),
    }


def weight_metrics(coverage: Coverage) -> dict[str, Metric]:
    """Return the lowest int8 SQNR among a model's weights, ignoring tensors it does not use."""
    ratios = [sqnr_db(linear.weight, round_trip_rows(linear.weight)) for linear in coverage.linears]
    return {"worst_weight_sqnr": Metric(unless_exact(min(ratios)), "dB", len(ratios))}


def weight_rows(
    state: Mapping[str, Tensor], tell: Callable[[str], None] = lambda name: None
) -> list[dict[str, Any]]:
    """Return what rounding does to each matrix of a state dict, by its own ratio.

    Args:
        state: Tensors by name; matrices of GPT-2 may be stored (I, O), others are not.
        tell: Called with the name of each matrix that is done.
    """
    rows = []
    for name, w_OI in _matrices(state):
        rows.append(
            {
                "name": name,
                "features_out": w_OI.shape[0],
                "features_in": w_OI.shape[1],
                "weight_sqnr_db": _ratios(w_OI),
                "spectral_norm": spectral_norm(w_OI, tolerance=SPECTRAL_TOLERANCE),
                "max_abs": float(w_OI.abs().max()),
            }
        )
        tell(name)
    return rows


def gain_rows(state: Mapping[str, Tensor]) -> list[dict[str, Any]]:
    """Return how the gains of each norm spread."""
    return [
        {"name": name, "gain_std": gain_std(tensor), "features": len(tensor)}
        for name, tensor in state.items()
        if tensor.dim() == 1 and name.endswith("weight") and tensor.is_floating_point()
    ]


def _matrices(state: Mapping[str, Tensor]) -> Iterator[tuple[str, Tensor]]:
    """Yield tensors as matrices (O, I), experts one by one."""
    turned, words = _are_turned(state), _shape_of_words(state)
    for name, tensor in state.items():
        if not tensor.is_floating_point() or tensor.dim() < 2 or not tensor.numel():
            continue
        if _is_table(name, tensor) or NO_MATRICES.search(name) or tensor.shape == words:
            continue
        if tensor.dim() > 3 and tensor.shape[1] == 1 and "patch" not in name:
            continue  # a convolution of each channel by itself
        if tensor.dim() == 3 and "expert" in name:
            yield from ((f"{name}.{index}", one.float()) for index, one in enumerate(tensor))
        else:
            matrix = tensor.float().flatten(1)
            yield name, matrix.T if turned and name.endswith(OF_GPT2) else matrix


def _is_table(name: str, tensor: Tensor) -> bool:
    if tensor.dim() > 2 and len(tensor) == 1:  # added to every sequence of a batch
        return True
    # Images are cut into patches by a convolution, which is called an embedding.
    return bool(tensor.dim() < 4 and TABLES.search(name) and not PROJECTIONS.search(name))


def _shape_of_words(state: Mapping[str, Tensor]) -> torch.Size | None:
    """Return the shape of the largest table, which an output head by any name has too."""
    tables = [one for name, one in state.items() if one.dim() == 2 and _is_table(name, one)]
    return max(tables, key=len).shape if tables else None


def _are_turned(state: Mapping[str, Tensor]) -> bool:
    """Whether GPT-2's matrices are stored (I, O): its projection to three parts then is wide."""
    projections = [one for name, one in state.items() if name.endswith("c_attn.weight")]
    return bool(projections) and projections[0].shape[0] < projections[0].shape[1]


def _ratios(w_OI: Tensor) -> dict[str, float]:
    """Return the ratio of a weight to its rounding error in decibels, by scheme."""
    return {
        "w8": sqnr_db(w_OI, round_trip_rows(w_OI)),
        "w4-column": sqnr_db(w_OI, round_trip_rows(w_OI, bits=4)),
        "w4-group": sqnr_db(w_OI, quantise_groups(w_OI, group_of(w_OI.shape[1])).dequantise()),
    }
