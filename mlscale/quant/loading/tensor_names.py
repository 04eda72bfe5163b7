"""Match the names and shapes of a checkpoint's tensors with those that a model class expects."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Container, Iterable, Mapping
from typing import TYPE_CHECKING

from mlscale.quant.formatting import sanitize_for_display

if TYPE_CHECKING:
    from torch import Tensor

PRETRAINING_HEAD_PATTERN = re.compile(r"(?:.*\.)?(?:pooler|seq_relationship|sop_classifier)\..+")
"""Layers of next-sentence prediction, which published encoders keep although few tasks use them."""


def find_model_prefixes(
    tensors: Mapping[str, Tensor], expected: Mapping[str, Tensor], base: str
) -> list[str]:
    """Return the wrapper prefix of each model of a class in a checkpoint, the best match first.

    Args:
        tensors: Tensors under their names in the checkpoint.
        expected: Tensors that the model class expects.
        base: The class's `base_model_prefix`, which the names may or may not have.
    """
    shapes = {_strip_base_prefix(name, base): tensor.shape for name, tensor in expected.items()}
    num_names: Counter[str] = Counter()
    num_shapes: Counter[str] = Counter()
    for name, tensor in tensors.items():
        for prefix in _list_prefixes(name):
            if (shape := shapes.get(name[len(prefix) :])) is not None:
                num_names[prefix] += 1
                num_shapes[prefix] += shape == tensor.shape
    max_count = max(num_names.values(), default=0)
    prefixes = [prefix for prefix, count in num_names.items() if 2 * count > max_count]
    prefixes.sort(key=lambda prefix: (-num_shapes[prefix], -num_names[prefix], len(prefix)))
    wrappers = (
        prefix[: -len(base) - 1] if base and f".{prefix}".endswith(f".{base}.") else prefix
        for prefix in prefixes
    )
    return list(dict.fromkeys(wrappers)) or [""]


def strip_wrapper_prefix(
    tensors: Mapping[str, Tensor], expected: Mapping[str, Tensor], base: str
) -> Mapping[str, Tensor]:
    """Strip the first prefix of `find_model_prefixes`, and drop the tensors of the other models."""
    prefixes = find_model_prefixes(tensors, expected, base)
    if prefixes == [""]:
        return tensors
    wrapper = prefixes[0]
    outside = {}
    inside = {}
    for name, tensor in tensors.items():
        owner = max(filter(name.startswith, prefixes), key=len, default=None)
        if owner is None:
            outside[name] = tensor
        elif owner == wrapper:
            inside[name.removeprefix(wrapper)] = tensor
    return inside | {name: tensor for name, tensor in outside.items() if name not in inside}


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
        # Transformers transposes the published experts of Qwen3-VL-MoE, or reports the mismatch
        is_transposed = (
            ".experts." in name and tensor.dim() == 3 and tensor.mT.shape == expected_shape
        )
        if expected_shape is not None and expected_shape != tensor.shape and not is_transposed:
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


def find_wrapper_prefix(names: Iterable[str], expected: Container[str]) -> str:
    """Return the prefix under which most expected names occur, e.g. "model." from Lightning."""
    counts: Counter[str] = Counter()
    for name in names:
        starts = [0, *(index + 1 for index, char in enumerate(name) if char == ".")]
        counts.update(name[:start] for start in starts if name[start:] in expected)
    return min(counts, key=lambda prefix: (-counts[prefix], len(prefix)), default="")


def count_unused_matrices(unused: Mapping[str, Tensor]) -> dict[str, int]:
    """Return the size of each unused weight matrix, other than those of BERT's pretraining."""
    return {
        name: tensor.numel()
        for name, tensor in unused.items()
        if tensor.dim() > 1
        and "weight" in name.rpartition(".")[2]
        and not PRETRAINING_HEAD_PATTERN.fullmatch(name)
    }
