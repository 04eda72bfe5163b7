"""Match the names and shapes of a checkpoint's tensors with those that a model class expects."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from mlscale.quant.loading.formatting import sanitize_for_display

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from torch import Tensor


def strip_wrapper_prefix(
    tensors: Mapping[str, Tensor], expected: Mapping[str, Tensor], base: str
) -> Mapping[str, Tensor]:
    """Strip the wrapper prefix under which most of the expected tensor names are found.

    Args:
        tensors: Tensors under their names in the checkpoint.
        expected: Tensors that the model class expects.
        base: The class's `base_model_prefix`, which the names may or may not have.
    """
    expected_names = {_strip_base_prefix(name, base) for name in expected}
    counts: Counter[str] = Counter()
    for name in tensors:
        for prefix in _list_prefixes(name):
            if name[len(prefix) :] in expected_names:
                counts[prefix] += 1
    if not counts:
        return tensors
    max_count = max(counts.values())
    prefix = min((candidate for candidate, count in counts.items() if count == max_count), key=len)
    outer = prefix[: -len(base) - 1] if base and f".{prefix}".endswith(f".{base}.") else prefix
    if not outer:
        return tensors
    return {name.removeprefix(outer): tensor for name, tensor in tensors.items()}


def find_shape_mismatch(
    tensors: Mapping[str, Tensor], expected: Mapping[str, Tensor], base: str
) -> str | None:
    """Describe the first tensor whose shape differs from the expected one, or return None.

    Names are compared without the backbone prefix `base`.
    """
    shapes = {
        _strip_base_prefix(name, base): tuple(param.shape) for name, param in expected.items()
    }
    for name, tensor in tensors.items():
        expected_shape = shapes.get(_strip_base_prefix(name, base))
        if expected_shape is not None and expected_shape != tuple(tensor.shape):
            return describe_shape_mismatch(name, tensor.shape, expected_shape)
    return None


def describe_shape_mismatch(name: str, actual: Iterable[int], expected: Iterable[int]) -> str:
    """Format an error message for a tensor whose shape differs from the model's."""
    return (
        f"{sanitize_for_display(name)} has shape {list(actual)} in the checkpoint, but the model "
        "expects "
        f"{list(expected)}"
    )


def _strip_base_prefix(name: str, base: str) -> str:
    return name.removeprefix(f"{base}.") if base else name


def _list_prefixes(name: str) -> list[str]:
    """Return "" and every prefix of a tensor name that ends in a dot."""
    return ["", *(name[: index + 1] for index, char in enumerate(name) if char == ".")]
