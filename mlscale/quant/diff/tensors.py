"""Compare the tensors of two checkpoints. Quantized weights are dequantized first."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from torch import Tensor

from mlscale.quant.loading.checks import deduplicate_tied_weights
from mlscale.quant.loading.load import load_checkpoint
from mlscale.quant.metrics.outputs import power_ratio_db, sum_of_squares
from mlscale.quant.runtime.convolution import CONV_INNER_LAYER
from mlscale.quant.runtime.restore import (
    dequantize_stored_weight,
    find_quantized_model_dir,
    is_quantized_model,
    read_quant_metadata,
    read_quantized_state_dict,
)
from mlscale.quant.runtime.save import FORMAT_VERSIONS

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from mlscale.quant.diff.rows import TensorDiffRow

INTEGER_BUFFER_NAMES = ("codes", "pairs")
"""Buffers that store a layer's integer weight. A tied weight is compared only once."""


class LazyTensors(Mapping[str, Tensor]):
    """A mapping from names to tensors that are materialized on access.

    Args:
        makers: Function that returns the tensor, by name.
        dtypes: Storage dtype of each tensor, by name.
    """

    def __init__(
        self, loaders: Mapping[str, Callable[[], Tensor]], dtypes: Mapping[str, str]
    ) -> None:
        self._loaders, self.dtypes = dict(loaders), dict(dtypes)

    def __getitem__(self, name: str) -> Tensor:
        """Materialize and return the named tensor."""
        return self._loaders[name]()

    def __iter__(self) -> Any:
        """Iterate over the tensor names."""
        return iter(self._loaders)

    def __len__(self) -> int:
        """Return the number of tensors."""
        return len(self._loaders)


@dataclass(frozen=True, slots=True)
class CheckpointTensors:
    """The tensors of one of the two compared checkpoints.

    Args:
        kind: Checkpoint format.
        tensors: Tensors under their names in the file.
        model: Tensors under their names in the model's state dict; None if the architecture is
            unknown.
        notes: Assumptions made while loading.
    """

    kind: str
    tensors: LazyTensors
    model: LazyTensors | None
    notes: tuple[str, ...]


def read_checkpoint_pair(
    first: Path, second: Path, *, trust: bool
) -> tuple[CheckpointTensors, CheckpointTensors]:
    """Load the tensors of two checkpoints under matching names.

    State dict names are used if a checkpoint is quantized or the files share no tensor name.

    Raises:
        UserError: A checkpoint cannot be read.
    """
    unquantized = {
        path: _read_float_checkpoint(path, trust=trust)
        for path in (first, second)
        if not is_quantized_model(path)
    }
    float_tensors: Mapping[str, Tensor] = next(
        (side.model or side.tensors for side in unquantized.values()), {}
    )
    first_side, second_side = (
        unquantized.get(path) or _read_quantized_checkpoint(path, float_tensors)
        for path in (first, second)
    )
    if {first, second} - unquantized.keys() or not set(first_side.tensors) & set(
        second_side.tensors
    ):
        first_side, second_side = (
            replace(side, tensors=side.model or side.tensors) for side in (first_side, second_side)
        )
    return first_side, second_side


def _read_float_checkpoint(path: Path, *, trust: bool) -> CheckpointTensors:
    checkpoint = load_checkpoint(path, trust=trust)
    model = None
    if checkpoint.model is not None:
        model = _wrap_tensors(deduplicate_tied_weights(checkpoint.model.state_dict())[0])
    weight_notes = (f"{path}: {checkpoint.weights_note}",) if checkpoint.weights_note else ()
    return CheckpointTensors(
        checkpoint.kind, _wrap_tensors(checkpoint.state), model, (*checkpoint.notes, *weight_notes)
    )


def _wrap_tensors(tensors: Mapping[str, Tensor]) -> LazyTensors:
    return LazyTensors(
        {name: lambda name=name: tensors[name] for name in tensors},  # type: ignore[misc]
        {name: _get_dtype_name(tensor) for name, tensor in tensors.items()},
    )


