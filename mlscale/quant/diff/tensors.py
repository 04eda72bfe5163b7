"""What changed between the tensors of two checkpoints, either of which may be quantized.

The integers of a quantized model are compared as what they stand for.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from torch import Tensor

from mlscale.quant.loading.checks import without_tied
from mlscale.quant.loading.load import load_checkpoint
from mlscale.quant.metrics.outputs import decibels, sum_of_squares
from mlscale.quant.runtime.convolution import MATRIX
from mlscale.quant.runtime.restore import (
    is_quantised,
    layer_weight,
    quantised_folder,
    read_description,
    read_tensors,
)
from mlscale.quant.runtime.stored import FORMATS

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

Row = dict[str, Any]
INTEGERS = ("codes", "pairs")
"""What layers call the integers of their weight; where those are another's, it is counted there."""


class Tensors(Mapping[str, Tensor]):
    """Tensors by name, each made when it is asked for.

    Args:
        makers: From a name to a function that returns its tensor.
        dtypes: What the numbers are kept as, by name.
    """

    def __init__(
        self, makers: Mapping[str, Callable[[], Tensor]], dtypes: Mapping[str, str]
    ) -> None:
        self._makers, self.dtypes = dict(makers), dict(dtypes)

    def __getitem__(self, name: str) -> Tensor:
        """Return the tensor."""
        return self._makers[name]()

    def __iter__(self) -> Any:
        """Iterate over names."""
        return iter(self._makers)

    def __len__(self) -> int:
        """Return how many there are."""
        return len(self._makers)


@dataclass(frozen=True, slots=True)
class Side:
    """What one of the two holds.

    Args:
        kind: What it is.
        tensors: By the file's names.
        model: By the names of its model; None where that is not known.
        notes: What was assumed.
    """

    kind: str
    tensors: Tensors
    model: Tensors | None
    notes: tuple[str, ...]


def read_sides(first: Path, second: Path, *, trust: bool) -> tuple[Side, Side]:
    """Return the tensors of two checkpoints, under the names of their models where files differ.

    Raises:
        UserError: One cannot be read.
    """
    plain = {
        path: _of_checkpoint(path, trust=trust)
        for path in (first, second)
        if not is_quantised(path)
    }
    floats: Mapping[str, Tensor] = next((one.model or one.tensors for one in plain.values()), {})
    one, other = (plain.get(path) or _of_quantised(path, floats) for path in (first, second))
    if {first, second} - plain.keys() or not set(one.tensors) & set(other.tensors):
        one, other = (replace(side, tensors=side.model or side.tensors) for side in (one, other))
    return one, other


def _of_checkpoint(path: Path, *, trust: bool) -> Side:
    checkpoint = load_checkpoint(path, trust=trust)
    model = None
    if checkpoint.model is not None:
        model = _plain(without_tied(checkpoint.model.state_dict())[0])
    was = (f"{path}: {checkpoint.weights_note}",) if checkpoint.weights_note else ()
    return Side(checkpoint.kind, _plain(checkpoint.state), model, (*checkpoint.notes, *was))


def _plain(tensors: Mapping[str, Tensor]) -> Tensors:
    return Tensors(
        {name: lambda name=name: tensors[name] for name in tensors},  # type: ignore[misc]
        {name: _type_of(tensor) for name, tensor in tensors.items()},
    )


def _of_quantised(path: Path, floats: Mapping[str, Tensor]) -> Side:
    """Return dequantized tensors; kernels, stored as matrices, get their shapes in `floats`."""
    folder = quantised_folder(path)
    description = read_description(folder)
    tensors = read_tensors(folder, description)
    layers, transposed = description["layers"], set(description.get("transposed", ()))
    tied = {name: tensors[same] for name, same in description["tied"].items() if same in tensors}
    known = {**tensors, **tied}
    makers: dict[str, Callable[[], Tensor]] = {}
    dtypes: dict[str, str] = {}

    def weight_of(name: str) -> Tensor:
        weight_OI = layer_weight(layers[name], name, known)
        like = floats.get(_as_float(name, "weight"), weight_OI)
        if like.dim() > 2 and like.flatten(1).shape == weight_OI.shape:
            return weight_OI.reshape(like.shape)
        return weight_OI.T if name in transposed else weight_OI

    for name, layer in layers.items():
        if not any(f"{name}.{part}" in tied for part in INTEGERS):
            key = _as_float(name, "weight")
            makers[key] = lambda name=name: weight_of(name)  # type: ignore[misc]
            dtypes[key] = str(layer["kind"])
    for name, tensor in tensors.items():
        owner, _, part = name.rpartition(".")
        if owner not in layers or part == "bias":
            key = _as_float(owner, part) if owner in layers else name
            makers[key] = lambda tensor=tensor: tensor  # type: ignore[misc]
            dtypes[key] = _type_of(tensor)
    found = Tensors(makers, dtypes)
    form = next(name for name, version in FORMATS.items() if version == description["format"])
    note = f"{path}: weights were dequantised from {form}, {description['scheme']}"
    return Side(f"quantised, {description['scheme']}", found, found, (note,))


def _as_float(layer: str, part: str) -> str:
    """Return the name that a tensor of a layer of integers has in the model of floats."""
    return f"{layer.removesuffix(f'.{MATRIX}')}.{part}"


def _type_of(tensor: Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")


def compare_tensors(
    first: Tensors, second: Tensors, *, tell: Callable[[str], None] = lambda name: None
) -> list[Row]:
    """Return a row for every tensor of either, the most changed first.

    Args:
        first: By name.
        second: By name.
        tell: Called with the name of each of the first after it was compared.
    """
    rows = []
    for name in first:
        rows.append(_row(name, first, second))
        tell(name)
    rows += [_row(name, first, second) for name in second if name not in first]
    return sorted(rows, key=_order)


def overall(rows: list[Row]) -> float | None:
    """Return the relative change of all tensors that both have, taken as one vector."""
    known = [row for row in rows if row["relative_change"] is not None]
    signal = sum(row["squares"] for row in known)
    noise = sum(row["change_squares"] for row in known)
    return math.sqrt(noise / signal) if signal > 0 else None


def _row(name: str, first: Tensors, second: Tensors) -> Row:
    row: Row = {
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
    return row | _changes(before.float(), after.float())


def _changes(before: Tensor, after: Tensor) -> Row:
    change = after - before
    signal, noise = sum_of_squares(before.flatten()), sum_of_squares(change.flatten())
    relative = 0.0 if noise == 0 else math.sqrt(noise / signal) if signal > 0 else math.inf
    return {
        "status": "same" if noise == 0 else "changed",
        "relative_change": relative,
        "sqnr_db": decibels(signal, noise),
        "max_change": float(change.abs().max()) if change.numel() else 0.0,
        "squares": signal,
        "change_squares": noise,
    }


STATUSES = ("reshaped", "removed", "added", "changed", "same")


def _order(row: Row) -> tuple[int, float, str]:
    relative = row["relative_change"]
    return STATUSES.index(row["status"]), -(relative or 0.0), row["name"]
