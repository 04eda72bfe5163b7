"""Read `--inputs FILE.npz`, and split its arrays into the batches that a graph takes.

input           array             batches
[batch, 8]      (100, 8)          100 of (1, 8)
[4, 8]          (100, 8)          25 of (4, 8)
[2, batch, 8]   (2, 100, 8)       100 of (2, 1, 8), because the axis has "batch" in its name
[nodes, 8]      (100, 30, 8)      100 of (30, 8), because the array has one more axis
[3]             (3,)              one, which all batches share
[2, ?, 8]       (2, 100, 8)       an error next to 100 examples, since either reading is possible
"""

from __future__ import annotations

import zipfile
import zlib
from collections.abc import Container, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import onnx_ir as ir

from mlscale.core.errors import UserError, summarize_error
from mlscale.quant.formatting import format_name_list, sanitize_for_display

if TYPE_CHECKING:
    from numpy.typing import NDArray

SAVE_HINT = "write it with numpy.savez(FILE, NAME=array, ...), with a numeric array for each input"
MAX_LISTED_INPUTS = 8


def get_sizes(value: ir.Value) -> list[int | None]:
    """Return the shape of a graph's input, with None for each dynamic axis."""
    return [size if isinstance(size, int) and size >= 0 else None for size in value.shape or ()]


def describe_input(value: ir.Value) -> str:
    """Describe an input, e.g. "x float32 [batch, 8]"."""
    dtype = np.dtype(value.dtype.numpy()).name if value.dtype else "?"
    shape = str(value.shape).replace(",", ", ") if value.shape is not None else ""
    return sanitize_for_display(f"{value.name} {dtype} {shape}".strip(), 160)


def fits_input(shape: Sequence[int], value: ir.Value) -> bool:
    """Return whether an input takes an array of some shape."""
    sizes = get_sizes(value)
    return value.shape is None or (
        len(shape) == len(sizes) and all(x in (None, y) for x, y in zip(sizes, shape, strict=True))
    )


def is_numeric(value: ir.Value) -> bool:
    """Return whether an input is a tensor of one of NumPy's numeric types."""
    return isinstance(value.type, ir.TensorType) and value.type.dtype.numpy().kind in "biuf"


def read_arrays(path: Path, inputs: Sequence[ir.Value]) -> dict[str, Sequence[NDArray[Any]]]:
    """Return equally many batches for each input.

    Raises:
        UserError: The file is invalid, or an array is missing, unknown or does not fit its input.
    """
    if others := [value for value in inputs if not is_numeric(value)]:
        raise UserError(
            f"--inputs supports only tensors of numbers, unlike the input {others[0].name}",
            "omit --inputs, and measure the error with --task FILE.py:FUNCTION",
        )
    arrays = _load(path)
    names = [str(value.name) for value in inputs]
    problems = []
    if missing := [name for name in names if name not in arrays]:
        problems.append(f"lacks {format_name_list(missing)}")
    if unknown := [name for name in arrays if name not in names]:
        problems.append(f"has {format_name_list(unknown)}, which the graph does not require")
    if problems:
        expected = "; ".join(map(describe_input, inputs[:MAX_LISTED_INPUTS]))
        raise UserError(f"{path} {' and '.join(problems)}", f"the graph's inputs are: {expected}")
    batches = {
        name: _split(_convert(arrays[name], value, path), value, path)
        for name, value in zip(names, inputs, strict=True)
    }
    counts = {name: len(parts) for name, parts in batches.items() if len(parts) > 1}
    if len(set(counts.values())) > 1:
        listed = ", ".join(f"{count:,} of {name}" for name, count in counts.items())
        raise UserError(
            f"the arrays of {path} have different numbers of examples: {listed}",
            "give each array the same number, or one value that all examples share",
        )
    count = max(counts.values(), default=1)
    totals = {
        size for name in counts for size in (count, *_count_examples(arrays[name], batches[name]))
    }
    for name, value in zip(names, inputs, strict=True):
        if name not in counts:
            _check_shared(arrays[name], value, totals, path)
    return {name: x if name in counts else [x[0]] * count for name, x in batches.items()}