def _read_quantized_checkpoint(
    path: Path, float_tensors: Mapping[str, Tensor]
) -> CheckpointTensors:
    """Load a quantized model as dequantized tensors.

    Convolution kernels are stored as matrices, and take their original shape from `float_tensors`.
    """
    directory = find_quantized_model_dir(path)
    description = read_quant_metadata(directory)
    tensors = read_quantized_state_dict(directory, description)
    layers, transposed = description["layers"], set(description.get("transposed", ()))
    tied = {
        name: tensors[source] for name, source in description["tied"].items() if source in tensors
    }
    all_tensors = {**tensors, **tied}
    loaders: dict[str, Callable[[], Tensor]] = {}
    dtypes: dict[str, str] = {}

    def dequantize_weight(name: str) -> Tensor:
        weight_OI = dequantize_stored_weight(layers[name], name, all_tensors)
        reference = float_tensors.get(_get_float_tensor_name(name, "weight"), weight_OI)
        if reference.dim() > 2 and reference.flatten(1).shape == weight_OI.shape:
            return weight_OI.reshape(reference.shape)
        return weight_OI.T if name in transposed else weight_OI

    for name, layer in layers.items():
        if not any(f"{name}.{part}" in tied for part in INTEGER_BUFFER_NAMES):
            key = _get_float_tensor_name(name, "weight")
            loaders[key] = lambda name=name: dequantize_weight(name)  # type: ignore[misc]
            dtypes[key] = str(layer["kind"])
    for name, tensor in tensors.items():
        owner, _, part = name.rpartition(".")
        if owner not in layers or part == "bias":
            key = _get_float_tensor_name(owner, part) if owner in layers else name
            loaders[key] = lambda tensor=tensor: tensor  # type: ignore[misc]
            dtypes[key] = _get_dtype_name(tensor)
    lazy_tensors = LazyTensors(loaders, dtypes)
    format_name = next(
        name for name, version in FORMAT_VERSIONS.items() if version == description["format"]
    )
    note = f"{path}: weights were dequantized from {format_name}, {description['scheme']}"
    return CheckpointTensors(
        f"quantised, {description['scheme']}", lazy_tensors, lazy_tensors, (note,)
    )


def _get_float_tensor_name(layer: str, part: str) -> str:
    """Return the name that a quantized layer's tensor has in the unquantized model."""
    return f"{layer.removesuffix(f'.{CONV_INNER_LAYER}')}.{part}"


def _get_dtype_name(tensor: Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")


def compare_tensors(
    first: LazyTensors,
    second: LazyTensors,
    *,
    on_progress: Callable[[str], None] = lambda name: None,
) -> list[TensorDiffRow]:
    """Return one comparison row per tensor in either checkpoint, largest change first.

    `on_progress` is called with the name of each tensor of `first` after it is compared.
    """
    rows = []
    for name in first:
        rows.append(_compare_tensor(name, first, second))
        on_progress(name)
    rows += [_compare_tensor(name, first, second) for name in second if name not in first]
    return sorted(rows, key=_tensor_row_sort_key)


def compute_total_relative_change(rows: list[TensorDiffRow]) -> float | None:
    """Return the relative L2 change of all shared tensors, concatenated into one vector."""
    shared = [row for row in rows if row["relative_change"] is not None]
    signal = sum(row["squares"] or 0.0 for row in shared)
    noise = sum(row["change_squares"] or 0.0 for row in shared)
    return math.sqrt(noise / signal) if signal > 0 else None


def _compare_tensor(name: str, first: LazyTensors, second: LazyTensors) -> TensorDiffRow:
    row: TensorDiffRow = {
        "name": name,
        "status": "changed",
        "shape": None,
        "second_shape": None,
        "dtype": first.dtypes.get(name),
        "second_dtype": second.dtypes.get(name),
        "relative_change": None,
        "sqnr_db": None,
        "max_change": None,
        "squares": None,
        "change_squares": None,
    }
    before = first.get(name)
    after = second.get(name)
    row["shape"] = None if before is None else list(before.shape)
    row["second_shape"] = None if after is None else list(after.shape)
    if before is None or after is None:
        return row | {"status": "added" if before is None else "removed"}
    if before.shape != after.shape:
        return row | {"status": "reshaped"}
    before, after = before.float(), after.float()
    change = after - before
    signal, noise = sum_of_squares(before.flatten()), sum_of_squares(change.flatten())
    relative = 0.0 if noise == 0 else math.sqrt(noise / signal) if signal > 0 else math.inf
    return row | {
        "status": "same" if noise == 0 else "changed",
        "relative_change": relative,
        "sqnr_db": power_ratio_db(signal, noise),
        "max_change": float(change.abs().max()) if change.numel() else 0.0,
        "squares": signal,
        "change_squares": noise,
    }


STATUS_SORT_ORDER = ("reshaped", "removed", "added", "changed", "same")


def _tensor_row_sort_key(row: TensorDiffRow) -> tuple[int, float, str]:
    relative = row["relative_change"]
    return STATUS_SORT_ORDER.index(row["status"]), -(relative or 0.0), row["name"]