def _count_examples(array: NDArray[Any], parts: Sequence[NDArray[Any]]) -> list[int]:
    """Return the size of the axis along which an array was split."""
    pairs = zip(array.shape, parts[0].shape, strict=False)
    is_stacked = array.ndim > parts[0].ndim
    return [len(array)] if is_stacked else [whole for whole, part in pairs if whole != part]


def _check_shared(array: NDArray[Any], value: ir.Value, totals: Container[int], path: Path) -> None:
    """Reject an array that all batches would share, although it may have one slice for each."""
    sizes = get_sizes(value) if value.shape is not None else [None] * array.ndim
    if array.ndim != len(sizes):  # a new first axis of size 1 says that it is shared
        return
    for axis, (size, actual) in enumerate(zip(sizes, array.shape, strict=True)):
        if size is None and actual in totals:
            raise UserError(
                f"the axis of the examples in the array {value.name} of {path} is ambiguous: its "
                f"shape is {list(array.shape)}, and the graph takes {describe_input(value)}",
                f"if axis {axis} has the examples, stack the array of each batch along a new first "
                "axis; if all batches share the array, add a first axis of size 1",
            )


def _load(path: Path) -> dict[str, NDArray[Any]]:
    if not zipfile.is_zipfile(path):
        raise UserError(f"--inputs {path} is not a complete .npz file", SAVE_HINT)
    arrays = {}
    subject = str(path)
    try:
        with np.load(path, allow_pickle=False) as file:
            for name in file.files:
                subject = f"the array {sanitize_for_display(name)} of {path}"
                arrays[name] = np.asarray(file[name])
    except (EOFError, MemoryError, OSError, ValueError, zipfile.BadZipFile, zlib.error) as error:
        raise UserError(f"cannot read {subject}: {summarize_error(error)}", SAVE_HINT) from None
    return arrays


def _convert(array: NDArray[Any], value: ir.Value, path: Path) -> NDArray[Any]:
    """Change only the width of a type, since NumPy's defaults have 64 bits."""
    assert value.dtype is not None  # noqa: S101 - it is numeric
    dtype = value.dtype.numpy()
    kinds = {array.dtype.kind, dtype.kind}
    subject = f"the array {value.name} of {path}"
    if len(kinds) > 1 and kinds != {"i", "u"}:
        raise UserError(
            f"{subject} has the type {array.dtype}, but the graph takes {dtype}",
            "save the arrays exactly as you pass them to ONNX Runtime",
        )
    with np.errstate(over="ignore"):
        converted = array.astype(dtype, copy=False)
    if dtype.kind == "f" and np.isnan(converted).any():
        raise UserError(f"{subject} contains NaN", "remove those examples")
    if dtype.kind != "f" and not np.array_equal(converted, array):
        raise UserError(f"{subject} has values that do not fit the graph's type {dtype}")
    return converted


def _split(array: NDArray[Any], value: ir.Value, path: Path) -> Sequence[NDArray[Any]]:
    sizes = get_sizes(value)
    parts = [array]
    if value.shape is not None and array.ndim == len(sizes) + 1:
        parts = [array[index, ...] for index in range(len(array))]
    elif array.ndim and (value.shape is None or array.ndim == len(sizes)):
        labels = [str(size).lower() for size in value.shape or ()]
        axis = next((axis for axis, label in enumerate(labels) if "batch" in label), 0)
        step = (sizes[axis] if sizes else None) or 1
        if array.shape[axis] >= 2 * step:  # an incomplete last batch cannot run
            parts = np.split(array, range(step, array.shape[axis] + 1, step), axis)[:-1]
        elif not array.shape[axis]:
            parts = []
    if not parts or not fits_input(parts[0].shape, value):
        raise UserError(
            f"the array {value.name} of {path} has the shape {list(array.shape)}, but the graph "
            f"takes {describe_input(value)}",
            "stack the examples along the batch axis, or along a new first axis",
        )
    return parts
